"""Runs the four actors on one thread, and routes their messages.

The actors are consensus (Raft), the log, the state machine, and the gateway.

Each iteration reads the peer port and the client port once, up to a limit so that clients cannot
delay Raft. Then every actor that has messages or has reached its deadline gets a turn, in the order
above. A second round of turns follows. A request is therefore proposed and persisted in the
iteration that reads it, and an entry is applied and responded to in the iteration that commits it.
Messages are sent after each turn, so a leader's AppendEntries is in flight before its own fsync
starts.

Turns of the log actor that may be slow run on a background thread, one at a time, while the other
actors continue. If an fsync stalls unexpectedly on the loop's own thread, the whole node pauses.

An actor that raises an exception gets no further turns, and the node exits.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

from zmq.backend import zmq_poll

from dkv._host.clock import monotonic_us
from dkv._host.polling import WakePipe
from dkv._limits import MIB, MS, NEVER_US, SECOND
from dkv._protocol.status import NodeStatus
from dkv_actors.core.actor import Actor
from dkv_actors.core.health import EVENT_LOOP, VITAL_PARTS
from dkv_actors.core.messages.address import (
    CONSENSUS,
    GATEWAY,
    ClientConnection,
    Destination,
    Instant,
    Local,
    Outbox,
    PeerConnection,
)
from dkv_actors.core.messages.messages import (
    CertificatePresented,
    ClientDisconnected,
    CloseConnections,
    CollectStatus,
    FromPeer,
    Message,
    PeerDisconnected,
    PeerList,
    ProbePeer,
    StallChanged,
    StatusCollected,
    Stopped,
)
from dkv_actors.runtime.facade import ActorFacade
from dkv_actors.runtime.monitoring.watchdog import Watchdog
from dkv_actors.runtime.net.mailbox import POLLIN, Context, Mailbox, ReadLimit
from dkv_actors.runtime.net.peer_links import PeerLinks
from dkv_actors.runtime.net.sockets import ClientPort, PeerPort
from dkv_actors.runtime.process.crash_dump import ActorFailed

_PEER_READ_LIMIT = ReadLimit(messages=256, bytes=4 * MIB)
# This is more than the gateway processes per turn. Under overload, requests thus wait in the
# gateway, which can schedule them fairly, instead of in the socket.
_CLIENT_READ_LIMIT = ReadLimit(messages=1_024, bytes=16 * MIB)
# After a longer turn the peer port is read again. Otherwise consensus might time out on peers whose
# messages are waiting in the socket.
_LONG_TURN_US = 10 * MS
_WATCHDOG_INTERVAL_US = 250 * MS  # A minimum: the loop does not wake up just for the watchdog.


class _ActorSlot:
    """An actor together with its mailbox and scheduling state."""

    def __init__(self, actor: Actor, context: Context) -> None:
        self.actor = actor
        self.mailbox = Mailbox(context, actor.name.value)
        self.from_port: list[Message] = []  # Messages read from the actor's TCP socket.
        self.deadline_us = 0
        self.turn_start = Instant(0, 0)
        self.turn_duration_us = 0
        self.is_in_background = False
        self.has_stopped = False


class EventLoop:
    """Schedules a node's actors.

    Args:
        node: This node's name.
        context: The ZeroMQ context for the mailboxes.
        actors: The actors to run.
        peers: The port from which consensus receives.
        clients: The port that the gateway serves.
        links: The outgoing connections to other members.
        report: Receives the messages for the node's main thread. It is called on the loop's thread
            and on the background thread. After an `ActorFailed` it must make the node exit.
        collect_status: Returns the node's status. It is called on the loop's thread.
        record_certificate: Receives the certificates that clients present, on the loop's thread.

    Attributes:
        watchdog: Detects stalls of the loop, and of any other parts of the node that are registered
            with it, such as the disk writers. A part is vital if its stall makes the node fail its
            liveness check.
    """

    def __init__(
        self,
        node: str,
        context: Context,
        actors: ActorFacade,
        peers: PeerPort,
        clients: ClientPort,
        links: PeerLinks,
        report: Callable[[Message | ActorFailed], None],
        collect_status: Callable[[], NodeStatus],
        record_certificate: Callable[[CertificatePresented], None],
    ) -> None:
        self._node = node
        self._peers = peers
        self._clients = clients
        self._links = links
        self._report = report
        self._collect_status = collect_status
        self._record_certificate = record_certificate
        self._consensus = _ActorSlot(actors.consensus, context)
        self._log = _ActorSlot(actors.log, context)
        self._machine = _ActorSlot(actors.state_machine, context)
        self._gateway = _ActorSlot(actors.gateway, context)
        slots = [self._consensus, self._log, self._machine, self._gateway]
        self._slots: dict[Destination, _ActorSlot] = {slot.actor.name: slot for slot in slots}
        self._turn_order = slots * 2
        # A ZeroMQ socket would add four system calls to each poll. The pipe outlives `close`.
        self._wake_pipe = WakePipe()
        self._log_may_be_slow = actors.log_may_be_slow
        self._background_batches: SimpleQueue[list[Message] | None] = SimpleQueue()
        self._background_results: deque[Outbox] = deque()
        self._disconnects: deque[tuple[_ActorSlot, Message]] = deque()
        self._reported_stall = ""
        self._watchdog_due_us = 0
        self.watchdog = Watchdog()
        # The loop runs at least once a second, so a long overdue check means that the loop hangs.
        self.watchdog.watch(EVENT_LOOP, lambda: self._watchdog_due_us)

    def send(self, to: Local, msg: Message) -> None:
        """Send a message to an actor. Any thread may call this."""
        self._slots[to].mailbox.send([msg])
        self._wake_pipe.wake()

    def notify_peer_disconnected(self, routing_id: bytes) -> None:
        """Tell consensus that a peer connection was lost. Safe on any thread, and after `close`."""
        self._disconnects.append((self._consensus, PeerDisconnected(routing_id)))
        self._wake_pipe.wake()

    def notify_client_disconnected(self, routing_id: bytes) -> None:
        """Tell the gateway that a connection has closed. Safe on any thread, and after `close`."""
        self._disconnects.append((self._gateway, ClientDisconnected(routing_id)))
        self._wake_pipe.wake()

    def run(self) -> None:
        """Run until both the log actor and the state machine have stopped or failed."""
        background = threading.Thread(target=self._run_background_turns, name="log", daemon=True)
        background.start()
        try:
            self._run_until_stopped()
        except BaseException as error:
            self._report(ActorFailed("transport", [], error))
        self._background_batches.put(None)
        background.join()

    def close(self) -> None:
        """Close the local sockets. Call this after `run` has returned."""
        for slot in self._slots.values():
            slot.mailbox.close()

    def _run_until_stopped(self) -> None:
        sources = (self._peers.socket, self._wake_pipe.descriptor, self._clients.socket)
        poll_items: list[tuple[Any, int]] = [(source, POLLIN) for source in sources]
        timeout_ms = 0
        while not (self._log.has_stopped and self._machine.has_stopped):
            for socket, _event in zmq_poll(poll_items, timeout_ms):
                if socket is self._peers.socket:
                    self._consensus.from_port += self._peers.drain(_PEER_READ_LIMIT)
                elif socket is self._clients.socket:
                    self._gateway.from_port += self._clients.drain(_CLIENT_READ_LIMIT)
                else:
                    self._handle_wakeup()
            now_us = self._run_due_actors()
            if self._links.due_us <= now_us and (peer_down := self._links.poll()):
                self._consensus.from_port.append(peer_down)
            timeout_ms = self._compute_timeout_ms(now_us)

    def _handle_wakeup(self) -> None:
        self._wake_pipe.clear()
        while self._disconnects:
            slot, msg = self._disconnects.popleft()
            slot.from_port.append(msg)
        if self._background_results:
            self._dispatch(self._background_results.popleft())
            self._log.is_in_background = False

    def _run_due_actors(self) -> int:
        """Give each actor up to two turns, and return the monotonic time afterwards."""
        now_us = monotonic_us()
        if now_us >= self._watchdog_due_us:
            self._check_watchdog(now_us)
        unsent = self._clients.unsent
        for slot in self._turn_order:
            batch = slot.from_port
            has_work = batch or slot.mailbox.pending or slot.deadline_us <= now_us
            if not has_work or slot.is_in_background:
                continue
            slot.from_port = []
            if slot.mailbox.pending:
                batch = slot.mailbox.receive() + batch
            if slot.has_stopped:
                slot.deadline_us = NEVER_US
                continue
            slot.turn_start.us = now_us
            slot.turn_start.wall_ms = time.time_ns() // 1_000_000
            if slot is self._log and self._log_may_be_slow(batch, now_us):
                slot.is_in_background = True
                self._background_batches.put(batch)
                continue
            if outbox := self._run_turn(slot, batch):
                self._dispatch(outbox)
            if unsent.has_changed and (backpressure := unsent.update_backpressure()):
                self._machine.mailbox.send([backpressure])
                # The gateway periodically rechecks connections with too many unread replies. It
                # chose its deadline before these replies were sent, so it needs another turn to
                # schedule that check.
                self._gateway.deadline_us = 0
            if slot.turn_duration_us > _LONG_TURN_US:
                self._consensus.from_port += self._peers.drain(_PEER_READ_LIMIT)
            now_us = monotonic_us()
        return now_us

    def _compute_timeout_ms(self, now_us: int) -> int:
        """Return how long the loop may wait for input."""
        due_us = min(self._links.due_us, now_us + SECOND)
        for slot in self._slots.values():
            if slot.is_in_background:
                continue
            if slot.from_port or slot.mailbox.pending:
                return 0
            if slot.deadline_us < due_us:
                due_us = slot.deadline_us
        return (due_us - now_us + MS - 1) // MS if due_us > now_us else 0

    def _check_watchdog(self, now_us: int) -> None:
        """Notify consensus, and through it the leader, when a vital part stalls or recovers."""
        self._watchdog_due_us = now_us + _WATCHDOG_INTERVAL_US
        stalled_part = next((part for part in self.watchdog.stalled() if part in VITAL_PARTS), "")
        if stalled_part != self._reported_stall:
            self._reported_stall = stalled_part
            self._consensus.mailbox.send([StallChanged(stalled_part)])

    def _run_background_turns(self) -> None:
        while (batch := self._background_batches.get()) is not None:
            # The loop's thread dispatches the outbox, because it owns the TCP sockets.
            self._background_results.append(self._run_turn(self._log, batch))
            self._wake_pipe.wake()

    def _run_turn(self, slot: _ActorSlot, batch: list[Message]) -> Outbox:
        actor = slot.actor
        try:
            outbox = actor.handle(batch, slot.turn_start)
        except BaseException as error:
            slot.has_stopped = True
            self._report(ActorFailed(actor.name.value, batch, error))
            return []
        slot.deadline_us = actor.deadline
        duration_us = monotonic_us() - slot.turn_start.us
        slot.turn_duration_us = duration_us
        counters = actor.counters
        counters.turns += 1
        counters.messages += len(batch)
        counters.busy_us += duration_us
        if duration_us > counters.turn_us_max:
            counters.turn_us_max = duration_us
        return outbox

    def _dispatch(self, outbox: Outbox) -> None:
        """Send an outbox: frames immediately, and then one batch to each local actor."""
        batches: dict[Destination, list[Message]] = {}
        for to, item in outbox:
            if not isinstance(item, bytes):
                if to in self._slots:
                    batches.setdefault(to, []).append(item)
                else:
                    self._handle_control_message(item)
            elif type(to) is ClientConnection:
                self._clients.send(to.routing_id, item)
            else:
                assert type(to) is PeerConnection
                if to.name == self._node:
                    batches.setdefault(CONSENSUS, []).append(FromPeer(key=b"", frame=item))
                else:
                    self._links.send(to.name, item)
        for to, batch in batches.items():
            self._slots[to].mailbox.send(batch)

    def _handle_control_message(self, msg: Message) -> None:
        """Handle a message for the event loop or the main thread."""
        if isinstance(msg, CloseConnections):
            self._clients.close_connections(msg.user_ids)
            return
        if isinstance(msg, CollectStatus):
            self._gateway.mailbox.send([StatusCollected(self._collect_status())])
            return
        if isinstance(msg, CertificatePresented):
            self._record_certificate(msg)
            return
        if isinstance(msg, ProbePeer):
            self._links.start_probe(msg)
            return
        if isinstance(msg, PeerList):
            # A peer list is also sent after a reload, which may have changed this node's keys.
            self._peers.reload_keys()
            self._clients.reload_keys()
            # New keys also replace the links. That must wait until the peer port listens again,
            # because a closed connection and a closed port make followers replace their leader.
            self._links.update_members(msg)
        elif isinstance(msg, Stopped) and msg.actor != GATEWAY.value:
            # The gateway keeps running after it has stopped, in order to reject new requests.
            self._slots[Local(msg.actor)].has_stopped = True
        self._report(msg)
