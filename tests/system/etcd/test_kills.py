"""What etcd's clients are promised holds while ports and nodes are killed, also those that lead."""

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
from tests.system.etcd.workload import Change, Hold, Roaming

_VICTIMS = [(is_node, leads) for leads in (True, False) for is_node in (False, True)]
_RANGES = [(b"\0", b"\0"), (b"key/0/", b"key/1"), (b"key/0/", b"key/1")]
_LAST = b"key/0/last"  # in every range


@pytest.mark.parametrize("seconds", [10, pytest.param(300, marks=pytest.mark.etcd_long)])
def test_histories_watches_and_locks_under_kills(tmp_path: Path, seconds: int) -> None:
    done = Event()
    given_up = Event()
    numbers = count()
    with ExitStack() as stack:
        cluster = stack.enter_context(EtcdCluster(tmp_path, secure=True, options=["--etcd-open"]))
        cluster.serve()
        ports = [stack.enter_context(cluster.grpc(name)) for name in cluster.names]
        kv = stack.enter_context(cluster.client())
        threads = stack.enter_context(ThreadPoolExecutor(16))
        stack.callback(done.set)
        stack.callback(given_up.set)

        def etcd(until: Event = done) -> Roaming:
            return Roaming(ports, next(numbers), until)

        first = ports[0]("KV.Put", key=b"first")["header"]["revision"]
        watchers = [
            threads.submit(workload.watch, etcd(given_up), *keys, first, _LAST) for keys in _RANGES
        ]
        writers = [threads.submit(workload.read_and_write, etcd()) for _ in range(4)]
        recipes = 2 * [workload.by_service, workload.by_recipe]
        holders = [threads.submit(workload.contend, etcd(), recipe) for recipe in recipes]
        holders.append(threads.submit(workload.contend_natively, kv, done))
        kills = _kill_in_turn(cluster, seconds)
        done.set()
        history = [operation for writer in writers for operation in writer.result()]
        holds = sorted(hold for holder in holders for hold in holder.result())
        last = kv.put(_LAST, b"").revision
        wait(watchers, cluster.wait_timeout_s)
        given_up.set()
        watched = [watcher.result() for watcher in watchers]
        bugs = [name for name in cluster.names if "which is a bug" in cluster.read_log(name)]

    report = check(history)
    kinds = Counter(hold.kind for hold in holds)
    print(f"{kills} kills, {report}, {last - first} revisions, holds: {dict(kinds)}")
    assert report.verdict is KeyVerdict.LINEARIZABLE, "\n".join(report.lines())
    _check_watches(watched, range(first, last + 1), history)
    assert not _overlaps(holds)
    assert not bugs
    assert len(kinds) == 3
    assert {o.op for o in history if o.is_known} == {"get", "put", "cap", "delete"}


def _kill_in_turn(cluster: EtcdCluster, seconds: float) -> int:
    """Kill each kind of victim at least once, and the next when the last serves again."""
    rng = Random(1)
    end_s = time.monotonic() + seconds
    for kills, (is_node, leads) in enumerate(cycle(_VICTIMS)):
        if kills >= len(_VICTIMS) and time.monotonic() > end_s:
            break
        leader = cluster.leader()
        for name in sorted(set(cluster.names) - {leader}):
            cluster.pause(name)  # it falls behind, and then finds reads that wait for it
            time.sleep(rng.uniform(0.1, 0.3))
            cluster.resume(name)
            time.sleep(rng.uniform(0.1, 0.3))
        name = rng.choice([name for name in cluster.names if (name == leader) == leads])
        if is_node:
            cluster.kill(name)
            cluster.serve(name)
        else:
            os.kill(cluster.etcd_pid(name), signal.SIGKILL)
            cluster.wait_ports(name)
    return kills


def _check_watches(watched: list[list[Change]], revisions: range, history: list[Operation]) -> None:
    """Each revision of this load has one change. So the watch of all keys must count them, and it
    must agree with the answers to writes, and with the watches of fewer keys."""
    everything, *parts = watched
    assert [change.revision for change in everything] == list(revisions)
    written = {
        Change(o.revision, o.key, o.value) for o in history if o.is_known and not o.is_read_only
    }
    assert not written - set(everything)
    for (start, end), changes in zip(_RANGES[1:], parts, strict=True):
        assert changes == [change for change in everything if start <= change.key < end]


def _overlaps(holds: list[Hold]) -> list[tuple[Hold, Hold]]:
    return [(one, later) for one, later in pairwise(holds) if later.began_s < one.ended_s]
