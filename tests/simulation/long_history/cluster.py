"""The long history of a cluster with small limits, under faults, backups and restores.

One node at most is down at a time. The model follows the committed entries, including the leader's
own cuts, so the checks hold for any policy.
"""

import io
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import msgpack

from dkv._errors import Compacted, Unavailable
from dkv._limits import KIB, MAX_SUB_REVISIONS, MS, SECOND
from dkv._protocol.cursor import read_cursor
from dkv._protocol.ops import Changes, named_arguments, operation
from dkv._protocol.results import WatchResult
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.steps import StepSizes
from dkv_actors.core.kv.version import last_id_in
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.core.messages.payloads import read_batch
from dkv_services.backup.agent.agent import AgentSettings, BackupAgent
from dkv_services.backup.agent.status import Clock
from dkv_services.backup.catalog import find_timelines
from dkv_services.backup.chain import read_versions, verify_chain
from dkv_services.backup.download import SnapshotDownload
from dkv_services.backup.file_format import BackupHeader, save_backup
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import NotRestorableError, RestoreTarget, read_point
from tests.simulation.long_history.workload import AUTHORS, KEYS, Workload, small_steps, to_item
from tests.simulation.permissions.authenticated_world import ROOT, AuthenticatedWorld
from tests.simulation.scenarios.backup_client import connect
from tests.simulation.scenarios.helpers import SHORT_LOG, set_max_feature_level
from tests.support.backup.agent_harness import ManualExecutor
from tests.support.backup.memory_store import MemoryStore
from tests.support.model.long_history import ModelFloors
from tests.support.model.permissions import Identity
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.backups import restore_world
from tests.support.simulator.randomized.production import Production
from tests.support.simulator.world import EPOCH_MS

_LEVEL = Changes.kind.level
_LIMITS = StorageLimits(history_versions=24, long_history_bytes=40 * KIB)
_STEPS = 70
# This covers the timeout for a transfer whose receiver has died.
_SETTLE_US = 90 * SECOND
# A restarted node says "bootstrapping" instead of "not_ready" if its disk does not yet show that
# the bootstrap was committed.
_UNAVAILABLE_CODES = ("busy", "bootstrapping", "no_leader", "not_leader", "not_ready", "timeout")


class _Run:
    def __init__(self, seed: int, rng: Random) -> None:
        self._rng = rng
        sizes = StepSizes(chunk_bytes=300, staged_bytes=600, compaction_drops=2)
        self._world = AuthenticatedWorld(seed, retention=SHORT_LOG, sizes=sizes)
        self._world.slow_commit_us = 200 * MS
        self._workload = Workload(rng, self._world.all_versions)
        self._level = rng.choice((_LEVEL - 1, _LEVEL, _LEVEL))
        self._off_node = rng.choice(("", "", "", "n1"))  # Its long history is off.
        # A compaction up to this revision may have been requested before the level rose.
        self._upgrade_revision = 0
        # The floors before each revision was written.
        self._floors_before: dict[int, ModelFloors] = {}
        self.counts: Counter[str] = Counter()

    def run(self) -> None:
        self._serve()
        weights = {
            self._write: 20,
            self._erase: 2,
            self._fail: 6,
            self._transfer_leadership: 2,
            self._upgrade: 4,
            self._check_changes: 10,
            self._check_history: 2,
            self._check_history_start: 3,
            self._check_watch: 5,
            self._back_up: 6,
            self._check_snapshot: 1,
            self._restore_point: 1,
            self._settle: 1,
        }
        for step in self._rng.choices([*weights], [*weights.values()], k=_STEPS):
            step()
        self._settle()
        for name in self._world.names:
            self._world.crash(name)  # A crash adds the node's counters to `world.counters`.
        self.counts["transfers"] += self._world.counters["snapshots_installed"]

    # -- the cluster -----------------------------------------------------------------------------
    def _serve(self) -> None:
        """Start a new or restored cluster, with a new backup and a new watch."""
        world = self._world
        world.invariants.on_commit = self._follow
        for name in world.names:
            self._start(name)
        world.run_until(world.is_serving)
        self._watched_id = last_id_in(self._call(operation("get", key=b"k")).revision)
        self._store = MemoryStore()
        self._jobs = ManualExecutor()
        clock = Clock(lambda: self._now_ms, lambda: world.now_us / SECOND)
        settings = AgentSettings(interval_s=0.001, snapshot_interval_s=self._rng.choice((3, 3_600)))
        kv = connect(world, self._disturb_backup)
        self._agent = BackupAgent(kv, self._store, settings, self._jobs, clock=clock)

    def _start(self, name: str) -> None:
        world = self._world
        is_off = name == self._off_node
        world.production = Production(
            _LIMITS._replace(long_history_bytes=0) if is_off else _LIMITS, versions_per_scan=20
        )
        set_max_feature_level(world, name, self._level)
        world.start(name)

    def _follow(self, entry: Entry) -> None:
        workload = self._workload
        requests = read_batch(entry.payload).requests if entry.kind == EntryKind.COMMANDS else ()
        for request in requests:
            if request.ops[0][0] == "compact":
                fields = named_arguments(request.ops[0])
                workload.floors = workload.floors.after_compact(fields["revision"], fields["cuts"])
                if not request.author:
                    self._check_automatic(fields["revision"], fields["cuts"])

    def _check_automatic(self, revision: int, cuts: bytes) -> None:
        if cuts:
            self.counts["automatic cuts"] += bool(msgpack.unpackb(cuts))
        elif self._level == _LEVEL and revision > self._upgrade_revision:
            assert self._off_node, "an automatic compaction has discarded the long history"
            self.counts["discards"] += 1

    @property
    def _now_ms(self) -> int:
        return EPOCH_MS + self._world.now_us // MS

    def _call(self, op: RawOp, identity: Identity = ROOT) -> Outcome:
        """Send an operation to any node, until it has a definite outcome."""
        for _ in range(20):
            outcome = self._world.call_as(identity, op, self._rng.choice(self._world.running()))
            if outcome.code not in _UNAVAILABLE_CODES:
                return outcome
            self._world.run(200 * MS)
        raise AssertionError(f"the cluster does not serve {op}: {outcome}")

    def _write(self) -> None:
        for _ in range(self._rng.choice((1, 4, 12))):
            floors = self._workload.floors
            author = Identity(self._rng.choice(AUTHORS), "writer")
            outcome = self._call(self._workload.write(), author)
            assert outcome.ok, outcome
            _succeeded, _results, revision, count = outcome.result
            if count:
                self._floors_before[revision] = floors
        self._world.run(self._rng.choice((0, 5 * MS, 600 * MS)))

    def _erase(self) -> None:
        op = self._workload.compaction()
        assert self._call(op if self._level == _LEVEL else op[:2]).ok
        self.counts["erasures"] += 1

    def _disturb(self) -> None:
        self._rng.choice((self._write, self._write, self._erase))()

    def _fail(self) -> None:
        """Crash a node, or restart one. It may crash again while it purges or gets a snapshot."""
        world = self._world
        rng = self._rng
        down = [name for name in world.names if not world.is_running(name)]
        name = rng.choice(down or world.names)
        if down:
            self._start(name)
            world.run(rng.randrange(300 * MS))
        elif rng.random() < 0.5:
            self._erase()
            state = world.nodes[name].state
            deadline_us = world.now_us + 2 * SECOND
            mark = state.purge_mark
            world.run_until(lambda: state.purge_mark != mark or world.now_us > deadline_us)
            if world.now_us <= deadline_us:
                world.stop(name)  # This commits the part of the round that is done.
                self.counts["stops in a purge"] += 1
        if not down or rng.random() < 0.3:
            world.crash(name)
            if rng.random() < 0.5:
                self._start(name)
        world.run_until(world.is_serving)

    def _transfer_leadership(self) -> None:
        world = self._world
        world.call_admin(self._rng.choice(world.running()), "leader_transfer")
        world.run_until(world.is_serving)

    def _upgrade(self) -> None:
        world = self._world
        if self._level < _LEVEL:
            self._level = _LEVEL
            self._upgrade_revision = self._workload.revision(recent=1)
            for name in sorted(world.names, key=world.is_running):
                world.crash(name)
                self._start(name)
                world.run_until(world.is_serving)
            world.run_until(lambda: world.feature_levels() == {_LEVEL})
            world.run(SECOND)
            self.counts["upgrades"] += 1

    def _settle(self) -> None:
        """Check that an idle cluster cuts and purges all that it should, and nothing else."""
        world = self._world
        for name in world.names:
            if not world.is_running(name):
                self._start(name)
        deadline_us = world.now_us + _SETTLE_US
        while problem := self._find_unsettled():
            assert world.now_us < deadline_us, f"in an idle cluster, {problem}"
            world.run(SECOND // 2)

    def _find_unsettled(self) -> str:
        world = self._world
        for name, node in world.nodes.items():
            assert not node.exit_error, node.exit_error
            if wrong_rows := self._workload.find_wrong_rows(node.disk):
                return f"the store of {name} differs from the model in {wrong_rows}"
            if node.disk.state_undo:
                return f"{name} has not committed its store"
            status = node.actors.state_machine.status()
            if status.history_versions > status.history_versions_max:
                return f"{name} has not compacted its {status.history_versions} versions"
            if node.is_leader and status.long_history_bytes > status.long_history_bytes_max:
                return f"the leader keeps a long history of {status.long_history_bytes} bytes"
        return ""

    # -- reads -----------------------------------------------------------------------------------
    def _check_changes(self) -> None:
        workload = self._workload
        fields = workload.changes()
        before = workload.floors
        outcome = self._call(operation("changes", **fields))
        if self._level < _LEVEL:
            assert not outcome.ok
            return
        assert outcome.ok, outcome
        pages = [outcome.result]
        while token := pages[-1][1]:
            if self._rng.random() < 0.1:
                self._disturb()
            pages.append(self._call(operation("changes", **fields, token=token)).result)
        workload.log.check_changes(fields, pages, before, workload.floors)
        self.counts["cut"] += any(cuts for _items, _token, cuts, _hidden in pages)
        self.counts["kept"] += bool(pages[0][0]) and fields["after"] < before.compacted

    def _check_history(self) -> None:
        workload = self._workload
        key = self._rng.choice(KEYS)
        before = workload.floors.at(key)
        outcome = self._call(operation("history", key=key, limit=1_000))
        items = [*outcome.result[0]]
        workload.log.check_history(key, items, outcome.revision, before, workload.floors.at(key))

    def _check_history_start(self) -> None:
        workload = self._workload
        if self._level == _LEVEL:
            fields = workload.history_start(self._now_ms)
            before = workload.floors
            result = self._call(operation("history_start", **fields)).result
            workload.log.check_history_start(fields, result, before, workload.floors)

    def _check_watch(self) -> None:
        """A watch misses no change, and fails only if it is behind the compacted revision."""
        workload = self._workload
        revision = self._watched_id // MAX_SUB_REVISIONS + 1
        outcome = self._call(operation("watch", revision=revision, wait_ms=1))
        if outcome.code == "compacted":
            assert revision < workload.floors.compacted, outcome
            self._watched_id = last_id_in(outcome.revision)
            return
        page = WatchResult.from_wire(outcome.result)
        end_id = read_cursor(page.cursor).version_id
        versions = workload.versions
        expected = [
            to_item(versions[each]) for each in versions if self._watched_id < each <= end_id
        ]
        assert [event[:8] for event in page.events] == expected
        self._watched_id = max(self._watched_id, last_id_in(page.complete_revision))

    # -- backups ---------------------------------------------------------------------------------
    def _disturb_backup(self, name: str = "") -> str:
        """Choose the node for a backup's next request, after some writes or an erasure."""
        if self._rng.random() < 0.15:
            self._disturb()
        return name or self._world.running()[0]

    def _back_up(self) -> None:
        self._agent.step()
        while self._jobs.run_jobs():
            self._agent.step()

    def _check_snapshot(self) -> None:
        """A backup either succeeds beside erasures, or says that it has lost its versions."""
        workload = self._workload
        name = self._rng.choice(self._world.running())
        file = io.BytesIO()
        before = workload.floors
        with suppress(Compacted, Unavailable):
            download = SnapshotDownload(connect(self._world, partial(self._disturb_backup, name)))
            afterwards = workload.floors
            header = download.save(file).header
            if self._rng.random() < 0.7:
                self._restore(file.getvalue(), header, before.at, afterwards)
                self.counts["restored snapshots"] += 1

    def _restore_point(self) -> None:
        self._back_up()
        timelines = find_timelines(self._store.list())
        if not timelines or not timelines[0].ranges:
            return
        span = timelines[0].ranges[-1]
        by_time = RestoreTarget(time_ms=self._rng.randint(span.first_ms, span.last_ms))
        target = self._rng.choice((by_time, RestoreTarget(revision=span.last_revision)))
        repository = Repository(self._store, ())
        try:
            verify = partial(verify_chain, repository)
            point = read_point(repository, timelines[0], target, verify, print)
        except NotRestorableError:
            assert target is by_time
            return
        header = point.summary.header
        file = io.BytesIO()
        save_backup(file, header, read_versions(repository, point.plan))
        # An erasure before the last restored write must stay in force.
        before = self._floors_before.get(header.revision, ModelFloors())
        self._restore(file.getvalue(), header, before.at, self._workload.floors)
        self.counts["restored times" if target is by_time else "restored backups"] += 1

    def _restore(
        self,
        data: bytes,
        header: BackupHeader,
        lowest: Callable[[bytes], int],
        highest: ModelFloors,
    ) -> None:
        """Replace the cluster with a backup, whose floors must lie between those given."""
        world = self._world
        workload = self._workload
        cuts: Any = tuple(floor[:3] for floor in header.read_floors().within(b"", b""))
        floors = ModelFloors(header.compact_revision, cuts)
        for key in KEYS:
            assert lowest(key) <= floors.at(key) <= highest.at(key), f"the backup has {floors}"
        versions = {
            each.id: each for each in workload.versions.values() if each.revision <= header.revision
        }
        restore_world(world, data, self._rng.randbytes(16))
        world.reset_history()
        world.all_versions = workload.versions = versions
        # The restore compacts one more revision if the compacted one has no versions.
        revisions = {0, 1, *(version.revision for version in versions.values())}
        if floors.compacted not in revisions:
            no_cuts = msgpack.packb([]) if header.floors else b""
            floors = floors.after_compact(floors.compacted + 1, no_cuts)
        if self._rng.random() < 0.15:
            self._level = _LEVEL - 1
        if self._level < _LEVEL:
            floors = floors.after_compact(floors.compacted, b"")
        workload.floors = floors
        self._upgrade_revision = 0
        self._floors_before = {}
        self._serve()


def check_cluster(seed: int) -> Counter[str]:
    """Run one seed, and return how often each kind of event has occurred."""
    rng = Random(f"long history {seed}")
    with small_steps(rng):
        run = _Run(seed, rng)
        run.run()
    return run.counts
