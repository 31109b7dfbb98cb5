"""A simulated cluster: the real actors and the real codec, with a simulated network, clock and
disks. It runs in one thread, and everything follows from one seed.

    world = World(seed=7)                 # n1, n2, n3 with empty disks
    world.start()
    world.run_until(world.is_serving)
    reply = world.put("n2", b"k", b"v")   # through any node
    world.crash("n1"); world.restart("n1")
    world.partition("n1", "n2"); world.heal()

An actor's turn begins when letters have arrived and the actor is free. Its writes are done at once,
but its letters leave only after the time that the turn took, so a crash in between loses what was
not synced. Turns come in any order, the event loop's among them. Consensus continues while the log
syncs, unless the node `syncs_inline`: then, as in the event loop, the whole node waits for each
sync that the log expects to be quick.

A world that is not `traced` has the same events and takes less time: it keeps no hash of the
letters.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any

import msgpack

from dkv.errors import DkvError, FatalError, Misconfigured
from dkv.ids import ClusterSeed
from dkv.kv.steps import STEP_SIZES, StepSizes
from dkv.limits import MS, NEVER_US, RETENTION, SECOND, ClusterLimits, LogRetention, Timing
from dkv.messages.address import ClientConnection, Instant, Local, PeerConnection
from dkv.messages.codec import TAGS, decode_batch, decode_frame, encode_batch, encode_frame
from dkv.messages.messages import (
    MAX_APPEND_BYTES,
    AdminResponse,
    Apply,
    FromClient,
    FromPeer,
    LogLine,
    MemberAddress,
    MemberCertificate,
    PeerList,
    Persist,
    Propose,
    StateCommitted,
    Stop,
    Stopped,
)
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.raft.roles import Leader
from dkv.raft.settings import RaftSettings
from dkv_actors.assembly import Actors, Plan, assemble
from dkv_actors.settings import Settings
from tests.support.outcome import Outcome, parse_outcomes
from tests.support.simulator.admin import (
    FIRST_ADMIN_BATCH,
    AdminMixin,
    fake_certificate,
    fake_key,
    parse_serial,
)
from tests.support.simulator.invariants import Invariants
from tests.support.simulator.network import Network
from tests.support.stores import (
    MemoryDiskSpace,
    MemoryLogStore,
    MemoryStores,
    MemoryWatermarkStore,
    PowerLossError,
    SimDisk,
)

ACTORS = (Local.CONSENSUS, Local.LOG, Local.MACHINE, Local.GATEWAY)
_CONSENSUS = Local.CONSENSUS  # looking a member of an enum up is slow
_SLOW_SYNC = 0.1  # share of the commits of state.db that take up to two seconds
_PROPOSE = TAGS[Propose]
Then = Callable[[list[Outcome]], None]


def accept_all(*_: Any) -> bool:
    return True


class SimulatedActor:
    """An actor in the simulation: its mailbox, until when it is busy, and when it wakes next."""

    def __init__(self, which: Local, actor: Any) -> None:
        self.which = which
        self.actor = actor
        self.part = "log" if which is Local.LOG else ""  # the file that its turns write
        self.mailbox: list[Any] = []
        self.busy_until = 0
        self.slow_us = 0  # added to each turn
        self.woken: int | None = None
        self.now = Instant(0, 0)  # changed in place, as the event loop does


class Node:
    """A simulated node: its disk, and its actors while it runs."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.name = plan.settings.name
        self.assemble = assemble  # by the code of its release
        self.disk = SimDisk()
        self.incarnation = (
            0  # grows at each start and crash, so that events of an earlier life are ignored
        )
        self.actors: Actors | None = None
        self.runners: dict[Local, SimulatedActor] = {}
        self.exit_error: DkvError | None = None
        self.stopped: set[str] = set()
        self.paused = False
        self.log_lines: list[LogLine] = []
        self.peer_addresses: dict[str, str] = {}  # member → address that its links use
        self.clock_rate = 1.0  # see World.set_clock_rate
        self.clock_offset_us = 0
        self.wall_offset_ms = 0
        self.sync_us = (200, 3_000)
        self.syncs_inline = False
        self.stall_us = 0  # added to the log's next sync, once

    @property
    def key(self) -> bytes:
        """The key of its certificate."""
        for name, _peer, key, _client in self.plan.peer_list.members:
            if name == self.name:
                return key
        raise KeyError(self.name)

    @property
    def certificate(self) -> bytes:
        return dict(self.plan.peer_list.certificates).get(self.name, b"")

    @property
    def raft(self) -> Any:
        return self.actors.consensus._raft  # type: ignore[union-attr]

    @property
    def address_book(self) -> Any:
        return self.actors.consensus._address_book  # type: ignore[union-attr]

    @property
    def state(self) -> Any:
        return self.actors.machine._runner.state  # type: ignore[union-attr]

    @property
    def is_leader(self) -> bool:
        role = (
            getattr(self.raft, "role", None) if self.actors else None
        )  # None before its first turn
        return isinstance(role, Leader)


class World(AdminMixin, Network):
    def __init__(
        self,
        seed: int,
        names: Iterable[str] = ("n1", "n2", "n3"),
        *,
        limits: ClusterLimits | None = None,
        timing: Timing | None = None,
        retention: LogRetention = RETENTION,
        token: str = "",
        sizes: StepSizes = STEP_SIZES,
        append_bytes: int = MAX_APPEND_BYTES,
        traced: bool = True,
    ) -> None:
        super().__init__(seed, names)
        self.limits = limits or ClusterLimits()
        self.timing = timing or Timing()
        peer_list = PeerList(
            tuple(MemberAddress(n, f"{n}:2380", fake_key(n), f"{n}:3000") for n in self.names),
            certificates=tuple(MemberCertificate(n, fake_certificate(n)) for n in self.names),
        )
        cluster_seed = ClusterSeed(b"", token, self.names)
        raft = RaftSettings(self.timing, retention, max_append_bytes=append_bytes)
        self.nodes = {
            name: Node(
                Plan(
                    Settings(name, Path("/data", name), limits=self.limits, raft=raft),
                    cluster_seed,
                    peer_list,
                    read_serial=parse_serial,
                    sizes=sizes,
                )
            )
            for name in self.names
        }
        self.new_addresses: dict[str, str] = {}  # nodes that have another address now
        self.admin_responses: dict[int, AdminResponse] = {}  # answers to admin requests
        self.replies: dict[tuple[int, int | None], Outcome] = {}  # by message and place
        self._waiters: dict[int, tuple[int, Then]] = {}  # see `then`
        self.connections: dict[bytes, Callable[[bytes], None]] = {}  # routing id → its receiver
        self._last_request_id = 0
        self.counters: Counter[str] = Counter()  # consensus counters of earlier lives
        self.exits: list[tuple[str, str]] = []  # (node, reason) of those that ended themselves
        self.all_versions: dict[int, Any] = {}  # every version that any state has had
        self.invariants = Invariants(seed, self.nodes)
        self._trace = blake2b(digest_size=16) if traced else None
        self.message_filter: Callable[[str, Local, Any], bool] = accept_all  # node, actor, letter
        self.peer_filter: Callable[[str, str, Any], bool] = accept_all  # sender, receiver, letter
        self.held_frames: list[tuple[str, str, bytes]] = []  # frames that `peer_filter` stopped

    # -- time ------------------------------------------------------------------------------------
    def run_until(self, holds: Callable[[], bool], within_us: int = 20 * SECOND) -> None:
        """Run until `holds` returns true. A failure names the seed."""
        __tracebackhide__ = True
        end = self.now_us + within_us
        while not holds():
            in_time = bool(self.events) and self.now_us < end
            assert in_time, (
                f"seed {self.seed}: not within {within_us / SECOND} s: {self.describe()}"
            )
            self.now_us, _count, do, values = heapq.heappop(self.events)
            do(*values)

    def describe(self) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name, node in self.nodes.items():
            if node.exit_error or node.actors is None:
                found[name] = str(node.exit_error)
            else:
                raft = node.raft
                role = type(raft.role).__name__
                found[name] = (
                    role,
                    raft.term,
                    raft.tail.last.index,
                    raft.commit_index,
                    raft.state_machine.dispatched_index,
                )
        return found

    # -- nodes -----------------------------------------------------------------------------------
    def start(self, *names: str) -> None:
        for name in names or self.names:
            self.start_node(name)

    def start_node(self, name: str, plan: Plan | None = None) -> None:
        node = self.nodes[name]
        node.plan = plan or node.plan
        node.incarnation += 1
        node.exit_error = None
        node.stopped = set()
        node.log_lines = []
        disk = node.disk
        disk.all_versions = self.all_versions
        try:
            node.actors = node.assemble(
                node.plan,
                MemoryLogStore(disk),
                MemoryWatermarkStore(disk),
                MemoryDiskSpace(disk),
                MemoryStores(disk, partial(self._end_later, node, node.incarnation)),
                Random(self.rng.getrandbits(64)),
            )
        except (FatalError, Misconfigured) as fault:
            self._end(name, fault)
            return
        except PowerLossError:
            self.crash(name)
            return
        node.runners = {
            which: SimulatedActor(which, getattr(node.actors, which.value)) for which in ACTORS
        }
        self._wake_all(node)
        self.flush()

    def _end_later(self, node: Node, life: int, end: Callable[[], None]) -> None:
        """End a commit of state.db after a while, and tell the state machine."""

        def ended() -> None:
            if node.incarnation != life:
                return
            try:
                end()
            except PowerLossError:
                self.crash(node.name)
                return
            self.invariants.after_sync(node, "state")
            self.deliver(node.name, Local.MACHINE, StateCommitted())

        slow = self.rng.random() < _SLOW_SYNC
        self.after(self.random_int(200, 2 * SECOND if slow else 3_000), ended)

    def crash(self, name: str) -> None:
        """Kill the node and cut its power: unsynced writes and all letters inside it are lost."""
        node = self.nodes[name]
        if node.actors is not None:
            self.counters.update(node.actors.consensus.counters.as_dict())
        node.incarnation += 1
        node.actors = None
        node.runners = {}
        node.paused = False
        node.disk.lose_unsynced(self.rng)

    def _end(self, name: str, fault: FatalError | Misconfigured) -> None:
        """End the node for an error that it has found itself."""
        self.crash(name)
        self.nodes[name].exit_error = fault
        self.exits.append((name, fault.exit_code.name.lower()))

    def restart(self, name: str) -> None:
        self.crash(name)
        self.start_node(name)

    def move(self, name: str, **knows: str) -> None:
        """Restart the node at another address with its disk. It knows its own new address, and of
        the others those in `knows`. Addresses that it had stored before are void."""
        self.crash(name)
        node = self.nodes[name]
        self.new_addresses[name] = knows[name] = f"{name}-moved:2380"
        members = tuple(
            MemberAddress(n, knows.get(n, peer), key, client)
            for n, peer, key, client in node.plan.peer_list.members
        )
        self.start_node(name, node.plan._replace(peer_list=PeerList(members)))

    def wipe(self, name: str) -> None:
        self.crash(name)
        self.nodes[name].disk = SimDisk()

    def reset_history(self) -> None:
        """Start another history, after the test has emptied all disks."""
        self.all_versions = {}
        self.invariants = Invariants(self.seed, self.nodes)

    def pause(self, name: str) -> None:
        self.nodes[name].paused = self.nodes[name].actors is not None

    def resume(self, name: str) -> None:
        node = self.nodes[name]
        node.paused = False
        if node.actors is not None:
            self._wake_all(node)

    def stop(self, name: str) -> None:
        """Stop the node's actors in the order that a real node uses."""
        for which in (Local.GATEWAY, Local.CONSENSUS, Local.MACHINE, Local.LOG):
            self.deliver(name, which, Stop())
            self.run_until(lambda which=which: which.value in self.nodes[name].stopped)
        self.crash(name)

    # -- turns -----------------------------------------------------------------------------------
    def deliver(self, name: str, which: Local, msg: Any) -> None:
        node = self.nodes[name]
        kind = type(msg)
        if kind is AdminResponse and which is Local.GATEWAY and msg.batch >= FIRST_ADMIN_BATCH:
            self.admin_responses[msg.batch] = msg
            return
        if kind is FromPeer and node.plan.settings.joining and not self._has_joined(node):
            return
        passes = self.message_filter
        if node.actors is not None and (passes is accept_all or passes(name, which, msg)):
            if kind is Apply:
                self.invariants.on_apply(node, msg.entries)
            elif kind is Persist:
                self.invariants.on_persist(node, msg)
            hosted = node.runners[which]
            hosted.mailbox.append(msg)
            if hosted.woken is None or hosted.woken > self.now_us + 60:
                self._wake(node, hosted, self.now_us + self.random_int(5, 60))

    def _has_joined(self, node: Node) -> bool:
        """Return whether a new node's peer port is open.

        A real node repeats `join` until its disk is a committed member, and builds its actors with
        the configuration in the response. A simulated one runs earlier, to get a disk id, so this
        replaces its consensus actor, which has heard nobody yet."""
        if node.actors is None or node.raft.config.is_formed:
            return True
        disk = node.actors.disk_id
        if node.plan.joined is not None and node.plan.joined.is_member(node.name, disk):
            return True
        for name in self.running():
            joined = self.nodes[name].raft.config_history.committed
            if joined.get_disk_id(node.name) == disk:
                plan = node.plan._replace(joined=joined)
                old = node.actors.consensus
                identity = old._peer_filter.identity
                consensus = type(old)(node.raft, identity, plan.peer_list, plan.read_serial, joined)
                node.plan = plan
                node.actors = node.actors._replace(consensus=consensus)
                node.runners[_CONSENSUS].actor = consensus
                return True
        return False

    def _wake_all(self, node: Node) -> None:
        for hosted in node.runners.values():
            self._wake(node, hosted, self.now_us)

    def _wake(self, node: Node, hosted: SimulatedActor, when_us: int) -> None:
        if when_us < hosted.busy_until:
            when_us = hosted.busy_until
        if hosted.woken is None or hosted.woken > when_us:
            hosted.woken = when_us
            self.at(when_us, self._woken, node, hosted, when_us)

    def _woken(self, node: Node, hosted: SimulatedActor, when_us: int) -> None:
        if hosted.woken == when_us and node.runners.get(hosted.which) is hosted:
            hosted.woken = None
            if when_us < hosted.busy_until:  # the node has begun to wait for a sync
                self._wake(node, hosted, when_us)
            else:
                self._turn(node, hosted)

    def _turn(self, node: Node, hosted: SimulatedActor) -> None:
        if node.paused:
            return
        batch = hosted.mailbox
        hosted.mailbox = []
        syncs = len(node.disk.injector.steps)
        now = self.instant(node)
        is_inline = False
        hosted.now.us = now.us
        hosted.now.wall_ms = now.wall_ms
        if hosted.part:
            node.disk.begin_turn(hosted.part)
            node.disk.sync_us = self.random_int(*node.sync_us) + node.stall_us
            is_inline = node.syncs_inline and not hosted.actor.may_be_slow(batch, now.us)
        try:
            outbox = hosted.actor.handle(batch, hosted.now)
        except FatalError as fault:
            if hosted.part:
                node.disk.end_turn(hosted.part)  # an actor reports a fault only after its syncs
            self._end(node.name, fault)
            return
        except PowerLossError:
            self.crash(node.name)
            return
        took = self.random_int(10, 80)
        if hosted.part and len(node.disk.injector.steps) > syncs:
            took = node.disk.sync_us
            node.stall_us = 0
            for other in node.runners.values() if is_inline else ():
                other.busy_until = max(other.busy_until, self.now_us + took)
        hosted.busy_until = self.now_us + took + hosted.slow_us
        self.invariants.after_turn(node, hosted.which)
        if outbox or hosted.part:
            self.at(hosted.busy_until, self._end_turn, node, node.incarnation, hosted.part, outbox)
        deadline = hosted.actor.deadline
        if deadline < NEVER_US:
            self._wake(node, hosted, self._virtual(node, deadline))

    def _end_turn(self, node: Node, life: int, part: str, outbox: Any) -> None:
        if node.incarnation == life:
            if part:
                node.disk.end_turn(part)
                self.invariants.after_sync(node, part)
            self._post(node, outbox)

    def instant(self, node: Node) -> Instant:
        us = int(self.now_us * node.clock_rate) + node.clock_offset_us
        wall_ms = 1_700_000_000_000 + self.now_us // MS + node.wall_offset_ms
        return Instant(us, wall_ms)

    def _virtual(self, node: Node, deadline_us: int) -> int:
        passed_us = deadline_us - node.clock_offset_us
        when_us = int(passed_us / node.clock_rate)
        return 1 + (when_us if when_us > self.now_us else self.now_us)

    def set_clock_rate(self, name: str, rate: float) -> None:
        """Change the speed of a node's clock. The clock does not jump."""
        node = self.nodes[name]
        before = self.instant(node).us
        node.clock_rate = rate
        node.clock_offset_us = before - int(self.now_us * rate)
        if node.actors is not None:
            self._wake_all(node)

    def _post(self, node: Node, outbox: Any) -> None:
        for to, msg in outbox:
            if to in ACTORS:
                frame = encode_batch([msg])
                self._note(node, to._value_, frame)
                self.deliver(node.name, to, *decode_batch(frame))
            elif type(to) is PeerConnection:
                self._note(node, to.name, msg)
                self._send(node, to.name, msg)
            elif type(to) is ClientConnection:
                self._note(node, "client", msg)
                self.connections.get(to.routing_id, self._reply)(msg)
            elif to is Local.NODE:
                assert isinstance(msg, Stopped)
                node.stopped.add(msg.actor)
            elif isinstance(msg, LogLine):
                node.log_lines.append(msg)
            elif isinstance(msg, PeerList):
                node.peer_addresses = {name: peer for name, peer, *_ in msg.members}

    def _reply(self, frame: bytes) -> None:
        for number, place, outcome in parse_outcomes(frame):
            self.replies[number, place] = outcome
            count, then = self._waiters.get(number, (0, None))
            told = [x for at in range(count) if (x := self.get_outcome(number, at))]
            if then is not None and len(told) == count:
                del self._waiters[number]
                then(told)

    def _note(self, node: Node, to: str, said: bytes) -> None:
        if self._trace is not None:
            self._trace.update(f"{self.now_us} {node.name} {to};".encode() + said)

    @property
    def trace(self) -> str:
        """The hash of every letter and its time, if the world is `traced`. One seed gives one
        trace."""
        return self._trace.hexdigest() if self._trace else ""

    # -- the network -----------------------------------------------------------------------------
    def is_running(self, name: str) -> bool:
        """Return whether the node runs. A member that was only added may not exist yet."""
        return name in self.nodes and self.nodes[name].actors is not None

    def receive(self, sender: str, receiver: str, frame: bytes) -> None:
        key = b"" if sender == receiver else self.nodes[sender].key
        self.deliver(receiver, _CONSENSUS, FromPeer(key, frame))

    def _send(self, node: Node, receiver: str, frame: bytes) -> None:
        """Send a frame. Frames of the simulation need no checks when they are read."""
        sender = node.name
        outer = msgpack.unpackb(frame, use_list=False)
        self.invariants.on_send(node, outer)
        if sender == receiver:
            self.receive(sender, receiver, frame)
            return
        if (
            receiver in self.new_addresses
            and node.peer_addresses.get(receiver) != self.new_addresses[receiver]
        ):
            return  # the address that it knows is no longer used
        if self.peer_filter is not accept_all:
            envelope, letters = decode_frame(frame)
            stopped = [x for x in letters if not self.peer_filter(sender, receiver, x)]
            if stopped:
                self.held_frames.append((sender, receiver, encode_frame(envelope, stopped)))
                letters = [x for x in letters if x not in stopped]
                frame = encode_frame(envelope, letters)
            if not letters:
                return
        # TCP and CURVE number what a connection carries, so nothing arrives twice. Letters that
        # Raft tolerates twice are duplicated nevertheless. A relayed command would be executed
        # twice.
        once = self.duplication > 0 and any(x[0] == _PROPOSE for x in outer[2])
        self.transmit(sender, receiver, frame, once=once)

    def release_held_frames(self) -> None:
        """Deliver what `peer_filter` has stopped, even across a cut made meanwhile."""
        self.peer_filter = accept_all
        for sender, receiver, frame in self.held_frames:
            self.receive(sender, receiver, frame)
        self.held_frames.clear()

    # -- clients ---------------------------------------------------------------------------------
    def submit(
        self, node: str, op: str, header: dict[str, int] | None = None, **values: Any
    ) -> int:
        """Send an operation, and return the id of its message. `header`: as for `send`."""
        return self.send(node, operation(op, **values), **(header or {}))

    def send(self, node: str, *ops: RawOp, **header: int) -> int:
        """Send operations in one message, and return its id. `header` has session, first, lowest
        and ttl_ms."""
        self._last_request_id += 1
        frame = pack_message(self._last_request_id, ops, **header)
        self.deliver(node, Local.GATEWAY, FromClient(b"client", "insecure", frame))
        return self._last_request_id

    def on_outcomes(self, number: int, count: int, do: Then) -> None:
        """Call `do` with the outcomes of a message's `count` operations when all have arrived."""
        self._waiters[number] = count, do

    def call_many(self, node: str, *ops: RawOp, **header: int) -> list[Outcome]:
        """Send operations in one message, and return what came of each."""
        number = self.send(node, *ops, **header)
        told = self.get_outcome
        self.run_until(lambda: all(told(number, place) for place in range(len(ops))))
        return [outcome for place in range(len(ops)) if (outcome := told(number, place))]

    def get_outcome(self, number: int, place: int = 0) -> Outcome | None:
        """Return what came of an operation, if its answer has arrived."""
        return self.replies.get((number, place)) or self.replies.get((number, None))

    def wait_for_outcome(self, number: int, within_us: int = 20 * SECOND) -> Outcome:
        self.run_until(lambda: self.get_outcome(number) is not None, within_us)
        outcome = self.get_outcome(number)
        assert outcome is not None
        return outcome

    def call(
        self, node: str, op: str, header: dict[str, int] | None = None, **values: Any
    ) -> Outcome:
        return self.wait_for_outcome(self.submit(node, op, header, **values))

    def put(self, node: str, key: bytes, value: bytes, **header: int) -> Outcome:
        return self.call(node, "put", header, key=key, value=value)

    def get(self, node: str, key: bytes, *, serializable: bool = False) -> Outcome:
        return self.call(node, "get", key=key, serializable=serializable)

    def open_session(self, node: str) -> int:
        number, _ttl_ms = self.call(node, "open_session").result
        assert isinstance(number, int)
        return number

    # -- the state of the cluster ------------------------------------------------------------------
    def running(self) -> list[str]:
        return [n for n, node in self.nodes.items() if node.actors is not None]

    def leader(self) -> str | None:
        """Return the leader of the highest term."""
        leading = [(self.nodes[n].raft.term, n) for n in self.running() if self.nodes[n].is_leader]
        return max(leading)[1] if leading else None

    def is_serving(self, *names: str) -> bool:
        """Return whether these nodes (default: all that run) follow the leader and serve
        clients."""
        leader = self.leader()
        return leader is not None and all(
            node.actors is not None
            and node.actors.gateway._turn.cluster.is_bootstrapped
            and node.actors.gateway._turn.cluster.leader == leader
            for node in map(self.nodes.__getitem__, names or self.running())
        )

    def serve(self) -> str:
        """Start all nodes, wait until they serve, and return the leader's name."""
        self.start()
        self.run_until(self.is_serving)
        leader = self.leader()
        assert leader is not None
        return leader
