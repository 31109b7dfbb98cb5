"""Linearizability, watches and locks stay correct while nodes and their etcd ports are killed.

A node's etcd port is the child process that serves etcd's API. `--etcd-open` allows etcd clients
without credentials.
"""

import os
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import count, cycle, pairwise
from pathlib import Path
from random import Random
from threading import Event

import pytest

from dkv.linearizability import KeyVerdict, Operation, check
from tests.support.etcd.cluster import EtcdCluster
from tests.system.etcd import workload
from tests.system.etcd.workload import Change, FailoverClient, LockInterval

# Pairs of (kill the whole node rather than its etcd port, choose the leader).
_VICTIMS = [(is_node, is_leader) for is_leader in (True, False) for is_node in (False, True)]
_WATCHED_RANGES = [(b"\0", b"\0"), (b"key/0/", b"key/1"), (b"key/0/", b"key/1")]
# This key is in every watched range, and writing it stops the watchers.
_SENTINEL_KEY = b"key/0/last"


@pytest.mark.parametrize("seconds", [10, pytest.param(300, marks=pytest.mark.etcd_long)])
def test_guarantees_hold_while_nodes_and_ports_are_killed(tmp_path: Path, seconds: int) -> None:
    stop = Event()
    stop_watchers = Event()
    client_ids = count()
    with ExitStack() as stack:
        cluster = stack.enter_context(EtcdCluster(tmp_path, secure=True, options=["--etcd-open"]))
        cluster.serve()
        grpc_clients = [stack.enter_context(cluster.grpc(name)) for name in cluster.names]
        kv = stack.enter_context(cluster.client())
        threads = stack.enter_context(ThreadPoolExecutor(16))
        stack.callback(stop.set)
        stack.callback(stop_watchers.set)

        def new_client(stop_event: Event = stop) -> FailoverClient:
            return FailoverClient(grpc_clients, next(client_ids), stop_event)

        first_revision = grpc_clients[0]("KV.Put", key=b"first")["header"]["revision"]
        watchers = [
            threads.submit(
                workload.watch, new_client(stop_watchers), *keys, first_revision, _SENTINEL_KEY
            )
            for keys in _WATCHED_RANGES
        ]
        writers = [threads.submit(workload.read_and_write, new_client()) for _ in range(4)]
        # One lock is taken in three ways: through etcd's Lock service, with the KV and Watch calls
        # of `concurrency.Mutex` (the recipe), and through dkv's native client.
        lock_methods = 2 * [workload.acquire_with_service, workload.acquire_with_recipe]
        holders = [
            threads.submit(workload.contend, new_client(), acquire) for acquire in lock_methods
        ]
        holders.append(threads.submit(workload.contend_natively, kv, stop))
        kills = _kill_in_turn(cluster, seconds)
        stop.set()
        history = [operation for writer in writers for operation in writer.result()]
        intervals = sorted(interval for holder in holders for interval in holder.result())
        last_revision = kv.put(_SENTINEL_KEY, b"").revision
        wait(watchers, cluster.wait_timeout_s)
        stop_watchers.set()
        watch_results = [watcher.result() for watcher in watchers]
        nodes_with_bugs = [
            name for name in cluster.names if "internal error in" in cluster.read_log(name)
        ]

    report = check(history)
    kinds = Counter(interval.kind for interval in intervals)
    print(
        f"{kills} kills, {report}, {last_revision - first_revision} revisions, holds: {dict(kinds)}"
    )
    assert report.verdict is KeyVerdict.LINEARIZABLE, "\n".join(report.lines())
    _check_watches(watch_results, range(first_revision, last_revision + 1), history)
    assert not _overlaps(intervals)
    assert not nodes_with_bugs
    assert len(kinds) == 3
    # "cap" is a compare-and-put. `is_known` means that the client received a response.
    assert {o.op for o in history if o.is_known} == {"get", "put", "cap", "delete"}


def _kill_in_turn(cluster: EtcdCluster, seconds: float) -> int:
    """Kill each kind of victim at least once, recovering in between. Return the kill count."""
    rng = Random(1)
    end_s = time.monotonic() + seconds
    for kills, (is_node, is_leader) in enumerate(cycle(_VICTIMS)):
        if kills >= len(_VICTIMS) and time.monotonic() > end_s:
            break
        leader = cluster.leader()
        for name in sorted(set(cluster.names) - {leader}):
            cluster.pause(name)  # The follower falls behind while reads queue up for it.
            time.sleep(rng.uniform(0.1, 0.3))
            cluster.resume(name)
            time.sleep(rng.uniform(0.1, 0.3))
        name = rng.choice([name for name in cluster.names if (name == leader) == is_leader])
        if is_node:
            cluster.kill(name)
            cluster.serve(name)
        else:
            os.kill(cluster.etcd_pid(name), signal.SIGKILL)
            cluster.wait_ports(name)
    return kills


def _check_watches(
    watch_results: list[list[Change]], revisions: range, history: list[Operation]
) -> None:
    """Check that no watch missed, repeated or reordered an event.

    Each revision of this workload has exactly one change, so the watch on all keys must report
    every revision. It must also agree with the write responses and with the narrower watches.
    """
    all_changes, *range_changes = watch_results
    assert [change.revision for change in all_changes] == list(revisions)
    acked_changes = {
        Change(o.revision, o.key, o.value) for o in history if o.is_known and not o.is_read_only
    }
    assert not acked_changes - set(all_changes)
    for (start, end), changes in zip(_WATCHED_RANGES[1:], range_changes, strict=True):
        assert changes == [change for change in all_changes if start <= change.key < end]


def _overlaps(intervals: list[LockInterval]) -> list[tuple[LockInterval, LockInterval]]:
    return [
        (earlier, later) for earlier, later in pairwise(intervals) if later.start_s < earlier.end_s
    ]
