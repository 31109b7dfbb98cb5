"""A follower catches up from a snapshot if the leader has trimmed the entries that it needs."""

import signal
import sys
from pathlib import Path
from unittest.mock import patch

from dkv.client import Client
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

KEY_COUNT = 400
VALUE = b"v" * 50_000
# Runs a node that kills itself when it has stored 14 MB of the 20 MB snapshot. A signal from the
# test process could come too late. A chunk's `versions` are its packed key versions, and its
# `version_id` is its position in the snapshot.
CRASHING_NODE = """
import os, signal
from dkv_actors.state_machine.snapshot_receiver import SnapshotReceiver
from dkv_cli.node.main import main

store = SnapshotReceiver._verify_and_store
chunk_sizes = {}

def store_or_crash(receiver, staged, chunk):
    chunk_sizes[chunk.version_id] = len(chunk.versions)
    if sum(chunk_sizes.values()) > 14_000_000:
        os.kill(os.getpid(), signal.SIGKILL)
    return store(receiver, staged, chunk)

SnapshotReceiver._verify_and_store = store_or_crash
main()
"""


def read_counters(cluster: Cluster, name: str) -> dict[str, int]:
    with cluster.client(name) as kv:
        counters: dict[str, int] = kv.status().consensus.counters
    return counters


def put_keys(kv: Client) -> None:
    """Write distinct values, because a snapshot chunk sends identical values only once."""
    for key in range(KEY_COUNT):
        kv.put(b"%d" % key, b"%d" % key + VALUE)


def crash_during_snapshot(cluster: Cluster, name: str) -> None:
    """Start a node, and wait until it is killed in the middle of receiving a snapshot."""
    with patch.object(cluster.nodes[name], "command", [sys.executable, "-c", CRASHING_NODE]):
        cluster.start(name)
    assert cluster.wait(name) == -signal.SIGKILL, cluster.read_log(name)


def test_snapshot_transfer_resumes_after_follower_is_killed(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, options=["--log-keep-entries=32"]) as cluster:
        cluster.serve()
        leader = cluster.leader()
        follower = next(name for name in cluster.names if name != leader)
        with cluster.client(leader) as kv:
            kv.put(b"before", b"")
            assert cluster.stop(follower) == {follower: 0}
            first_missing_index = kv.status().log.last_index + 1
            put_keys(kv)

            def is_trimmed() -> bool:
                kv.put(b"last", b"")
                return bool(kv.status().log.base_index > first_missing_index)

            wait_until(is_trimmed, "the log is trimmed")
        crash_during_snapshot(cluster, follower)
        sent_before = read_counters(cluster, leader)["snapshot_chunk_bytes"]
        cluster.serve(follower)
        assert read_counters(cluster, follower)["snapshots_installed"] == 1
        sent = read_counters(cluster, leader)["snapshot_chunk_bytes"] - sent_before
        assert sent < KEY_COUNT * len(VALUE), "the transfer has started over"
        # The received database has replaced the original state.db.
        directory = cluster.data_dir(follower)
        wait_until(lambda: not (directory / "state.db").exists(), "the original is deleted")
        assert len(list(directory.glob("state*.db"))) == 1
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
            assert item.value == key + VALUE
        kv.put(b"last", b"again")
