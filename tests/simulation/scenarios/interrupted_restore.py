"""Restores a cluster while its members crash, lose their disks, and start in any order.

Either all members get the chosen state, or the cluster serves nobody and says why. The simulator
has no startup code, so `_poll` acts on `discovery.decide` as `dkv_actors.runtime.process.start`
does.
"""

from collections import defaultdict
from contextlib import suppress
from itertools import count
from typing import Any

from dkv._limits import MS, SECOND
from dkv_actors.core.cluster import discovery
from dkv_actors.core.cluster.discovery import Adopt, JoinCluster, NodeInfo, Stage, Wait
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import Apply, BootstrapBlocked
from dkv_actors.runtime.storage.start_checks import read_seed
from tests.support.protocol.results import parse_list
from tests.support.simulator.backups import restore_node, restore_world, take_backup
from tests.support.simulator.world import World
from tests.support.stores import PowerLossError

_STEPS = 120
_DISASTERS = ("none", "lost disks", "survivors", "two restores")


class _NoInvariants:
    """Raft's invariants assume a single cluster that never loses a majority of its disks."""

    def __getattr__(self, _name: str) -> Any:
        return lambda *_: None


class InterruptedRestore:
    """One run. Every run has crashes, and the seed adds one of `_DISASTERS`."""

    def __init__(self, seed: int) -> None:
        self.world = world = World(seed, traced=False)
        self._rng = world.rng
        self._disaster = _DISASTERS[seed % len(_DISASTERS)]
        self._configured_seed = world.nodes["n1"].spec.seed
        self._backups: list[tuple[bytes, Any]] = []  # Each file, and its items.
        self._chosen_items: dict[bytes, Any] = {}  # By restore id.
        self._holders: defaultdict[bytes, set[str]] = defaultdict(set)  # Who has had each state.
        self._reads: list[tuple[bytes, int]] = []  # Restore ids and request ids.
        self._unfinished: set[str] = set()
        self._decisions: dict[str, JoinCluster | Adopt | Wait] = {}
        self._survivors: list[str] = []

    def run(self) -> None:
        self._lose_original_cluster()
        self._restore("n1")
        # Early steps are more likely, because the bootstrap may soon be over.
        disaster_steps = {
            self._rng.randrange(self._rng.choice((15, 40, _STEPS)))
            for _ in range(self._rng.randint(1, 3))
        }
        for step in range(_STEPS):
            if step in disaster_steps:
                self._strike(self._rng.choice(self.world.names))
            self._take_random_step()
            self._advance(self._rng.choice((1, 5, 30)))
        self._check_outcome()
        self._check_reads()

    def _lose_original_cluster(self) -> None:
        world = self.world
        world.serve()
        for key in (b"first", b"second"):
            assert world.put("n1", key, b"v").ok
            items = parse_list(world.call("n1", "list")).items
            self._backups.append((take_backup(world, lambda _: "n1"), items))
        if self._disaster == "survivors":
            self._survivors = self._rng.sample(("n2", "n3"), self._rng.randint(1, 2))
        for name in world.names:
            (world.crash if name in self._survivors else world.wipe)(name)
            world.nodes[name].sync_us = (200, self._rng.choice((3, 30)) * MS)
        world.reset_history()
        if self._disaster != "none":
            world.invariants = _NoInvariants()

    def _restore(self, name: str) -> None:
        data, items = self._rng.choice(self._backups)
        restore_id = self._rng.randbytes(16)
        self._chosen_items[restore_id] = items
        with suppress(PowerLossError):
            restore_node(self.world, name, data, restore_id, crash_at=self._rng.randrange(12))
        self.world.crash(name)
        disk = self.world.nodes[name].disk
        disk.injector.crash_at = None
        self._unfinished.discard(name)
        if disk.hard_state is None:
            self._unfinished.add(name)

    def _strike(self, name: str) -> None:
        if self._disaster == "lost disks":
            self.world.wipe(name)
            self._unfinished.discard(name)
        elif self._disaster == "two restores":
            self._restore(self._rng.choice(("n1", name)))

    def _take_random_step(self) -> None:
        name = self._rng.choice(self.world.names)
        draw = self._rng.random()
        if draw < 0.03:
            self._rng.choice((self.world.kill, self.world.crash))(name)
        elif draw < 0.06:
            injector = self.world.nodes[name].disk.injector
            injector.crash_at = len(injector.steps) + self._rng.randrange(8)
            injector.crash_after = self._rng.random() < 0.5
        elif draw > 0.8 and name in self._unfinished:
            self._restore(name)
        else:
            self._poll(name, answer_rate=0.7)

    def _info(self, name: str) -> NodeInfo:
        if self.world.is_running(name):
            return self.world.nodes[name].facade.node_info()
        stage = Stage.UNFINISHED if name in self._unfinished else Stage.EMPTY
        return NodeInfo(name, stage, self._configured_seed)

    def _poll(self, name: str, answer_rate: float = 1) -> None:
        """Start a node if it has a log, or else let it ask its peers once."""
        world = self.world
        node = world.nodes[name]
        if node.actors is None and node.disk.hard_state is not None:
            world.start(name)
            return
        others = [other for other in world.running() if other != name]
        peers = [self._info(other) for other in others if self._rng.random() < answer_rate]
        me = self._info(name)
        decision = discovery.decide(me, peers, is_joining=node.actors is None)
        self._decisions[name] = decision
        if node.actors is None:
            if isinstance(decision, Adopt):
                assert name not in self._unfinished, f"{name} hides its failed restore"
                world.start_node(name, node.spec._replace(seed=decision.seed))
        elif isinstance(decision, Wait):
            world.deliver(name, Local.GATEWAY, BootstrapBlocked(decision.reason))
        else:
            assert me.stage is Stage.EMPTY, f"{name} drops data"
            world.wipe(name)

    def _advance(self, events: int) -> None:
        world = self.world
        counter = count()
        world.run_until(lambda: next(counter) == events or not world.events, 3_600 * SECOND)
        self._observe()
        for name in world.running():
            if (info := self._info(name)).seed.restore_id and info.stage is not Stage.EMPTY:
                request_id = world.submit(name, "list", serializable=True)
                self._reads.append((info.seed.restore_id, request_id))

    def _observe(self) -> None:
        for name, node in self.world.nodes.items():
            if node.disk.hard_state and node.disk.hard_state.base.index:
                self._holders[read_seed(node.disk.hard_state).restore_id].add(name)
        for info in map(self._info, self.world.running()):
            if info.stage is Stage.BOOTSTRAPPED and info.name not in self._survivors:
                holders = self._holders[info.seed.restore_id]
                assert holders == set(self.world.names), f"only {holders} have had the state"

    def _check_outcome(self) -> None:
        world = self.world
        for name, node in world.nodes.items():
            world.crash(name)
            node.disk.injector.crash_at = None
            if node.disk.hard_state is not None:
                world.start(name)
        must_serve = self._can_finish()
        for _ in range(30 if must_serve else 4):
            for name in world.names:
                self._poll(name)
            world.run(500 * MS)
            self._observe()
            if world.is_serving(*world.names):
                break
        assert world.is_serving(*world.names) or not must_serve, world.describe()
        has_data = any(self._info(name).stage is not Stage.EMPTY for name in world.running())
        for name, node in world.nodes.items():
            if node.actors is None:
                self._poll(name)
                # If no peer has data, the startup code gives that as the reason.
                assert self._decisions.get(name) != Wait() or node.actors or not has_data, name
            elif name not in self._survivors:
                request_id = world.submit(name, "list", serializable=True)
                self._reads.append((self._info(name).seed.restore_id, request_id))
                outcome = world.wait_for_outcome(request_id)
                assert outcome.ok or outcome.code == "bootstrapping", outcome

    def _can_finish(self) -> bool:
        """Return whether the restore must now complete without an operator."""
        if self._unfinished or self._disaster == "none":
            return not self._unfinished
        nodes = [self._info(name) for name in self.world.names]
        offers = {node.seed for node in nodes if node.stage is Stage.RESTORED}
        return len(offers) == 1 and not any(node.is_member for node in nodes)

    def _check_reads(self) -> None:
        revisions: dict[bytes, int] = {}
        for restore_id, request_id in self._reads:
            if (outcome := self.world.get_outcome(request_id)) and outcome.ok:
                assert self._holders[restore_id] == set(self.world.names)
                assert parse_list(outcome).items == self._chosen_items[restore_id]
                assert revisions.setdefault(restore_id, outcome.revision) == outcome.revision


def check_interrupted_restore(seed: int) -> None:
    """Run one random restore."""
    InterruptedRestore(seed).run()


def _back_up_one_key(seed: int) -> tuple[World, bytes]:
    world = World(seed)
    world.serve()
    assert world.put("n1", b"k", b"v").ok
    return world, take_backup(world, lambda _: "n1")


def check_adopters_elect_nobody(seed: int) -> None:
    """All members have adopted the seed, and then the last copy of the state was lost."""
    world, data = _back_up_one_key(seed)
    restore_world(world, data)
    world.wipe("n1")
    world.reset_history()
    world.start()
    world.run(3 * SECOND)
    assert world.get("n1", b"k").code == "bootstrapping"


def check_provisional_revision_is_hidden(seed: int) -> None:
    """A member knows that the bootstrap is committed, but has not applied it."""
    world, data = _back_up_one_key(seed)
    restore_world(world, data)
    world.reset_history()
    world.message_filter = lambda name, _actor, msg: name != "n2" or not isinstance(msg, Apply)
    world.serve()
    request_id = world.submit("n2", "get", key=b"k", serializable=True)
    world.run(100 * MS)
    assert world.get_outcome(request_id) is None
