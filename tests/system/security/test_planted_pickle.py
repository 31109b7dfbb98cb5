"""dkv never unpickles local_settings.db, as sqlitedict does by default (CVE-2024-35515)."""

import os
import pickle
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
import sqlitedict
from sqlitedict import SqliteDict

from dkv._packing import pack
from dkv_actors.runtime.storage.local_settings import LocalSettings
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore, run_dkv


class Exploit:
    """Unpickling this object creates the directory `marker`."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.marker),)


def with_checksum(data: bytes) -> bytes:
    return crc32(data).to_bytes(4) + data


def plant(path: Path, marker: Path, place: str) -> None:
    """Write an exploit into the file, and check that sqlitedict's own decoders run it."""
    key: object = "members"
    value: object = Exploit(marker)
    options: dict[str, Any] = {"tablename": "unnamed" if place == "other table" else "settings"}
    if place == "key":
        key, value = value, 1
        options["encode_key"] = sqlitedict.encode_key
        options["decode_key"] = sqlitedict.decode_key
        options["encode"] = lambda value: with_checksum(pack(value))
        options["decode"] = bytes
    elif place == "value with a valid checksum":
        options["encode"] = lambda value: with_checksum(pickle.dumps(value))
        options["decode"] = lambda data: sqlitedict.decode(data[4:])
    with SqliteDict(path, flag="w", **options) as file:
        file[key] = value
        file.commit()
        assert not marker.exists()
        list(file.items())
    assert marker.exists()
    marker.rmdir()


@pytest.mark.parametrize(
    ("place", "is_quarantined"),
    [
        ("value", True),
        ("value with a valid checksum", True),
        ("key", False),
        ("other table", False),
    ],
)
def test_no_part_of_the_file_is_unpickled(tmp_path: Path, place: str, is_quarantined: bool) -> None:
    path = tmp_path / "local_settings.db"
    plant(path, tmp_path / "exploited", place)
    warnings: list[str] = []
    settings = LocalSettings(path, warnings.append)
    assert settings.get("members") is None
    settings.write({"members": {}})
    settings.close()
    assert not (tmp_path / "exploited").exists()
    assert bool(warnings) == is_quarantined


def test_no_command_loads_a_planted_pickle(tmp_path: Path) -> None:
    marker = tmp_path / "exploited"
    backup = tmp_path / "backup.dkv"
    with Cluster(tmp_path, size=1) as cluster:
        cluster.serve().ctl("put greeting hello")
        cluster.stop()
        directory = cluster.data_dir("n1")
        plant(directory / "local_settings.db", marker, "value")

        assert run_dkv("inspect", directory).returncode == 0
        assert run_dkv("recover", directory, "--save", backup).returncode == 0
        assert "already contains node data" in restore(cluster, backup, "n1").stderr
        assert cluster.serve().ctl("get greeting").strip() == "hello"

        assert not marker.exists()
        [warning] = cluster.log_messages("n1", "local_settings", "warning")
        assert "to local_settings.db.damaged" in warning
        assert "checksum mismatch" in warning
