"""A follower catches up from a snapshot if the leader has trimmed the entries that it needs."""

from pathlib import Path

from dkv.client import Client
from tests.support.processes.cluster import Cluster
from tests.support.processes.file_sizes import total_file_size
from tests.support.waiting import wait_until

KEY_COUNT = 400
VALUE = b"v" * 50_000


def read_counters(cluster: Cluster, name: str) -> dict[str, int]:
    with cluster.client(name) as kv:
        counters: dict[str, int] = kv.status()["consensus"]["counters"]
    return counters


def put_keys(kv: Client, number: int) -> None:
    for key in range(KEY_COUNT):
        kv.put(b"%d" % key, b"%d" % number + VALUE)


def wait_for_partial_snapshot(directory: Path, size: int) -> None:
    """Wait until `size` bytes of a snapshot have been received."""
    wait_until(
        lambda: total_file_size(directory, "state.*.db*") > size,
        "part of the snapshot arrives",
        interval_s=0.002,
    )


def test_snapshot_transfer_resumes_after_follower_is_killed(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, options=["--log-keep-entries=32"]) as cluster:
        cluster.start()
        cluster.wait_serving()
        leader = cluster.leader()
        follower = next(name for name in cluster.names if name != leader)
        with cluster.client(leader) as kv:
            kv.put(b"before", b"")
            assert cluster.stop(follower) == {follower: 0}
            first_missing_index = kv.status()["log"]["last"] + 1
            put_keys(kv, 1)

            def is_trimmed() -> bool:
                kv.put(b"last", b"")
                # "base" is the index of the last entry that was trimmed from the log.
                return bool(kv.status()["log"]["base"] > first_missing_index)

            wait_until(is_trimmed, "the log is trimmed")
        cluster.start(follower)
        wait_for_partial_snapshot(cluster.data_dir(follower), 6_000_000)
        cluster.kill(follower)
        cluster.start(follower)
        cluster.wait_serving(follower)
        assert read_counters(cluster, follower)["snapshots_installed"] == 1
        size = KEY_COUNT * len(VALUE)
        assert read_counters(cluster, leader)["snapshot_chunk_bytes"] < 1.5 * size
        # The received database has replaced the original state.db.
        state_files = [*cluster.data_dir(follower).glob("state*.db")]
        assert [path.name for path in state_files] != ["state.db"]
        assert len(state_files) == 1
        assert_has_all_keys(cluster, follower)
        cluster.kill(follower)
        cluster.start(follower)
        assert_has_all_keys(cluster, follower)


def assert_has_all_keys(cluster: Cluster, name: str) -> None:
    with cluster.client(name) as kv:
        assert kv.count() == KEY_COUNT + 2
        for key in (b"0", b"%d" % (KEY_COUNT - 1)):
            item = kv.get(key)
            assert item is not None
            assert item.value == b"1" + VALUE
        kv.put(b"last", b"again")
