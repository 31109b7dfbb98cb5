"""Segments detect damage and renaming."""

from io import BytesIO

import pytest

from dkv._protocol.results import BackupLease
from dkv_actors.core.kv.version import Version, id_at
from dkv_services.backup.catalog import BackupObject, Kind
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.segments import SegmentHeader, SegmentReader, pack_segment

ITEM = BackupObject(b"c", Kind.CHANGES, after=1, revision=2, log_index=3, created_ms=4)
HEADER = SegmentHeader(ITEM.name, compact_revision=1, leases=(BackupLease(7, 5_000, "alice"),))
PARTS = [[Version(id_at(2, 0), b"key", b"value", 2, 1, 7, "alice", 5, 6)]]
DATA = b"".join(pack_segment(HEADER, PARTS))


def test_round_trip() -> None:
    reader = SegmentReader(BytesIO(DATA), ITEM)
    assert reader.header == HEADER
    assert list(reader.versions()) == PARTS


def test_any_changed_byte_or_truncation_names_the_object() -> None:
    for offset, byte in enumerate(DATA):
        for rest in (b"", bytes([byte ^ 1]) + DATA[offset + 1 :]):
            with pytest.raises(BackupError, match=ITEM.name):
                list(SegmentReader(BytesIO(DATA[:offset] + rest), ITEM).versions())


def test_object_of_another_cluster_is_rejected() -> None:
    with pytest.raises(BackupError, match="renamed"):
        SegmentReader(BytesIO(DATA), ITEM._replace(cluster=b"d"))
