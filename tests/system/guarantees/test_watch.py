"""Watchers get each change once and in order, or are rightly told `compacted`.

History is compacted as far as the slowest reader allows, so these readers must get everything. Only
one reader is left behind on purpose.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dkv.client import Client, Do
from tests.support.processes.cluster import Cluster
from tests.support.sizes import IS_LONG
from tests.system.guarantees import watcher
from tests.system.guarantees.changes import changes_of, revisions_for
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, Crowd

EVENTS, ROUNDS = (1_000_000, 36) if IS_LONG else (30_000, 3)
BEHIND = "left behind"
PINNED = "at n1 only"
READERS: dict[str, dict[str, Any]] = {
    "with previous": {"prefix": "", "previous": True},
    "deletes of a prefix": {"prefix": "a/", "only": "deletes"},
    "one key": {"key": "a/4/0"},
    PINNED: {"prefix": ""},
    BEHIND: {"prefix": ""},
}
KEPT = [name for name in READERS if name != BEHIND]


class Progress:
    """What the readers have reported."""

    def __init__(self) -> None:
        self.through: dict[str, int] = {}
        self.events: Counter[str] = Counter()
        self.gaps: list[tuple[str, int, int]] = []

    def told(self, name: str, revision: int, events: int) -> None:
        self.events[name] += events
        self.through[name] = revision

    def compacted(self, name: str, wanted: int, first: int) -> None:
        self.gaps.append((name, wanted, first))

    def has_all(self, name: str, last: int) -> bool:
        rest = range(self.through[name] + 1, last + 1)
        return not any(watcher.expected(revision, READERS[name]) for revision in rest)


class Storm:
    """Writes revisions in rounds, each with a fault and a compaction."""

    def __init__(self, cluster: Cluster, kv: Client, crowd: Crowd, progress: Progress) -> None:
        self._cluster = cluster
        self._kv = kv
        self._crowd = crowd
        self._progress = progress
        self._dice = Random(1)
        self._written = 0
        self.compactions: set[int] = set()

    def run(self, last: int) -> None:
        faults = self._leave_a_reader_behind, self._kill_the_leader, self._stall_a_node
        for number in range(ROUNDS):
            faults[number % len(faults)](last * (number + 1) // ROUNDS)
        self._wait_for(*READERS)

    def _leave_a_reader_behind(self, last: int) -> None:
        self._crowd.pause(BEHIND)
        self._write(last)
        self._wait_for(*KEPT)
        self._compact()
        self._cluster.wait_serving()  # every node has applied the compaction
        self._crowd.resume(BEHIND)
        self._wait_for(BEHIND)

    def _kill_the_leader(self, last: int) -> None:
        leader = self._cluster.leader()
        stalled = self._dice.choice(KEPT)
        moment = self._dice.randrange(self._written, (self._written + last) // 2)
        self._crowd.pause(stalled)
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(self._write, last)
            self._crowd.wait_until(lambda: self._written > moment or writing.done(), "writes")
            self._cluster.kill(leader)
            writing.result()
        self._compact()
        self._cluster.start(leader)
        self._crowd.resume(stalled)
        self._cluster.wait_serving(leader)

    def _stall_a_node(self, last: int) -> None:
        node = self._dice.choice(self._cluster.names)
        self._cluster.pause(node)
        self._write(last)
        self._wait_for(*READERS.keys() - {PINNED})
        self._compact()
        self._cluster.resume(node)

    def _write(self, last: int) -> None:
        for revision in range(self._written + 1, last + 1):
            then = [
                Do.put(change.key, change.value) if change.value else Do.delete(change.key)
                for change in changes_of(revision)
            ]
            assert self._kv.txn(then=then).revision == revision
            self._written = revision

    def _compact(self) -> None:
        self.compactions.add(self._kv.compact(min(self._progress.through[name] for name in KEPT)))

    def _wait_for(self, *names: str) -> None:
        self._crowd.wait_until(
            lambda: all(self._progress.has_all(name, self._written) for name in names),
            f"{names} reach revision {self._written}",
        )


@pytest.mark.timeout(3_600 if IS_LONG else 180)
@pytest.mark.scalable
def test_each_event_is_told_once_and_in_order_or_is_compacted(tmp_path: Path) -> None:
    last = revisions_for(EVENTS)
    progress = Progress()
    cluster = Cluster(tmp_path, options=["--log-keep-entries=32"])  # so that snapshots are needed
    cluster.wait_timeout_s = WAIT_TIMEOUT_S
    with cluster, cluster.client() as kv, Crowd(cluster, watcher.__name__, progress) as crowd:
        cluster.start()
        for name, watched in READERS.items():
            crowd.start(name, (last, watched), *["n1"] * (name == PINNED))
        crowd.wait_until(lambda: len(progress.through) == len(READERS), "all readers watch")
        storm = Storm(cluster, kv, crowd, progress)
        storm.run(last)
    print(
        f"\n{last:,} revisions, {ROUNDS // 3} killed leaders, {ROUNDS // 3} stalled nodes, "
        f"{2 * ROUNDS // 3} stalled readers, {len(storm.compactions)} compactions"
        f"\nevents told once and in order: {dict(progress.events)}"
        f"\ntold `compacted`: {dict(Counter(gap[0] for gap in progress.gaps))}"
    )
    assert progress.events[PINNED] >= EVENTS
    assert {gap[0] for gap in progress.gaps} == {BEHIND}
    assert all(wanted < first and first in storm.compactions for _, wanted, first in progress.gaps)
