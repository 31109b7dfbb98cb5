"""Watchers receive each change exactly once and in order, or a justified `Compacted` error.

One watcher is deliberately left behind. Compaction never overtakes the other watchers, so they
must receive every event.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from dkv.client import Client, Do
from tests.support.processes.cluster import Cluster
from tests.system.guarantees import watcher
from tests.system.guarantees.changes import count_revisions, generate_changes
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, ClientPool

LAGGING = "left behind"
PINNED = "at n1 only"
WATCHERS: dict[str, dict[str, Any]] = {
    "with previous": {"prefix": "", "prev_kv": True},
    "deletes of a prefix": {"prefix": "a/", "only": "deletes"},
    "one key": {"key": "a/4/0"},
    PINNED: {"prefix": ""},
    LAGGING: {"prefix": ""},
}
UP_TO_DATE = [name for name in WATCHERS if name != LAGGING]


class Gap(NamedTuple):
    """Revisions that a watcher missed because they were compacted."""

    watcher: str
    requested_revision: int
    first_available: int


class Progress:
    """Collects the reports of the watcher processes."""

    def __init__(self) -> None:
        self.revisions: dict[str, int] = {}
        self.events: Counter[str] = Counter()
        self.gaps: list[Gap] = []

    def on_progress(self, name: str, revision: int, events: int) -> None:
        self.events[name] += events
        self.revisions[name] = revision

    def on_compacted(self, name: str, requested_revision: int, first_available: int) -> None:
        self.gaps.append(Gap(name, requested_revision, first_available))

    def has_caught_up(self, name: str, last_revision: int) -> bool:
        rest = range(self.revisions[name] + 1, last_revision + 1)
        return not any(watcher.expected_changes(revision, WATCHERS[name]) for revision in rest)


class FaultInjector:
    """Writes revisions in rounds, each with a fault and a compaction."""

    def __init__(
        self, cluster: Cluster, kv: Client, clients: ClientPool, progress: Progress
    ) -> None:
        self._cluster = cluster
        self._kv = kv
        self._clients = clients
        self._progress = progress
        self._rng = Random(1)
        self._revision = 1
        self.compactions: set[int] = set()

    def run(self, last_revision: int, rounds: int) -> None:
        faults = self._leave_a_watcher_behind, self._kill_the_leader, self._stall_a_node
        for number in range(rounds):
            faults[number % len(faults)](last_revision * (number + 1) // rounds)
        self._wait_for(*WATCHERS)

    def _leave_a_watcher_behind(self, last_revision: int) -> None:
        self._clients.pause(LAGGING)
        self._write(last_revision)
        self._wait_for(*UP_TO_DATE)
        self._compact()
        self._cluster.wait_serving()  # Afterwards, every node has applied the compaction.
        self._clients.resume(LAGGING)
        self._wait_for(LAGGING)

    def _kill_the_leader(self, last_revision: int) -> None:
        leader = self._cluster.leader()
        paused_watcher = self._rng.choice(UP_TO_DATE)
        kill_revision = self._rng.randrange(self._revision, (self._revision + last_revision) // 2)
        self._clients.pause(paused_watcher)
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(self._write, last_revision)
            self._clients.wait_until(
                lambda: self._revision > kill_revision or writer.done(), "writes"
            )
            self._cluster.kill(leader)
            writer.result()
        self._compact()
        self._cluster.start(leader)
        self._clients.resume(paused_watcher)
        self._cluster.wait_serving(leader)

    def _stall_a_node(self, last_revision: int) -> None:
        node = self._rng.choice(self._cluster.names)
        self._cluster.pause(node)
        self._write(last_revision)
        # The pinned watcher cannot fail over, and its node may be the paused one.
        self._wait_for(*WATCHERS.keys() - {PINNED})
        self._compact()
        self._cluster.resume(node)

    def _write(self, last_revision: int) -> None:
        for revision in range(self._revision + 1, last_revision + 1):
            then = [
                Do.put(change.key, change.value) if change.value else Do.delete(change.key)
                for change in generate_changes(revision)
            ]
            assert self._kv.txn(then=then).store_revision == revision
            self._revision = revision

    def _compact(self) -> None:
        self.compactions.add(
            self._kv.compact(min(self._progress.revisions[name] for name in UP_TO_DATE))
        )

    def _wait_for(self, *names: str) -> None:
        self._clients.wait_until(
            lambda: all(self._progress.has_caught_up(name, self._revision) for name in names),
            f"{names} reach revision {self._revision}",
        )


@pytest.mark.parametrize(
    ("events", "rounds"),
    [(30_000, 3), pytest.param(500_000, 18, marks=[pytest.mark.nightly, pytest.mark.timeout(900)])],
)
def test_events_are_delivered_once_and_in_order_unless_compacted(
    tmp_path: Path, events: int, rounds: int
) -> None:
    last_revision = count_revisions(events)
    progress = Progress()
    # With such a short log, a lagging node has to catch up from a snapshot.
    cluster = Cluster(tmp_path, options=["--log-keep-entries=32"])
    cluster.wait_timeout_s = WAIT_TIMEOUT_S
    with (
        cluster,
        cluster.client() as kv,
        ClientPool(cluster, watcher.__name__, progress) as clients,
    ):
        cluster.start()
        for name, watch_options in WATCHERS.items():
            nodes = ["n1"] if name == PINNED else []
            clients.start(name, (last_revision, watch_options), *nodes)
        clients.wait_until(lambda: len(progress.revisions) == len(WATCHERS), "all watchers start")
        injector = FaultInjector(cluster, kv, clients, progress)
        injector.run(last_revision, rounds)
    print(
        f"\n{last_revision:,} revisions, "
        f"{rounds // 3} killed leaders, {rounds // 3} stalled nodes, "
        f"{2 * rounds // 3} stalled watchers, {len(injector.compactions)} compactions"
        f"\nevents delivered once and in order: {dict(progress.events)}"
        f"\nCompacted errors: {dict(Counter(gap.watcher for gap in progress.gaps))}"
    )
    assert progress.events[PINNED] >= events
    assert {gap.watcher for gap in progress.gaps} == {LAGGING}
    for gap in progress.gaps:
        assert gap.requested_revision < gap.first_available
        assert gap.first_available in injector.compactions
