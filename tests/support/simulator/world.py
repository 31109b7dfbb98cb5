"""A simulated cluster: the real actors and codec on a simulated network, clock and disks.

Everything runs in one thread and is determined by one seed.

An actor takes a turn, in which it handles all messages in its mailbox, as soon as it is idle. The
turn's writes happen immediately, but its messages are sent only after the turn's simulated
duration, so a crash in between loses unsynced data. Actors take their turns in random order, which
includes the order of the real event loop.

A node has four actors: consensus, the log, the state machine, and the gateway.

Example:
    world = World(seed=7)  # n1, n2 and n3, with empty disks
    world.start()
    world.run_until(world.is_serving)
    outcome = world.put("n2", b"k", b"v")
    world.restart("n1")
    world.partition("n1", "n2")
    world.heal()
"""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from dkv._errors import DkvError, FatalError, Misconfigured
from dkv._ids import ClusterSeed
from dkv._limits import MS, NEVER_US, SECOND, RequestLimits
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv._protocol.status import ProcessStatus
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.health import LOG, STATE, VITAL_PARTS
from dkv_actors.core.kv.steps import STEP_SIZES, StepSizes
from dkv_actors.core.limits import READ_CACHE_BYTES, StateLimits
from dkv_actors.core.messages.address import ClientConnection, Instant, Local, PeerConnection
from dkv_actors.core.messages.codec import decode_batch, decode_frame, encode_batch, encode_frame
from dkv_actors.core.messages.messages import (
    MAX_APPEND_BYTES,
    AdminResponse,
    Apply,
    CertificatesLoaded,
    ClientDisconnected,
    CollectStatus,
    FromClient,
    FromPeer,
    LogLine,
    MemberAddress,
    MemberCertificate,
    PeerDisconnected,
    PeerDown,
    PeerList,
    Persist,
    ProbePeer,
    Propose,
    StallChanged,
    StateCommitted,
    StatusCollected,
    Stop,
    Stopped,
)
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.raft.settings import RETENTION, LogRetention, RaftSettings
from dkv_actors.core.timing import STALL_US, Timing
from dkv_actors.runtime.assembly import Actors, NodeSpec, assemble
from dkv_actors.runtime.facade import ActorFacade
from dkv_actors.runtime.settings import Settings
from tests.support.protocol.outcome import Outcome, parse_outcomes
from tests.support.simulator.admin import (
    FIRST_ADMIN_BATCH,
    AdminMixin,
    fake_member_certificate,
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
from tests.support.stores.disk import WATERMARK

ACTORS = (Local.CONSENSUS, Local.LOG, Local.STATE_MACHINE, Local.GATEWAY)
EPOCH_MS = 1_800_000_000_000  # The Unix time at which virtual time begins.
_CONSENSUS = Local.CONSENSUS  # Enum lookups are slow.
_SLOW_SYNC_RATE = 0.1  # The fraction of state.db commits that take up to `slow_commit_us`.
_WATERMARK_STEP = "watermark.write"
_LOG_SYNC_STEPS = frozenset({"log.commit", _WATERMARK_STEP})
_SYNCS_PER_CHECKPOINT = 3  # SQLite syncs the WAL, the database, and then the WAL's new header.
OutcomesCallback = Callable[[list[Outcome]], None]


class HeldFrame(NamedTuple):
    """A frame that `World.peer_filter` has intercepted."""

    sender: str
    receiver: str
    frame: bytes


def accept_all(*_: Any) -> bool:
    return True


class SimulatedActor:
    """An actor with its mailbox and scheduling state."""

    def __init__(self, address: Local, actor: Any) -> None:
        self.address = address
        self.actor = actor
        # The file that the actor syncs during its turns, if any.
        self.synced_file = "log" if address is Local.LOG else ""
        self.mailbox: list[Any] = []
        self.busy_until = 0
        self.slow_us = 0  # Extra duration of every turn.
        self.wakeup_us: int | None = None
        self.now = Instant(0, 0)  # Updated in place, as in the real event loop.


class Node:
    """A simulated node: its disk, and its actors while it runs."""

    def __init__(self, spec: NodeSpec) -> None:
        self.spec = spec
        self.name = spec.settings.name
        self.assemble = assemble  # Builds the actors. Replaced to simulate another dkv version.
        self.disk = SimDisk()
        # Incremented at every start and crash, so that events for an earlier process are ignored.
        self.incarnation = 0
        self.actors: Actors | None = None
        self.runners: dict[Local, SimulatedActor] = {}
        self.exit_error: DkvError | None = None
        self.stopped: set[str] = set()  # The actors that have shut down cleanly.
        self.paused = False
        self.refuses_connections = False  # Whether the process has exited, but its host is up.
        self.log_lines: list[LogLine] = []
        self.peer_addresses: dict[str, str] = {}  # The address that it dials for each member.
        self.clock_rate = 1.0  # See `World.set_clock_rate`.
        self.clock_offset_us = 0
        self.wall_offset_ms = 0
        self.sync_us = (200, 3_000)  # The minimum and maximum duration of a log sync.
        self.log_sync_steps = _LOG_SYNC_STEPS  # The steps of the log actor that take that long.
        # If true, the whole node blocks during log syncs that are expected to be fast, as in the
        # real event loop. Otherwise the other actors keep running.
        self.syncs_inline = False
        self.stall_us = 0  # Extra duration of the next log sync only.
        self.watermark_stall_us = 0  # The same for the next background write of the watermark.
        self.watermark_due_us = 0  # When the latest such write ends.
        # `sync_us` for state.db. By default, a few commits take up to `World.slow_commit_us`.
        self.state_sync_us: tuple[int, int] | None = None
        self.state_stall_us = 0  # Extra duration of the next sync of state.db only.
        self.checkpoint_interval = 0  # If set, a file is checkpointed after this many writes.
        self.writes: Counter[str] = Counter()
        self.stalled_parts: set[str] = set()  # What a real node's watchdog would report.

    @property
    def key(self) -> bytes:
        """The public key in the node's certificate."""
        return self.own_certificate.key

    @property
    def own_certificate(self) -> MemberCertificate:
        return next(file for file in self.spec.certificates.nodes if file.name == self.name)

    @property
    def certificate(self) -> bytes:
        return self.own_certificate.certificate

    @property
    def facade(self) -> ActorFacade:
        """What the runtime of a real node may use of the actors."""
        assert self.actors is not None
        return ActorFacade(self.actors, self.spec.settings)

    @property
    def raft(self) -> Any:
        return self.actors.consensus._raft

    @property
    def address_book(self) -> Any:
        return self.actors.consensus._address_book

    @property
    def state(self) -> Any:
        return self.actors.state_machine._runner.state

    @property
    def is_leader(self) -> bool:
        # Raft has no role before its first turn.
        role = getattr(self.raft, "role", None) if self.actors else None
        return isinstance(role, Leader)


class World(AdminMixin, Network):
    """A simulated cluster, with methods to inject faults and to send client requests.

    With `traced=False` the same events run faster, because `trace` is not computed.
    """

    def __init__(
        self,
        seed: int,
        names: Iterable[str] = ("n1", "n2", "n3"),
        *,
        limits: StateLimits | None = None,
        request_limits: RequestLimits | None = None,
        timing: Timing | None = None,
        retention: LogRetention = RETENTION,
        token: str = "",
        sizes: StepSizes = STEP_SIZES,
        cache_bytes: int = READ_CACHE_BYTES,
        append_bytes: int = MAX_APPEND_BYTES,
        traced: bool = True,
    ) -> None:
        super().__init__(seed, names)
        self.limits = limits or StateLimits()
        self.timing = timing or Timing()
        peer_list = PeerList(tuple(MemberAddress(n, f"{n}:2380", f"{n}:3000") for n in self.names))
        certificates = CertificatesLoaded(tuple(map(fake_member_certificate, self.names)))
        cluster_seed = ClusterSeed(b"", token, self.names)
        raft = RaftSettings(self.timing, retention, max_append_bytes=append_bytes)
        self.nodes = {
            name: Node(
                NodeSpec(
                    Settings(
                        name,
                        Path("/data", name),
                        limits=request_limits or RequestLimits(),
                        raft=raft,
                    ),
                    cluster_seed,
                    peer_list,
                    certificates=certificates,
                    certificate_checks=CertificateChecks(parse_serial),
                    sizes=sizes,
                    cache_bytes=cache_bytes,
                    state_limits=self.limits,
                )
            )
            for name in self.names
        }
        self.new_addresses: dict[str, str] = {}  # The peer addresses of moved nodes.
        self.admin_responses: dict[int, AdminResponse] = {}  # Keyed by request id.
        # Keyed by request id and operation index. The index is None if the request was rejected.
        self.replies: dict[tuple[int, int | None], Outcome] = {}
        self._waiters: dict[int, tuple[int, OutcomesCallback]] = {}  # See `on_outcomes`.
        # The callback that receives each client's replies, by routing id.
        self.connections: dict[bytes, Callable[[bytes], None]] = {}
        self._last_request_id = 0
        self.counters: Counter[str] = Counter()  # Consensus counters of past incarnations.
        # The (node, exit code name) of every exit that a fatal error caused.
        self.exits: list[tuple[str, str]] = []
        self.all_versions: dict[int, Any] = {}  # Every key version that was ever stored.
        self.invariants = Invariants(seed, self.nodes)
        self.slow_commit_us = 2 * SECOND
        self._trace = blake2b(digest_size=16) if traced else None
        # Called with (node, actor, message). Returning False drops the message.
        self.message_filter: Callable[[str, Local, Any], bool] = accept_all
        # Called with (sender, receiver, message). Returning False adds it to `held_frames`.
        self.peer_filter: Callable[[str, str, Any], bool] = accept_all
        self.held_frames: list[HeldFrame] = []

    # -- time ------------------------------------------------------------------------------------
    def run_until(self, condition: Callable[[], bool], within_us: int = 20 * SECOND) -> None:
        """Run until `condition` is true. Fail after `within_us` of virtual time."""
        __tracebackhide__ = True
        deadline_us = self.now_us + within_us
        while not condition():
            in_time = bool(self.events) and self.now_us < deadline_us
            assert in_time, (
                f"seed {self.seed}: timed out after {within_us / SECOND} s: {self.describe()}"
            )
            self._run_next_event()

    def describe(self) -> dict[str, Any]:
        """Summarize each node's state for a failure message."""
        summary: dict[str, Any] = {}
        for name, node in self.nodes.items():
            if node.exit_error or node.actors is None:
                summary[name] = str(node.exit_error)
            else:
                raft = node.raft
                role = type(raft.role).__name__
                summary[name] = (
                    role,
                    raft.term,
                    raft.log.last.index,
                    raft.commit_index,
                    raft.state_machine.dispatched_index,
                )
        return summary

    # -- nodes -----------------------------------------------------------------------------------
    def start(self, *names: str) -> None:
        for name in names or self.names:
            self.start_node(name)

    def start_node(self, name: str, spec: NodeSpec | None = None) -> None:
        node = self.nodes[name]
        node.spec = spec or node.spec
        node.incarnation += 1
        node.exit_error = None
        node.refuses_connections = False
        node.stopped = set()
        node.log_lines = []
        node.stalled_parts = set()
        node.watermark_due_us = 0
        disk = node.disk
        disk.all_versions = self.all_versions
        try:
            node.actors = node.assemble(
                node.spec,
                MemoryLogStore(disk),
                MemoryWatermarkStore(disk, partial(self._schedule_watermark, node)),
                MemoryDiskSpace(disk),
                MemoryStores(disk, partial(self._schedule_commit, node, node.incarnation)),
                Random(self.rng.getrandbits(64)),
            )
        except (FatalError, Misconfigured) as error:
            self._exit(name, error)
            return
        except PowerLossError:
            self.crash(name)
            return
        node.runners = {
            address: SimulatedActor(address, getattr(node.actors, address.value))
            for address in ACTORS
        }
        self._wake_all(node)
        self.flush()

    def _schedule_commit(
        self, node: Node, incarnation: int, finish_commit: Callable[[], None]
    ) -> None:
        """Complete a state.db commit after a random delay, and notify the state machine."""

        def on_synced() -> None:
            if node.incarnation != incarnation:
                return
            try:
                finish_commit()
            except PowerLossError:
                self.crash(node.name)
                return
            self.invariants.after_sync(node, "state")
            self.deliver(node.name, Local.STATE_MACHINE, StateCommitted())

        is_slow = self.rng.random() < _SLOW_SYNC_RATE
        sync_us = node.state_sync_us or (200, self.slow_commit_us if is_slow else 3_000)
        first_us = self.random_int(*sync_us) + node.state_stall_us
        node.state_stall_us = 0
        self.after(self._time_syncs(node, STATE, first_us, sync_us, count=1), on_synced)

    def _schedule_watermark(self, node: Node, finish_write: Callable[[], None]) -> None:
        """Complete a background write of the watermark, one sync after the log's current turn."""
        incarnation = node.incarnation

        def on_started() -> None:
            if node.incarnation == incarnation:
                is_slow = _WATERMARK_STEP in node.log_sync_steps
                sync_us = self.random_int(*node.sync_us) if is_slow else 0
                sync_us += node.watermark_stall_us
                node.watermark_stall_us = 0
                node.watermark_due_us = node.runners[Local.LOG].busy_until + sync_us
                self._watch_for_stall(node, WATERMARK, sync_us)
                self.at(node.watermark_due_us, on_synced)

        def on_synced() -> None:
            try:
                if node.incarnation == incarnation:
                    finish_write()
            except PowerLossError:
                self.crash(node.name)

        self.after(0, on_started)  # The duration of the turn is known only after it.

    def _time_syncs(
        self, node: Node, part: str, first_us: int, sync_us: tuple[int, int], count: int
    ) -> int:
        """Return how long `count` syncs take that start now, and let the watchdog see a stall."""
        total_us = first_us + sum(self.random_int(*sync_us) for _ in range(count - 1))
        self._watch_for_stall(node, part, total_us)
        node.writes[part] += 1
        if node.checkpoint_interval and node.writes[part] % node.checkpoint_interval == 0:
            total_us += sum(self.random_int(*sync_us) for _ in range(_SYNCS_PER_CHECKPOINT))
        return total_us

    def _watch_for_stall(self, node: Node, part: str, duration_us: int) -> None:
        if duration_us > STALL_US:
            report = partial(self._report_stall, node, node.incarnation, part)
            self.after(STALL_US, partial(report, is_stalled=True))
            self.after(duration_us, partial(report, is_stalled=False))

    def _report_stall(self, node: Node, incarnation: int, part: str, *, is_stalled: bool) -> None:
        if node.incarnation == incarnation:
            parts = node.stalled_parts
            (parts.add if is_stalled else parts.discard)(part)
            reported = {LOG if each == WATERMARK else each for each in parts}
            first_part = next((each for each in VITAL_PARTS if each in reported), "")
            self.deliver(node.name, _CONSENSUS, StallChanged(first_part))

    def crash(self, name: str) -> None:
        """Cut the node's power, which loses unsynced writes and all messages between its actors."""
        node = self.nodes[name]
        if node.actors is not None:
            self.counters.update(node.actors.consensus.counters.as_dict())
        node.incarnation += 1
        node.actors = None
        node.runners = {}
        node.paused = False
        node.refuses_connections = False
        node.disk.lose_unsynced(self.rng)
        self._drop_connections(name)

    def kill(self, name: str) -> None:
        """Like `crash`, but the host stays up, and closes the process's connections and port."""
        for link, connection in self._drop_connections(name).items():
            self._announce_close(link, connection)
        self.crash(name)
        self.nodes[name].refuses_connections = True

    def _exit(self, name: str, error: FatalError | Misconfigured) -> None:
        """Terminate a node that has raised a fatal error."""
        self.kill(name)
        self.nodes[name].exit_error = error
        self.exits.append((name, error.exit_code.name.lower()))

    def restart(self, name: str) -> None:
        self.crash(name)
        self.start_node(name)

    def move(self, name: str, **addresses: str) -> None:
        """Restart the node at a new peer address, keeping its disk.

        `addresses` overrides the configured addresses of other members. Any addresses that the node
        had stored are discarded.
        """
        self.crash(name)
        node = self.nodes[name]
        addresses[name] = f"{name}-moved:2380"
        self.new_addresses[name] = addresses[name]
        members = tuple(
            MemberAddress(n, addresses.get(n, peer), client)
            for n, peer, client in node.spec.peer_list.members
        )
        self.start_node(name, node.spec._replace(peer_list=PeerList(members)))

    def wipe(self, name: str) -> None:
        self.crash(name)
        self.nodes[name].disk = SimDisk()

    def reset_history(self) -> None:
        """Reset the recorded history and the invariants after a test has wiped all disks."""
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

        def has_stopped(address: Local) -> bool:
            return address.value in self.nodes[name].stopped

        for address in (Local.GATEWAY, Local.CONSENSUS, Local.STATE_MACHINE, Local.LOG):
            self.deliver(name, address, Stop())
            self.run_until(partial(has_stopped, address))
        self.kill(name)

    # -- turns -----------------------------------------------------------------------------------
    def deliver(self, name: str, address: Local, msg: Any) -> None:
        """Put a message into the mailbox of one of a node's actors."""
        node = self.nodes[name]
        kind = type(msg)
        # `batch` is the request id. Ids this high belong to admin requests that a test has sent
        # directly, so the gateway does not expect their responses.
        if kind is AdminResponse and address is Local.GATEWAY and msg.batch >= FIRST_ADMIN_BATCH:
            self.admin_responses[msg.batch] = msg
            return
        if kind is FromPeer and node.spec.settings.joining and not self._has_joined(node):
            return
        accepts = self.message_filter
        if node.actors is not None and (accepts is accept_all or accepts(name, address, msg)):
            if kind is Apply:
                self.invariants.on_apply(node, msg.entries)
            elif kind is Persist:
                self.invariants.on_persist(node, msg)
            runner = node.runners[address]
            runner.mailbox.append(msg)
            if runner.wakeup_us is None or runner.wakeup_us > self.now_us + 60:
                self._wake(node, runner, self.now_us + self.random_int(5, 60))

    def _has_joined(self, node: Node) -> bool:
        """Return whether a joining node has opened its peer port.

        A real node repeats `join` until its membership is committed, and then builds its actors
        with the configuration in the response. A simulated node starts earlier, to get a disk id,
        so this method replaces its consensus actor, which has not received any peer message yet.
        """
        if node.actors is None or node.raft.config.has_initial_config:
            return True
        disk_id = node.actors.disk_id
        if node.spec.join_config is not None and node.spec.join_config.is_member(
            node.name, disk_id
        ):
            return True
        for name in self.running():
            config = self.nodes[name].raft.config_history.committed
            if config.get_disk_id(node.name) == disk_id:
                spec = node.spec._replace(join_config=config)
                old = node.actors.consensus
                identity = old._peer_filter.identity
                consensus = type(old)(
                    node.raft,
                    identity,
                    spec.peer_list,
                    spec.certificates.nodes,
                    spec.certificate_checks,
                    config,
                    quota_bytes=spec.settings.policy.quota,
                )
                node.spec = spec
                node.actors = node.actors._replace(consensus=consensus)
                node.runners[_CONSENSUS].actor = consensus
                return True
        return False

    def _wake_all(self, node: Node) -> None:
        for runner in node.runners.values():
            self._wake(node, runner, self.now_us)

    def _wake(self, node: Node, runner: SimulatedActor, when_us: int) -> None:
        if when_us < runner.busy_until:
            when_us = runner.busy_until
        if runner.wakeup_us is None or runner.wakeup_us > when_us:
            runner.wakeup_us = when_us
            self.at(when_us, self._on_wakeup, node, runner, when_us)

    def _on_wakeup(self, node: Node, runner: SimulatedActor, when_us: int) -> None:
        if runner.wakeup_us == when_us and node.runners.get(runner.address) is runner:
            runner.wakeup_us = None
            # An inline sync has blocked the node since this wakeup was scheduled.
            if when_us < runner.busy_until:
                self._wake(node, runner, when_us)
            else:
                self._turn(node, runner)

    def _turn(self, node: Node, runner: SimulatedActor) -> None:
        if node.paused:
            return
        batch = runner.mailbox
        runner.mailbox = []
        # The fault injector records each disk operation as a step.
        steps_before = len(node.disk.injector.steps)
        now = self.instant(node)
        is_inline = False
        runner.now.us = now.us
        runner.now.wall_ms = now.wall_ms
        if runner.synced_file:
            node.disk.begin_turn(runner.synced_file)
            node.disk.sync_us = self.random_int(*node.sync_us) + node.stall_us
            is_inline = node.syncs_inline and not node.facade.log_may_be_slow(batch, now.us)
        try:
            outbox = runner.actor.handle(batch, runner.now)
        except FatalError as error:
            if runner.synced_file:
                # An actor reports a fatal error only after its syncs have completed.
                node.disk.end_turn(runner.synced_file)
            self._exit(node.name, error)
            return
        except PowerLossError:
            self.crash(node.name)
            return
        duration_us = self.random_int(10, 80)
        if runner.synced_file and (steps := node.disk.injector.steps[steps_before:]):
            count = sum(step in node.log_sync_steps for step in steps)
            duration_us = self._time_syncs(node, LOG, node.disk.sync_us, node.sync_us, count)
            node.stall_us = 0
            if _WATERMARK_STEP in steps:  # It has waited for any background write.
                duration_us = max(duration_us, node.watermark_due_us - self.now_us)
            for other in node.runners.values() if is_inline else ():
                other.busy_until = max(other.busy_until, self.now_us + duration_us)
        runner.busy_until = self.now_us + duration_us + runner.slow_us
        self.invariants.after_turn(node, runner.address)
        if outbox or runner.synced_file:
            self.at(
                runner.busy_until,
                self._end_turn,
                node,
                node.incarnation,
                runner.synced_file,
                outbox,
            )
        deadline = runner.actor.deadline
        if deadline < NEVER_US:
            self._wake(node, runner, self._to_virtual_time(node, deadline))

    def _end_turn(self, node: Node, incarnation: int, synced_file: str, outbox: Any) -> None:
        if node.incarnation == incarnation:
            if synced_file:
                node.disk.end_turn(synced_file)
                self.invariants.after_sync(node, synced_file)
            self._dispatch(node, outbox)

    def instant(self, node: Node) -> Instant:
        """Return the current time on the node's clocks."""
        us = int(self.now_us * node.clock_rate) + node.clock_offset_us
        wall_ms = EPOCH_MS + self.now_us // MS + node.wall_offset_ms
        return Instant(us, wall_ms)

    def _to_virtual_time(self, node: Node, deadline_us: int) -> int:
        """Convert a deadline on the node's clock to virtual time."""
        elapsed_us = deadline_us - node.clock_offset_us
        when_us = int(elapsed_us / node.clock_rate)
        return 1 + (when_us if when_us > self.now_us else self.now_us)

    def set_clock_rate(self, name: str, rate: float) -> None:
        """Change the speed of a node's clock. The clock does not jump."""
        node = self.nodes[name]
        before = self.instant(node).us
        node.clock_rate = rate
        node.clock_offset_us = before - int(self.now_us * rate)
        if node.actors is not None:
            self._wake_all(node)

    def _dispatch(self, node: Node, outbox: Any) -> None:
        for destination, msg in outbox:
            if destination in ACTORS:
                frame = encode_batch([msg])
                self._add_to_trace(node, destination._value_, frame)
                self.deliver(node.name, destination, *decode_batch(frame))
            elif type(destination) is PeerConnection:
                self._add_to_trace(node, destination.name, msg)
                self._send(node, destination.name, msg)
            elif type(destination) is ClientConnection:
                self._add_to_trace(node, "client", msg)
                self.connections.get(destination.routing_id, self._reply)(msg)
            elif destination is Local.NODE:
                assert isinstance(msg, Stopped)
                node.stopped.add(msg.actor)
            elif isinstance(msg, LogLine):
                node.log_lines.append(msg)
            elif isinstance(msg, CollectStatus):
                status = node.facade.status(ProcessStatus())
                self._dispatch(node, [(Local.GATEWAY, StatusCollected(status))])
            elif isinstance(msg, ProbePeer):
                self.after(self.random_int(*self.delay_us), partial(self._probe, node.name, msg))
            elif isinstance(msg, PeerList):
                node.peer_addresses = {name: peer for name, peer, *_ in msg.members}

    def _reply(self, frame: bytes) -> None:
        for request_id, index, outcome in parse_outcomes(frame):
            self.replies[request_id, index] = outcome
            count, callback = self._waiters.get(request_id, (0, None))
            outcomes = [self.get_outcome(request_id, op_index) for op_index in range(count)]
            arrived_outcomes = [outcome for outcome in outcomes if outcome is not None]
            if callback is not None and len(arrived_outcomes) == count:
                del self._waiters[request_id]
                callback(arrived_outcomes)

    def _add_to_trace(self, node: Node, destination: str, frame: bytes) -> None:
        if self._trace is not None:
            self._trace.update(f"{self.now_us} {node.name} {destination};".encode() + frame)

    @property
    def trace(self) -> str:
        """A hash of all messages and their times, for checking determinism. Empty if untraced."""
        return self._trace.hexdigest() if self._trace else ""

    # -- the network -----------------------------------------------------------------------------
    def is_running(self, name: str) -> bool:
        """Return whether the node runs. A member that was only added may not exist yet."""
        return name in self.nodes and self.nodes[name].actors is not None

    def receive(self, sender: str, receiver: str, frame: bytes, connection: bytes = b"") -> None:
        key = b"" if sender == receiver else self.nodes[sender].key
        self.deliver(receiver, _CONSENSUS, FromPeer(key, frame, connection))

    def notify_disconnected(self, receiver: str, connection: bytes) -> None:
        self.deliver(receiver, _CONSENSUS, PeerDisconnected(connection))

    def _probe(self, sender: str, msg: ProbePeer) -> None:
        """Let a test connection arrive at a member's host, and send back any refusal."""
        is_reachable = self.blocked.isdisjoint({(sender, msg.member), (msg.member, sender)})
        if is_reachable and self.nodes[msg.member].refuses_connections:
            arrival_us = self.now_us + self.random_int(*self.delay_us)
            self.at(arrival_us, self.deliver, sender, _CONSENSUS, PeerDown(msg.connection))

    def _send(self, node: Node, receiver: str, frame: bytes) -> None:
        """Check a peer frame against the invariants, filter it, and transmit it."""
        sender = node.name
        envelope, messages = decode_frame(frame)
        self.invariants.on_send(node, envelope, messages)
        # TCP and CURVE never deliver a frame twice. The simulator duplicates Raft messages anyway,
        # because Raft tolerates that, but a duplicated proposal would be executed twice.
        at_most_once = self.duplication > 0 and any(isinstance(msg, Propose) for msg in messages)
        if sender == receiver:
            self.receive(sender, receiver, frame)
            return
        if (
            receiver in self.new_addresses
            and node.peer_addresses.get(receiver) != self.new_addresses[receiver]
        ):
            return  # The sender still dials the old address.
        if self.peer_filter is not accept_all:
            intercepted = [msg for msg in messages if not self.peer_filter(sender, receiver, msg)]
            if intercepted:
                self.held_frames.append(
                    HeldFrame(sender, receiver, encode_frame(envelope, intercepted))
                )
                messages = [msg for msg in messages if msg not in intercepted]
                frame = encode_frame(envelope, messages)
            if not messages:
                return
        self.transmit(sender, receiver, frame, at_most_once=at_most_once)

    def release_held_frames(self) -> None:
        """Remove `peer_filter` and deliver the frames that it held, even across a partition."""
        self.peer_filter = accept_all
        for sender, receiver, frame in self.held_frames:
            self.receive(sender, receiver, frame)
        self.held_frames.clear()

    # -- clients ---------------------------------------------------------------------------------
    def submit(
        self, node: str, op: str, header: dict[str, int] | None = None, **arguments: Any
    ) -> int:
        """Send one operation by name, and return the request id. See `send` for `header`."""
        return self.send(node, operation(op, **arguments), **(header or {}))

    def send(self, node: str, *ops: RawOp, **header: int) -> int:
        """Send operations in one request, and return its id.

        `header` takes the keyword arguments of `pack_message`, such as `session` and `ttl_ms`.
        """
        self._last_request_id += 1
        frame = pack_message(self._last_request_id, ops, **header)
        self.deliver(node, Local.GATEWAY, FromClient(b"client", "insecure", frame))
        return self._last_request_id

    def close_client_connection(self, name: str, routing_id: bytes) -> None:
        """Tell a node that a client's connection has closed."""
        self.deliver(name, Local.GATEWAY, ClientDisconnected(routing_id))

    def on_outcomes(self, request_id: int, count: int, callback: OutcomesCallback) -> None:
        """Register a callback for when all `count` outcomes of a request have arrived."""
        self._waiters[request_id] = count, callback

    def call_many(self, node: str, *ops: RawOp, **header: int) -> list[Outcome]:
        """Send operations in one request, and wait for their outcomes."""
        request_id = self.send(node, *ops, **header)
        get_outcome = self.get_outcome
        self.run_until(lambda: all(get_outcome(request_id, index) for index in range(len(ops))))
        return [outcome for index in range(len(ops)) if (outcome := get_outcome(request_id, index))]

    def get_outcome(self, request_id: int, index: int = 0) -> Outcome | None:
        """Return the outcome of an operation, or None if it has not arrived."""
        return self.replies.get((request_id, index)) or self.replies.get((request_id, None))

    def wait_for_outcome(self, request_id: int, within_us: int = 20 * SECOND) -> Outcome:
        self.run_until(lambda: self.get_outcome(request_id) is not None, within_us)
        outcome = self.get_outcome(request_id)
        assert outcome is not None
        return outcome

    def call(
        self, node: str, op: str, header: dict[str, int] | None = None, **arguments: Any
    ) -> Outcome:
        """Send one operation by name, and wait for its outcome."""
        return self.wait_for_outcome(self.submit(node, op, header, **arguments))

    def put(self, node: str, key: bytes, value: bytes, **header: int) -> Outcome:
        return self.call(node, "put", header, key=key, value=value)

    def get(self, node: str, key: bytes, *, serializable: bool = False) -> Outcome:
        return self.call(node, "get", key=key, serializable=serializable)

    def open_session(self, node: str) -> int:
        session_id, _ttl_ms = self.call(node, "open_session").result
        assert isinstance(session_id, int)
        return session_id

    # -- the state of the cluster ------------------------------------------------------------------
    def running(self) -> list[str]:
        return [n for n, node in self.nodes.items() if node.actors is not None]

    def leader(self) -> str | None:
        """Return the leader of the highest term."""
        leaders = [(self.nodes[n].raft.term, n) for n in self.running() if self.nodes[n].is_leader]
        return max(leaders)[1] if leaders else None

    def is_serving(self, *names: str) -> bool:
        """Return whether these nodes (default: all running) know the leader and serve clients."""
        leader = self.leader()
        return leader is not None and all(
            node.actors is not None
            and node.actors.gateway._context.cluster.is_bootstrapped
            and node.actors.gateway._context.cluster.leader == leader
            for node in map(self.nodes.__getitem__, names or self.running())
        )

    def serve(self) -> str:
        """Start all nodes, wait until they serve, and return the leader's name."""
        self.start()
        self.run_until(self.is_serving)
        leader = self.leader()
        assert leader is not None
        return leader
