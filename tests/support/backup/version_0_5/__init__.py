"""Backups that secured nodes of dkv 0.5.0 wrote. They must stay readable; never change them.

format-2.dkv.xz     A snapshot with changed limits, a value of 2 MB, and a write that spans
                    three revisions.
format-3.dkv.xz     The same cluster with leases, one of which has 10,000 keys.
format-4.dkv.xz     The same cluster after a compaction, with grants, users, named roles, token
                    keys and revocations.
etcd.db.xz          That last state from `etcdctl snapshot save`.
export.jsonl.xz     That last state from `dkvctl export`.
repository.zip      A continuous backup, encrypted for repository.identity. The first timeline
                    has a gap. The second was restored from the first, requires grants, and has
                    a write that spans two revisions.
expected.json.xz    What 0.5.0 reported at each snapshot and restore point; see `Recorded`.
"""

import lzma
import shutil
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

_DIRECTORY = Path(__file__).parent
IDENTITY_FILE = _DIRECTORY / "repository.identity"


class Recorded(msgspec.Struct):
    """A cluster's state according to 0.5.0. Byte strings are decoded as Latin-1.

    Attributes:
        cluster_id: In hexadecimal.
        revision: The store's revision.
        compact_revision: The oldest readable revision.
        keys: Rows of key, value, mod revision, create revision, version and lease.
        keys_at_compact_revision: Likewise.
        history: The events from `compact_revision` on. Each row also has the author and the time.
        leases: The id, TTL, owner and keys of each lease.
        access: The result of the operation `access`.
        decisions: Which of some `keys` each of the `callers` could read and write. Certificates
            were tried on the native port, and passwords on the etcd port.
        spanning_write: The first and last revision of a transaction that deleted many keys.
    """

    cluster_id: str
    revision: int
    compact_revision: int
    keys: list[Any]
    keys_at_compact_revision: list[Any]
    history: list[Any]
    leases: list[dict[str, Any]]
    access: dict[str, Any]
    decisions: dict[str, Any] = {}
    spanning_write: tuple[int, int] = (0, 0)


def read_file(name: str) -> bytes:
    """Return the decompressed contents of a file, which is named without `.xz`."""
    return lzma.decompress((_DIRECTORY / f"{name}.xz").read_bytes())


def extract(name: str, directory: Path) -> Path:
    """Decompress a file or the repository into `directory`, and return its path."""
    if name == "repository":
        shutil.unpack_archive(_DIRECTORY / "repository.zip", directory / name)
    else:
        (directory / name).write_bytes(read_file(name))
    return directory / name


@cache
def recorded_states() -> dict[str, Recorded]:
    return msgspec.json.decode(read_file("expected.json"), type=dict[str, Recorded])
