"""The event loop: runs the four actors in one thread. It reads what has arrived, calls `handle`,
and sends the letters that were returned.

A round reads each port once, within a budget, so that clients never delay Raft. Then each actor
that has letters, or whose deadline has come, gets a turn: consensus, log, state machine, gateway,
and the same once more. So the round that reads a request also proposes and saves it, and the round
that commits an entry also applies and answers it. Frames leave after each turn: a leader's Append
is on its way before its own log syncs.

A turn of the log that may be slow runs on a second thread, while the other actors go on. The log's
next letters wait until that turn has ended. If a sync stalls unexpectedly on the loop's own thread,
the node stands still like a paused process. The clock is read again after each turn.

An actor that raises gets no further turn: the node writes its batch to a file and ends.
"""

import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, NamedTuple

from zmq.backend import zmq_poll

from dkv.health import EVENT_LOOP, VITAL_PARTS
from dkv.limits import MIB, MS, NEVER_US, SECOND
from dkv.messages.address import (
    CONSENSUS,
    GATEWAY,
    LOG,
    ClientConnection,
    Instant,
    Local,
    Outbox,
    PeerConnection,
)
from dkv.messages.messages import CloseConnections, FromPeer, PeerList, StallChanged, Stopped
from dkv_actors.actor import Actor
from dkv_actors.assembly import Actors
from dkv_actors.net.mailbox import POLLIN, Budget, Context, Mailbox
from dkv_actors.net.peer_links import PeerLinks
from dkv_actors.net.sockets import ClientPort, PeerPort
from dkv_actors.process.crash_dump import ActorFailed
from dkv_actors.process.watchdog import Watchdog

_PEER_BUDGET = Budget(256, 4 * MIB)
# More than the gateway reads in a round: a backlog must wait in its fair queue, not in the port.
_CLIENT_BUDGET = Budget(1_024, 16 * MIB)
# After a longer turn the peer port is read again, or consensus might take its peers for silent.
_UNHEARD_US = 10 * MS
_WATCHDOG_US = 250 * MS  # the shortest time between two checks; the loop does not wake up for one


class _TurnEnded(NamedTuple):
    """The second thread has finished a turn of the log."""


class _Hosted:
    """An actor and what waits for it."""

    def __init__(self, actor: Actor, context: Context) -> None:
        self.actor = actor
        self.counters = actor.counters
        self.mailbox = Mailbox(context, actor.name.value)
        self.received: list[Any] = []  # from its port
        self.due_us = 0
        # of its latest turn
        self.now = Instant(0, 0)
        self.took_us = 0
        self.is_away = False  # its turn runs on the second thread
        self.has_ended = False


class EventLoop:
    """`run` serves the actors until log and state machine have ended. `report` gets the letters for
    the node, on the loop's thread; after a `Failed` it must end the node."""

    def __init__(
        self,
        node: str,
        context: Context,
        actors: Actors,
        peers: PeerPort,
        clients: ClientPort,
        links: PeerLinks,
        report: Callable[[Any], None],
    ) -> None:
        self._node = node
        self._log = actors.log
        self._report = report
        self._peers = peers
        self._clients = clients
        self._links = links
        in_order: list[Actor] = [actors.consensus, actors.log, actors.machine, actors.gateway]
        self._hosted = {actor.name: _Hosted(actor, context) for actor in in_order}
        self._mailbox = Mailbox(context, "event_loop")  # (destination, letter) of other threads
        self._slow_turns: SimpleQueue[list[Any] | None] = SimpleQueue()
        self._stalled = ""  # as consensus was last told
        self._watchdog_due_us = 0
        self.watchdog = Watchdog()
        # The loop runs at least once a second, so a check that is long overdue means that it hangs.
        self.watchdog.watch(EVENT_LOOP, lambda: self._watchdog_due_us)

    def send(self, to: Local, msg: Any) -> None:
        """Send a letter to an actor. Any thread may call this."""
        self._mailbox.post((to, msg))

    def run(self) -> None:
        second = threading.Thread(target=self._serve_slow_turns, name="log", daemon=True)
        second.start()
        try:
            self._serve()
        except BaseException as error:
            self._report(ActorFailed("transport", [], error))
        self._slow_turns.put(None)
        second.join()

    def _serve(self) -> None:
        peers = self._peers
        clients = self._clients
        links = self._links
        hosted = list(self._hosted.values())
        consensus, log, machine, gateway = hosted
        turns = hosted * 2
        polled = [(each.socket, POLLIN) for each in (peers, self._mailbox, clients)]
        wait_ms = 0
        while not (log.has_ended and machine.has_ended):
            for socket, _event in zmq_poll(polled, wait_ms):
                if socket is peers.socket:
                    consensus.received += peers.drain(_PEER_BUDGET)
                elif socket is clients.socket:
                    gateway.received += clients.drain(_CLIENT_BUDGET)
                else:
                    self._send(self._mailbox.take())

            now_us = time.monotonic_ns() // 1_000
            wall_ms = time.time_ns() // 1_000_000
            if now_us >= self._watchdog_due_us:
                self._report_stall(now_us)
            for host in turns:
                batch = host.received
                mailbox = host.mailbox
                if not (batch or mailbox.letters or host.due_us <= now_us) or host.is_away:
                    continue
                host.received = []
                if mailbox.letters:
                    batch = mailbox.take() + batch
                if host.has_ended:
                    host.due_us = NEVER_US
                    continue
                host.now.us = now_us
                host.now.wall_ms = wall_ms
                if host is log and self._log.may_be_slow(batch, now_us):
                    host.is_away = True
                    self._slow_turns.put(batch)
                    continue
                if outbox := self._turn(host, batch):
                    self._send(outbox)
                if host.took_us > _UNHEARD_US:
                    consensus.received += peers.drain(_PEER_BUDGET)
                now_us = time.monotonic_ns() // 1_000
                wall_ms = time.time_ns() // 1_000_000

            if links.due_us <= now_us:
                links.poll()
            due_us = min(links.due_us, now_us + SECOND)
            for host in hosted:
                if host.is_away:
                    continue
                if host.received or host.mailbox.letters:
                    due_us = 0
                elif host.due_us < due_us:
                    due_us = host.due_us
            wait_ms = (due_us - now_us + 999) // 1_000 if due_us > now_us else 0

    def _report_stall(self, now_us: int) -> None:
        """Tell consensus when a vital part stalls or recovers, so that the leader learns of it."""
        self._watchdog_due_us = now_us + _WATCHDOG_US
        vital = [part for part in self.watchdog.stalled() if part in VITAL_PARTS]
        stalled = vital[0] if vital else ""
        if stalled != self._stalled:
            self._stalled = stalled
            self._hosted[CONSENSUS].mailbox.post(StallChanged(stalled))

    def _serve_slow_turns(self) -> None:
        log = self._hosted[LOG]
        while (batch := self._slow_turns.get()) is not None:
            self._mailbox.post(*self._turn(log, batch), (Local.EVENT_LOOP, _TurnEnded()))

    def _turn(self, host: _Hosted, batch: list[Any]) -> Outbox:
        actor = host.actor
        try:
            outbox = actor.handle(batch, host.now)
        except BaseException as error:
            host.has_ended = True
            self._report(ActorFailed(actor.name.value, batch, error))
            return []
        host.due_us = actor.deadline
        host.took_us = took_us = time.monotonic_ns() // 1_000 - host.now.us
        counters = host.counters
        counters.turns += 1
        counters.messages += len(batch)
        counters.busy_us += took_us
        if took_us > counters.turn_us_max:
            counters.turn_us_max = took_us
        return outbox

    def _send(self, outbox: Outbox) -> None:
        hosted = self._hosted
        msg: Any  # its destination says whether it is a frame
        for to, msg in outbox:
            if type(to) is PeerConnection:
                if to.name != self._node:
                    self._links.send(to.name, msg)
                else:
                    hosted[CONSENSUS].mailbox.post(FromPeer(b"", msg))
            elif type(to) is ClientConnection:
                self._clients.send(to.routing_id, msg)
            elif type(to) is Local and to in hosted:
                hosted[to].mailbox.post(msg)
            elif type(msg) is _TurnEnded:
                hosted[LOG].is_away = False
            elif type(msg) is CloseConnections:
                self._clients.close_connections(msg.user_ids)
            else:
                if type(msg) is PeerList:  # the node's own keys may have changed too
                    self._links.update_members(msg)
                    self._peers.reload_keys()
                    self._clients.reload_keys()
                elif type(msg) is Stopped:  # but the gateway goes on, to refuse requests
                    hosted[Local(msg.actor)].has_ended = msg.actor != GATEWAY.value
                self._report(msg)

    def close(self) -> None:
        """Close the mailboxes, after `run` has returned."""
        for mailbox in (self._mailbox, *[host.mailbox for host in self._hosted.values()]):
            mailbox.close()
