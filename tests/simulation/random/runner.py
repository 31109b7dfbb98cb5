"""Runs one seed: thirty seconds of faults, then a majority must recover, then all nodes.

safety     no invariant may break, after any event
liveness   a majority is healed, and must commit and agree within ten seconds while the others
           stay down or cut off. Then the others are healed, too
the end    nodes with lost disks have ended for a known reason; the clients' history is
           linearizable; every application can still do its work, and all leases end
"""

from random import Random

from dkv.errors import ExitCode
from dkv.kv.steps import StepSizes
from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.entries import pack_request
from dkv.messages.messages import Propose
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3, Release
from tests.simulation.random.applications import KINDS
from tests.simulation.random.applications.application import Application
from tests.simulation.random.checks.referee import Referee
from tests.simulation.random.clients import Client, patience_us
from tests.simulation.random.faults import Faults
from tests.simulation.random.history_check import ClientHistory
from tests.simulation.random.plan import Plan, Step
from tests.simulation.random.report import Report
from tests.simulation.random.seed_world import SeedWorld
from tests.support.simulator.admin import FIRST_ADMIN_BATCH

LIVE_WITHIN_US = 10 * SECOND
OPERATIONS_PER_S_MIN = 10
SECONDS_PER_FAULT_MAX = 6
FINISH_WITHIN_US = 150 * SECOND  # an application at its limit of sessions waits 60 s for a new one
# Time for operations if the faults have left too little. With a limit of one session, a single slow
# client does all of them.
QUIET_US_MAX = 180 * SECOND
REMOVED = ExitCode.REMOVED.name.lower()
STAYS_OUT = {ExitCode.STORAGE_FAULT.name.lower(), ExitCode.DISK_REPLACED.name.lower()}


class SeedRun:
    def __init__(self, plan: Plan, *, traced: bool = False) -> None:
        self.plan = plan
        names = [f"n{i + 1}" for i in range(plan.size)]
        self.world = SeedWorld(
            plan.seed,
            names,
            limits=plan.limits,
            retention=plan.retention,
            sizes=StepSizes(chunk_bytes=plan.chunk_bytes),
            traced=traced,
        )
        self.world.queues_frames = plan.queues
        self.dice = Random(f"game {plan.seed}")
        self.history = ClientHistory(plan.seed)
        self.faults = Faults(self.world, self.dice)
        self.clients = [
            Client(self.world, self.history, i, Random(f"client {plan.seed} {i}"), plan.compacts)
            for i in range(plan.clients)
        ]
        self.referee = Referee(self.world)
        self.applications: list[Application] = []
        self.began_us = 0
        self._operations_min = plan.seconds * OPERATIONS_PER_S_MIN if plan.clients else 0
        self._faults_min = plan.seconds // SECONDS_PER_FAULT_MAX

    def _hold(self, holds: bool, *words: object) -> None:
        if not holds:
            __tracebackhide__ = True
            raise AssertionError(f"seed {self.plan.seed}: {' '.join(map(str, words))}")

    @property
    def _done(self) -> int:
        """The number of operations and transactions with a definite answer."""
        return self.history.done + self.referee.counts["transactions"]

    def run(self) -> Report:
        try:
            self._begin()
            self._suffer()
            self._live(self._heal())
            self._heal_all()
            self._rest()
            return self._report()
        finally:
            for application in self.applications:
                application.process.kill()

    def _begin(self) -> None:
        world = self.world
        for node in world.nodes.values():
            node.sync_us = self.plan.sync_us
            node.syncs_inline = self.plan.seed % 2 == 0
        if self.plan.upgrades:
            world.install("n1", Release(FEATURE_LEVEL_3, "0.4.0"))
        world.start()
        world.run_until(world.is_serving, 60 * SECOND)
        for client in self.clients:
            client.start()
        if self.plan.upgrades:
            self._upgrade()
        self.began_us = world.now_us
        for number, kind in enumerate(self.plan.applications):
            self.applications.append(KINDS[kind](self.referee, f"{kind}{number}"))

    def _upgrade(self) -> None:
        """Let an operation of level 4 slip past the gateways, then upgrade the only old node."""
        world = self.world
        request = pack_request("early", 0, 0, 0, (("access_unrevoke", "web", 1, "admin"),))
        world.deliver("n1", Local.CONSENSUS, Propose(FIRST_ADMIN_BATCH, 1_000, 0, True, (request,)))
        world.run(SECOND)
        world.reinstall("n1", CURRENT_RELEASE)
        world.run_until(lambda: self.referee.model.level == CURRENT_RELEASE.level)
        world.run(200 * MS)  # until all have heard of it
        self.referee.counts["upgrades"] += 1

    # -- safety ----------------------------------------------------------------------------------
    def _suffer(self) -> None:
        world = self.world
        for step in self.plan.steps:
            world.run(max(self.began_us + step.at_ms * MS - world.now_us, 0))
            self._do(step)
        world.run(max(self.began_us + self.plan.seconds * SECOND - world.now_us, 0))
        while sum(self.faults.counted.values()) < self._faults_min:
            self._do(Step(0, "crash", (self.dice.randrange(self.plan.size), 500)))
            world.run(SECOND)

    def _do(self, step: Step) -> None:
        self.faults.do(step.fault, step.arguments)

    # -- liveness --------------------------------------------------------------------------------
    @property
    def sound(self) -> list[str]:
        """The members that have the disk which the cluster knows."""
        lost = self.faults.lost
        if not self.plan.churns:
            return [name for name in self.world.names if name not in lost]
        return [name for name in self.faults.churn.present() if name not in lost]

    def _heal(self) -> list[str]:
        """Heal a majority of the healthy nodes and return it. The others are down or cut off."""
        world = self.world
        self.faults.end()
        world.heal()
        if self.plan.churns:
            self._settle_members()
        voters = self.faults.churn.config().voters if self.plan.churns else world.names
        sound = [name for name in voters if name in self.sound]
        least = len(voters) // 2 + 1
        core = sorted(self.dice.sample(sound, self.dice.randint(least, len(sound))))
        others = [name for name in world.names if name not in core]
        world.partition(*others)
        for name in others:
            if self.dice.random() < 0.5:
                world.crash(name)
        self._serve_at(core)
        self._bring_up(core)
        return core

    def _settle_members(self) -> None:
        """Run all nodes until the last membership change is finished, because the majority that
        must recover depends on it."""
        world = self.world
        for name in world.names:
            if world.nodes[name].paused:
                world.resume(name)
            self.faults.start(name)
        world.run_until(lambda: not self.faults.churn.busy, LIVE_WITHIN_US)

        def settled() -> bool:
            """Return whether no learner is to be promoted, and all nodes know the configuration."""
            config = self.faults.churn.config()
            going = any(
                not s.is_voter and s.promote and s.name in self.sound for s in config.records
            )
            known = {world.nodes[n].raft.config.index for n in self.sound if world.nodes[n].actors}
            leader = world.leader()
            return leader is not None and not going and known == {config.index}

        world.run_until(settled, LIVE_WITHIN_US)

    def _serve_at(self, names: list[str]) -> None:
        for client in self.clients:
            client.nodes = tuple(names)

    def _bring_up(self, names: list[str]) -> None:
        for name in names:
            node = self.world.nodes[name]
            if node.actors is None:
                self.world.start(name)
            elif node.paused:
                self.world.resume(name)
            self._hold(node.actors is not None, name, "does not start:", node.exit_error)

    def _live(self, names: list[str]) -> None:
        """Wait until these nodes have committed something new and agree, within the limit."""
        world = self.world
        end = world.now_us + LIVE_WITHIN_US

        def left() -> int:
            return max(end - world.now_us, 1)

        world.run_until(lambda: world.leader() in names and world.is_serving(*names), left())
        while not self._commits(names[0], left()):
            pass
        commit = max(world.nodes[n].raft.commit_index for n in names)
        world.run_until(lambda: self._applied(names) >= commit, left())

    def _commits(self, name: str, left_us: int) -> bool:
        """Put a key once. Without a session the put may be lost with a leader."""
        asked = self.world.submit(name, "put", {"ttl_ms": 1_500}, key=b"alive", value=b"")
        return self.world.wait_for_outcome(asked, left_us).ok

    def _applied(self, names: list[str]) -> int:
        nodes = [self.world.nodes[name] for name in names]
        return min(int(n.state.applied_index) if n.actors else 0 for n in nodes)

    def _heal_all(self) -> None:
        world = self.world
        world.heal()
        self._bring_up(self.sound)
        self._live(self.sound)
        for name in self.world.names:
            if name in self.faults.lost and world.nodes[name].exit_error is None:
                world.restart(name)  # it must notice its loss, or be told
        self._serve_at(self.sound)
        self.referee.leases.calm()
        for application in self.applications:
            application.is_calm = True
        quiet = world.now_us + QUIET_US_MAX
        while self._done < self._operations_min and world.now_us < quiet:
            world.run(SECOND)

    # -- the end ---------------------------------------------------------------------------------
    def _rest(self) -> None:
        world = self.world
        for client in self.clients:
            client.stopping = True
        world.run_until(lambda: all(c.is_idle for c in self.clients), patience_us())
        self._finish_applications()
        self._live(self.sound)
        world.run(SECOND)
        for name in self.sound:
            reply = world.call(name, "list")
            self._hold(reply.ok, name, "cannot be read:", reply.error)
        world.run_until(self._is_level, LIVE_WITHIN_US)  # an entry may be on its way (seed 549)
        self._compare_replicas()
        for name, disk in self.faults.rolled_back.items():
            node = world.nodes[name]
            is_member = name in self.faults.churn.config().names  # else nobody sends it entries
            if is_member and name in self.faults.lost and node.disk is disk:  # and not replaced
                self._hold(node.exit_error is not None, name, "was rolled back and runs")
        for name, ending in world.exits:
            excused = ending == ExitCode.DISK_UNWRITABLE.name.lower() and name in self.faults.failed
            excused |= ending in STAYS_OUT and name in self.faults.lost
            excused |= self._was_replaced(name, ending)
            self._hold(excused, name, "ended:", ending)
        self.history.check(world.nodes[self.sound[0]].disk)
        self.referee.finish()

    def _finish_applications(self) -> None:
        """Wait until each application has succeeded once more, and the last lease has ended."""
        world = self.world
        end_us = self.world.now_us + FINISH_WITHIN_US
        while (
            busy := [x.name for x in self.applications if not x.has_ended]
        ) or self.referee.model.ttls:
            self._hold(world.now_us < end_us, "no end of", busy or "the leases")
            self.referee.leases.check_late()
            world.run(100 * MS)

    def _was_replaced(self, name: str, ending: str) -> bool:
        """Return whether the node ended because it was removed, or lost its disk before that."""
        return name in self.faults.churn.ever_removed and ending in (REMOVED, *STAYS_OUT)

    def _is_level(self) -> bool:
        """Return whether all nodes have applied the leader's log and finished compaction."""
        leader = self.world.leader()
        last = self.world.nodes[leader].raft.tail.last.index if leader else 0
        states = [self.world.nodes[name].state for name in self.sound]
        swept = all(state.purged_id == state.compacted_id for state in states)
        return leader is not None and self._applied(self.sound) >= last and swept

    def _compare_replicas(self) -> None:
        states = {}
        sound = self.sound
        for name in self.world.names:
            node = self.world.nodes[name]
            known = name in sound or (name in self.faults.lost and node.actors is not None)
            if (
                known
                and node.actors is not None
                and not (name in self.faults.lost and node.state.applied_index < 2)
            ):
                state = node.state
                states[name] = (
                    state.applied_index,
                    state.checksum,
                    state.state_hash,
                    sum(check for _version, check in node.disk.versions.values()),
                    len(state.key_index),
                )
        lagging = {n for n in states if n in self.faults.lost}
        different = len({v for n, v in states.items() if n not in lagging})
        self._hold(different == 1, "replicas differ:", states)

    def _report(self) -> Report:
        world = self.world
        counters = world.counters.copy()
        for name in world.running():
            counters.update(world.nodes[name].actors.consensus.counters.as_dict())  # type: ignore[union-attr]
        seconds = (world.now_us - self.began_us) / SECOND
        faults = dict(self.faults.counted)
        endings: dict[str, int] = {}
        for _name, ending in world.exits:
            endings[ending] = endings.get(ending, 0) + 1
        self._hold(self._done >= self._operations_min, "only", self._done, "operations")
        self._hold(sum(faults.values()) >= self._faults_min, "only these faults:", faults)
        self._hold(seconds >= self.plan.seconds, "only", seconds, "virtual seconds")
        return Report(
            self.plan.seed,
            self.plan.size,
            seconds,
            self._done,
            self.history.unknown,
            len(world.invariants.leaders) - 1,
            counters["truncations"],
            world.invariants.retry_count,
            counters["snapshots_installed"],
            len(world.exits),
            self.history.compactions,
            self.history.lists_ended,
            faults,
            endings,
            world.trace,
            dict(self.faults.churn.made),
            dict(self.referee.counts),
        )
