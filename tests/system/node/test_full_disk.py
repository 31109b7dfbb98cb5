"""A node whose disk fills up rejects writes, but can restart and serve reads."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from dkv._errors import Code
from dkv._limits import MIB
from dkv.client import Do, Unavailable
from dkv_actors.runtime.storage.sqlite import Database
from tests.support.processes.cluster import Cluster
from tests.support.processes.disk import Disk
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.processes.network import run_privileged
from tests.support.waiting import wait_until


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    if sandbox_skip_reason():
        pytest.skip(sandbox_skip_reason())
    disk = Disk(tmp_path / "disk", 64)
    yield disk
    run_privileged("umount", str(disk.mount_point))


@pytest.fixture
def cluster(disk: Disk, tmp_path: Path) -> Iterator[Cluster]:
    """One node on its own small file system."""
    with Cluster(tmp_path / "cluster", 1) as cluster:
        cluster.nodes["n1"].data_dir = disk.data
        yield cluster


@pytest.mark.parametrize("notices_before_crash", [False, True])
def test_node_restarts_on_full_disk_and_rejects_writes_until_space_is_freed(
    cluster: Cluster, disk: Disk, notices_before_crash: bool
) -> None:
    cluster.serve()
    with cluster.client() as kv:
        # These writes are not in state.db yet, and the emergency reserve is too small for them.
        kv.put(b"k", bytes(MIB))
        kv.put(b"k", bytes(MIB))
    # Without the pause, `fill` could also take the emergency reserve that the node releases.
    cluster.pause("n1")
    disk.fill(0)
    if notices_before_crash:
        cluster.resume("n1")
        wait_until(lambda: cluster.log_messages("n1", "disk_low"), "the node notices")
    cluster.kill("n1")
    cluster.serve()
    with cluster.client() as kv:
        assert kv.get(b"k") is not None
        with pytest.raises(Unavailable) as exc_info:
            kv.put(b"more", b"v")
        # `applied` states whether a failed request took effect.
        assert (exc_info.value.code, exc_info.value.applied) == (Code.DISK_LOW, "no")
        disk.free()

        def try_put() -> bool:
            try:
                kv.put(b"more", b"v")
            except Unavailable:
                return False
            return True

        wait_until(try_put, "the node accepts writes again")


def test_concurrent_deletes_leave_room_to_restart_and_compact(cluster: Cluster, disk: Disk) -> None:
    prefixes = [f"{number:02}/" for number in range(16)]
    cluster.serve()
    with cluster.client() as kv:
        for prefix in prefixes:
            for first in (0, 125):
                kv.txn(then=[Do.put(f"{prefix}{first + n:04000}", "") for n in range(125)])
    cluster.stop("n1")  # This empties the WALs, so that they offer no room.
    disk.fill(10 * MIB)
    cluster.serve()

    def delete(prefix: str) -> Code | None:
        try:
            with cluster.client() as kv:
                kv.delete_prefix(prefix)
        except Unavailable as error:
            return error.code
        return None

    with ThreadPoolExecutor(len(prefixes)) as pool:
        assert set(pool.map(delete, prefixes)) <= {None, Code.DISK_LOW}
    cluster.kill("n1")
    cluster.serve()
    with cluster.client() as kv:
        kv.compact(keep=0)
        assert kv.count("") < 250 * len(prefixes)


def test_large_compaction_frees_a_low_disk(cluster: Cluster, disk: Disk) -> None:
    cluster.serve()
    with cluster.client() as kv:
        for _ in range(40):
            kv.txn(then=[Do.put(str(number), bytes(3_000)) for number in range(100)])
    # Stopping empties the WALs. A low disk makes the node trim its log, so fill that space too.
    for _ in range(2):
        cluster.stop("n1")
        disk.fill(3 * MIB)
        cluster.serve()
        wait_until(lambda: (disk.data / "log.db").stat().st_size < 3 * MIB, "the log is trimmed")
    state_db = disk.data / "state.db"
    size = state_db.stat().st_size
    with cluster.client() as kv:
        kv.compact(keep=0)
    wait_until(lambda: state_db.stat().st_size < size, "the database shrinks")


@pytest.mark.parametrize("step", ["checkpoint", "vacuum"])
def test_closing_a_database_skips_a_step_that_would_fill_the_disk(disk: Disk, step: str) -> None:
    db = Database(disk.mount_point / "test.db", cache_kib=1_024)
    for table in ("dropped", "kept"):
        db.execute(f"CREATE TABLE {table} AS SELECT zeroblob({4 * MIB})")
    db.execute("DROP TABLE dropped")
    if step == "vacuum":
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        db.checkpoint()
    disk.fill(MIB)
    db.close()
    assert shutil.disk_usage(disk.mount_point).free >= MIB
    disk.free()
    with closing(Database(db.path, cache_kib=1_024)) as db:
        assert db.execute("SELECT * FROM kept").fetchone() == (bytes(4 * MIB),)
