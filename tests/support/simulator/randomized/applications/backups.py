"""Applications that run the real backup code, which is often slow or dies during a snapshot.

Whatever they save must match the reference model.
"""

import asyncio
import io
from collections.abc import Iterable
from functools import partial
from typing import Any, cast

from dkv._errors import Compacted
from dkv._limits import MS, SECOND
from dkv._protocol import ops
from dkv.client import AsyncClient, Client
from dkv.client._blocking.methods import SyncMethods
from dkv.client._engine.calls import CallSpec
from dkv_actors.core.kv.version import Version
from dkv_services.backup.agent.agent import AgentSettings, BackupAgent
from dkv_services.backup.agent.status import Clock
from dkv_services.backup.catalog import Kind, Timeline, find_timelines, parse_name
from dkv_services.backup.chain import read_versions, verify_chain
from dkv_services.backup.download import SnapshotDownload
from dkv_services.backup.file_format import BackupError, BackupReader
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import RestoreTarget, read_point
from tests.support.backup.memory_store import MemoryStore
from tests.support.simulator.blocking import SimulatedExecutor, run_blocking, wait
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.randomized.applications.application import Application
from tests.support.simulator.randomized.checks.oracle import Oracle
from tests.support.simulator.world import EPOCH_MS


class _BlockingClient(SyncMethods):
    """The part of `Client` that backups use. It injects faults between a snapshot's parts."""

    consistency = "linearizable"

    def __init__(self, reader: _Reader) -> None:
        self._reader = reader
        self._process = reader.process
        self._max_pause_s = reader.rng.choice((0.0, 0.5, 4.0))

    def _call(self, request: CallSpec[Any], timeout: float | None = None) -> Any:
        op = ops.Snapshot.from_wire(request.op)
        reader = self._reader
        is_later_part = op.since is None and op.revision
        if is_later_part:
            if reader.rng.random() < 0.15:
                reader.world.at(0, reader.die, self._process)
            wait(reader.random_sleep(self._max_pause_s))
        try:
            kv: AsyncClient = self._process.kv
            return wait(kv._call(request, timeout))
        except Compacted:
            reader.counts["snapshots_lost"] += bool(is_later_part)
            raise


class _Reader(Application):
    role = "backup"

    def __init__(self, oracle: Oracle, name: str) -> None:
        self._processes: list[ClientProcess] = []
        super().__init__(oracle, name)

    def _start(self) -> None:
        super()._start()
        self._processes.append(self.process)

    def connect(self) -> Client:
        return cast(Client, _BlockingClient(self))

    def die(self, process: ClientProcess) -> None:
        """Replace the process. If its host has failed too, its connections stay open."""
        if process is self.process and not self.is_finishing:
            self.counts["readers_killed"] += 1
            process.kill()
            if self.rng.random() < 0.5:
                process.engine.close_connections()
            self._start()

    def finish(self) -> None:
        for process in self._processes:
            process.kill()
            process.engine.close_connections()

    def check_contents(self, batches: Iterable[list[Version]], revision: int) -> None:
        latest = {version.key: version for batch in batches for version in batch}
        saved = {key: (v.revision, v.value) for key, v in latest.items() if v.value is not None}
        items = self.model.snapshots[revision]
        expected = {key: (item.revision, item.value) for key, item in items.items()}
        wrong_keys = sorted({key for key, _content in saved.items() ^ expected.items()})
        assert not wrong_keys, f"the backup of revision {revision} differs in {wrong_keys}"


class SnapshotReader(_Reader):
    """Saves full backups, like `dkvctl snapshot save`."""

    async def work(self) -> bool:
        await self.random_sleep(6.0)
        file = io.BytesIO()
        try:
            await run_blocking(lambda: SnapshotDownload(self.connect()).save(file))
        except Compacted, BackupError:
            # The checksum can mismatch after a failover to a node that has purged other versions.
            return False
        backup = BackupReader(io.BytesIO(file.getvalue()), self.name)
        self.check_contents(backup.versions(), backup.header.revision)
        self.counts["snapshots_saved"] += 1
        return True


class ContinuousBackup(_Reader):
    """Runs the backup agent, on an object store that outlives its processes."""

    def __init__(self, oracle: Oracle, name: str) -> None:
        self._store = MemoryStore()
        self._store.on_operation = self._check_gap
        super().__init__(oracle, name)

    async def work(self) -> bool:
        world = self.world
        settings = AgentSettings(
            interval_s=self.rng.choice((1, 2, 5)), snapshot_interval_s=self.rng.choice((10, 3_600))
        )
        clock = Clock(lambda: EPOCH_MS + world.now_us // MS, lambda: world.now_us / SECOND)
        executor = SimulatedExecutor(self.process)
        agent = BackupAgent(self.connect(), self._store, settings, executor, clock=clock)
        while not self.is_finishing:
            await asyncio.sleep(await run_blocking(agent.step))
        revision = self.model.revision
        while agent.status.revision < revision:
            await asyncio.sleep(min(await run_blocking(agent.step), 0.5))
        return True

    def _check_gap(self, operation: str, name: str) -> None:
        item = parse_name(name, 0) if operation == "written" else None
        if item and item.kind is Kind.GAP:
            self.counts["backup_gaps"] += 1
            self.oracle.space.check_gap(item.after + 1)

    def finish(self) -> None:
        super().finish()
        (timeline,) = find_timelines(self._store.list())
        repository = Repository(self._store, ())
        self._check_audit_trail(repository, timeline)
        verify = partial(verify_chain, repository)
        for restorable in timeline.ranges:
            target = RestoreTarget(revision=restorable.last_revision)
            plan = read_point(repository, timeline, target, verify, lambda _warning: None).plan
            self.check_contents(read_versions(repository, plan), restorable.last_revision)
            self.counts["restores"] += 1

    def _check_audit_trail(self, repository: Repository, timeline: Timeline) -> None:
        """Check that every write since the backup began is in a segment or in a reported gap."""
        missing = set(range(timeline.objects[0].revision + 1, timeline.objects[-1].revision + 1))
        for item in timeline.objects:
            revisions = range(item.after + 1, item.revision + 1)
            if item.kind in (Kind.CHANGES, Kind.GAP):
                missing.difference_update(revisions)
            if item.kind is Kind.CHANGES:
                with repository.open_segment(item) as segment:
                    saved = [(v.key, v.value, v.author) for b in segment.versions() for v in b]
                changes = [change for each in revisions for change in self.model.changes[each]]
                assert saved == [(c.key, c.value, c.author) for c in changes], (
                    f"the backup has other writes than the model in {revisions}"
                )
        assert not missing, f"the backup silently lacks the revisions {sorted(missing)}"
