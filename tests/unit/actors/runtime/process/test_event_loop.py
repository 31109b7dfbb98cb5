"""The event loop: the order of turns, the background thread, and delivery over sockets.

The actors here are stubs. Their messages are log lines, which the tests identify by their text.

A port is the socket on which a node receives from its peers or clients, and a `Pipe` simulates the
replies that one client has not read.
"""

import threading
import time
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import zmq

from dkv._limits import NEVER_US
from dkv._protocol.status import NodeStatus
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.address import (
    CONSENSUS,
    GATEWAY,
    LOG,
    STATE_MACHINE,
    Instant,
    Local,
    Outbox,
    PeerConnection,
)
from dkv_actors.core.messages.codec import decode_batch
from dkv_actors.core.messages.messages import (
    Backpressure,
    ClientDisconnected,
    CollectStatus,
    LogLine,
    Message,
    PeerList,
    StatusCollected,
    Stop,
    Stopped,
)
from dkv_actors.core.unsent import MAX_UNSENT_BYTES_PER_CONNECTION, UnsentResponses
from dkv_actors.runtime.net.mailbox import Context, Mailbox, ReadLimit
from dkv_actors.runtime.process.event_loop import ActorFailed, EventLoop
from tests.support.actors.pipes import Pipe
from tests.support.waiting import wait_until

WAIT_TIMEOUT_S = 10


def message(text: str) -> LogLine:
    return LogLine("info", "ready", text)


class StubPort(Mailbox):
    """A port that returns whatever the test sends to it."""

    def __init__(self, context: Context, name: str) -> None:
        super().__init__(context, name)
        self.unsent = UnsentResponses()

    def drain(self, _limit: ReadLimit) -> list[Message]:
        return self.receive()


class StubActor:
    """Records the text of each message in `events`, and calls the handler for that text."""

    deadline = NEVER_US

    def __init__(self, name: Local, events: SimpleQueue[Any]) -> None:
        self.name = name
        self.counters = Counters()
        self.handlers: dict[str, Callable[[], Outbox]] = {}
        self.last_turn_us = 0
        self._events = events

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        outbox: Outbox = []
        self.last_turn_us = now.us
        for msg in batch:
            if isinstance(msg, Stop):
                return [(Local.NODE, Stopped(self.name.value))]
            if isinstance(msg, Backpressure | ClientDisconnected | StatusCollected):
                self._events.put(msg)
                continue
            self._events.put(msg.message)
            outbox += self.handlers.get(msg.message, list)()
        return outbox


class Harness:
    """A loop on its own thread. Handled messages, sent frames and actor exits become `events`."""

    def __init__(self, context: Context) -> None:
        self.events: SimpleQueue[Any] = SimpleQueue()
        self.actors = {
            name: StubActor(name, self.events) for name in (CONSENSUS, LOG, STATE_MACHINE, GATEWAY)
        }
        self.peers = StubPort(context, "peers")
        self.clients = StubPort(context, "clients")
        # The outgoing connections to peers. They have no timer that could become due.
        links = SimpleNamespace(due_us=NEVER_US, send=lambda _name, frame: self.events.put(frame))
        actors = SimpleNamespace(**{name.value: actor for name, actor in self.actors.items()})
        actors.log_may_be_slow = lambda batch, _now_us: message("slow") in batch
        stubs: list[Any] = [actors, self.peers, self.clients, links]
        self.loop = EventLoop("n1", context, *stubs, self.events.put, NodeStatus, self.events.put)
        self.thread = threading.Thread(target=self.loop.run, daemon=True)
        self.thread.start()

    def on(self, actor: Local, text: str, handler: Callable[[], Outbox]) -> None:
        self.actors[actor].handlers[text] = handler

    def next_events(self, count: int) -> list[Any]:
        return [self.events.get(timeout=WAIT_TIMEOUT_S) for _ in range(count)]


@pytest.fixture
def context() -> Iterator[Context]:
    context: Context = zmq.Context()
    yield context
    context.term()


@pytest.fixture
def harness(context: Context) -> Iterator[Harness]:
    harness = Harness(context)
    yield harness
    for actor in (STATE_MACHINE, LOG):
        harness.loop.send(actor, Stop())
    harness.thread.join(WAIT_TIMEOUT_S)
    assert not harness.thread.is_alive()
    harness.loop.close()
    harness.peers.close()
    harness.clients.close()


def test_key_rotation_reopens_peer_port_before_it_closes_links(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the other order, followers would conclude that their leader has exited."""
    record = harness.events.put
    monkeypatch.setattr(harness.peers, "reload_keys", lambda: record("port"), raising=False)
    monkeypatch.setattr(harness.clients, "reload_keys", lambda: None, raising=False)
    monkeypatch.setattr(
        harness.loop._links, "update_members", lambda _peers: record("links"), raising=False
    )
    harness.on(CONSENSUS, "reload", lambda: [(Local.EVENT_LOOP, PeerList(()))])
    harness.loop.send(CONSENSUS, message("reload"))
    assert harness.next_events(3) == ["reload", "port", "links"]


@pytest.mark.parametrize("receiver", [CONSENSUS, LOG, STATE_MACHINE, GATEWAY])
def test_dropping_the_frames_on_an_actors_socket_stops_its_messages(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, receiver: Local
) -> None:
    sender = CONSENSUS if receiver is GATEWAY else GATEWAY
    harness.on(sender, "start", lambda: [(receiver, message("ping"))])
    harness.loop.send(sender, message("start"))
    assert harness.next_events(2) == ["start", "ping"]

    mailbox = harness.loop._slots[receiver].mailbox
    dropped_frames: list[bytes] = []

    def send_and_drop(batch: list[Message]) -> None:
        Mailbox.send(mailbox, batch)
        _routing_id, frame = mailbox.socket.recv_multipart()
        dropped_frames.append(frame)

    monkeypatch.setattr(mailbox, "send", send_and_drop)
    harness.loop.send(sender, message("start"))
    _start, outcome = harness.next_events(2)
    assert isinstance(outcome, ActorFailed), "the message arrived without its frame"
    assert isinstance(outcome.error, zmq.Again)
    assert [decode_batch(frame) for frame in dropped_frames] == [[message("ping")]]


def test_a_mailbox_delivers_copies_in_order_beyond_the_default_high_water_mark(
    context: Context,
) -> None:
    mailbox = Mailbox(context, "test")
    sent = [message(str(number)) for number in range(10_000)]
    for msg in sent:
        mailbox.send([msg])
    received = mailbox.receive()
    mailbox.close()
    assert received == sent
    assert received[0] is not sent[0]


def test_the_state_machine_is_notified_when_a_connection_fills_and_drains(harness: Harness) -> None:
    unsent = harness.clients.unsent

    def fill() -> Outbox:
        Pipe(unsent, b"slow").send(MAX_UNSENT_BYTES_PER_CONNECTION)
        return []

    def disconnect() -> Outbox:
        unsent.drop(b"slow")
        return []

    harness.on(GATEWAY, "fill", fill)
    harness.on(GATEWAY, "disconnect", disconnect)
    harness.loop.send(GATEWAY, message("fill"))
    assert harness.next_events(2) == ["fill", Backpressure(clients=frozenset([b"slow"]))]
    harness.loop.send(GATEWAY, message("disconnect"))
    assert harness.next_events(2) == ["disconnect", Backpressure()]


def test_gateway_gets_a_turn_after_its_replies_fill_a_connection(harness: Harness) -> None:
    """Otherwise an idle gateway would not notice when the connection drains."""

    def fill() -> Outbox:
        Pipe(harness.clients.unsent, b"slow").send(MAX_UNSENT_BYTES_PER_CONNECTION)
        return []

    counters = harness.actors[GATEWAY].counters
    harness.on(GATEWAY, "fill", fill)
    harness.loop.send(GATEWAY, message("start"))
    wait_until(lambda: counters.messages == 1, "the first turn")
    turns_before = counters.turns
    harness.loop.send(GATEWAY, message("fill"))
    wait_until(lambda: counters.turns >= turns_before + 2, "a turn without messages")


def test_entries_are_sent_to_peers_before_the_local_write(harness: Harness) -> None:
    harness.on(GATEWAY, "put", lambda: [(CONSENSUS, message("propose"))])
    harness.on(
        CONSENSUS, "propose", lambda: [(LOG, message("write")), (PeerConnection("n2"), b"append")]
    )
    harness.clients.send([message("put")])
    assert harness.next_events(4) == ["put", "propose", b"append", "write"]


def test_a_client_flood_does_not_starve_peers(harness: Harness) -> None:
    def flood() -> Outbox:
        harness.clients.send([message("flood")])
        return [(GATEWAY, message("own work"))]

    def start_flood() -> Outbox:
        harness.peers.send([message("heartbeat")])
        return flood()

    harness.on(GATEWAY, "first", start_flood)
    harness.on(GATEWAY, "flood", flood)
    harness.clients.send([message("first")])
    assert harness.next_events(3) == ["first", "own work", "heartbeat"]


def test_the_peer_port_and_the_clock_are_read_again_after_a_stalled_fsync(harness: Harness) -> None:
    stall_end_us: list[int] = []

    def stall() -> Outbox:
        harness.peers.send([message("heartbeat")])
        threading.Event().wait(0.02)
        stall_end_us.append(time.monotonic_ns() // 1_000)
        return [(CONSENSUS, message("persisted")), (GATEWAY, message("first pass"))]

    harness.on(CONSENSUS, "append", lambda: [(LOG, message("write"))])
    harness.on(LOG, "write", stall)
    harness.on(GATEWAY, "first pass", lambda: [(GATEWAY, message("second pass"))])
    harness.peers.send([message("append")])
    expected = ["append", "write", "first pass", "persisted", "heartbeat", "second pass"]
    assert harness.next_events(6) == expected
    assert harness.actors[CONSENSUS].last_turn_us >= stall_end_us[0]


def test_a_background_turn_only_delays_the_log_actor(harness: Harness) -> None:
    synced = threading.Event()

    def sync_slowly() -> Outbox:
        assert synced.wait(WAIT_TIMEOUT_S)
        return [(PeerConnection("n2"), b"ack")]

    harness.on(LOG, "slow", sync_slowly)
    harness.loop.send(LOG, message("slow"))
    assert harness.next_events(1) == ["slow"]
    harness.loop.send(LOG, message("quick"))
    harness.loop.send(GATEWAY, message("get"))
    assert harness.next_events(1) == ["get"]
    synced.set()
    assert harness.next_events(2) == [b"ack", "quick"]


def test_the_status_is_collected_while_the_log_actor_is_stuck(harness: Harness) -> None:
    synced = threading.Event()

    def hang() -> Outbox:
        assert synced.wait(WAIT_TIMEOUT_S)
        return []

    harness.on(LOG, "slow", hang)
    harness.on(GATEWAY, "status", lambda: [(Local.EVENT_LOOP, CollectStatus())])
    harness.loop.send(LOG, message("slow"))
    assert harness.next_events(1) == ["slow"]
    harness.loop.send(GATEWAY, message("status"))
    assert harness.next_events(2) == ["status", StatusCollected(NodeStatus())]
    synced.set()


def test_the_gateway_is_told_of_a_closed_connection(harness: Harness) -> None:
    harness.loop.notify_client_disconnected(b"client")
    assert harness.next_events(1) == [ClientDisconnected(b"client")]


@pytest.mark.parametrize("text", ["quick", "slow"])
def test_a_failed_actor_gets_no_further_turns(harness: Harness, text: str) -> None:
    """After half a turn, the log actor might acknowledge entries that it has not written."""
    error = ValueError("diverged")

    def fail() -> Outbox:
        raise error

    harness.on(LOG, text, fail)
    harness.loop.send(LOG, message(text))
    assert harness.next_events(2) == [text, ActorFailed("log", [message(text)], error)]
    harness.loop.send(LOG, message("ignored"))
    harness.loop.send(STATE_MACHINE, Stop())  # The state machine can still close its file.
    assert harness.next_events(1) == [Stopped("state_machine")]
