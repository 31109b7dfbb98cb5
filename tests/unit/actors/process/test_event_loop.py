"""The event loop: the order of turns, what it reads between them, and its second thread."""

import threading
import time
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import zmq

from dkv.counters import Counters
from dkv.limits import NEVER_US
from dkv.messages.address import (
    CONSENSUS,
    GATEWAY,
    LOG,
    MACHINE,
    Instant,
    Local,
    Outbox,
    PeerConnection,
)
from dkv.messages.messages import Stop, Stopped
from dkv_actors.net.mailbox import Budget, Context, Mailbox
from dkv_actors.process.event_loop import ActorFailed, EventLoop

WAIT_TIMEOUT_S = 10


class Port(Mailbox):
    """Stands for a port. What is posted to it has arrived from outside."""

    def drain(self, _budget: Budget) -> list[Any]:
        return self.take() if self.letters else []


class Scripted:
    """An actor that answers each letter as `answers` says, and records it in `events`."""

    deadline = NEVER_US

    def __init__(self, name: Local, events: SimpleQueue[Any]) -> None:
        self.name = name
        self.counters = Counters()
        self._events = events
        self.answers: dict[str, Callable[[], Outbox]] = {}
        self.now_us = 0

    def may_be_slow(self, batch: list[Any], _now_us: int) -> bool:
        return "slow" in batch

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        out: Outbox = []
        self.now_us = now.us
        for msg in batch:
            if msg == Stop():
                return [(Local.NODE, Stopped(self.name.value))]
            self._events.put(msg)
            out += self.answers.get(msg, list)()
        return out


class Running:
    """A loop on its own thread. Its events are handled letters, sent frames and reports."""

    def __init__(self, context: Context) -> None:
        self._events: SimpleQueue[Any] = SimpleQueue()
        self.actors = {to: Scripted(to, self._events) for to in (CONSENSUS, LOG, MACHINE, GATEWAY)}
        self.peers = Port(context, "peers")
        self.clients = Port(context, "clients")
        links = SimpleNamespace(due_us=NEVER_US, post=lambda _name, frame: self._events.put(frame))
        actors = SimpleNamespace(**{to.value: actor for to, actor in self.actors.items()})
        parts: list[Any] = [actors, self.peers, self.clients, links, self._events.put]
        self.loop = EventLoop("n1", context, *parts)
        self.thread = threading.Thread(target=self.loop.run, daemon=True)
        self.thread.start()

    def on(self, which: Local, msg: str, do: Callable[[], Outbox]) -> None:
        self.actors[which].answers[msg] = do

    def next(self, count: int) -> list[Any]:
        return [self._events.get(timeout=WAIT_TIMEOUT_S) for _ in range(count)]


@pytest.fixture
def running() -> Iterator[Running]:
    context: Context = zmq.Context()
    found = Running(context)
    yield found
    for which in (MACHINE, LOG):
        found.loop.send(which, Stop())
    found.thread.join(WAIT_TIMEOUT_S)
    assert not found.thread.is_alive()
    for sockets in (found.loop, found.peers, found.clients):
        sockets.close()
    context.term()


def test_an_append_leaves_before_the_log_writes(running: Running) -> None:
    running.on(GATEWAY, "put", lambda: [(CONSENSUS, "propose")])
    running.on(CONSENSUS, "propose", lambda: [(LOG, "write"), (PeerConnection("n2"), "append")])
    running.clients.post("put")
    assert running.next(4) == ["put", "propose", "append", "write"]


def test_a_flood_of_clients_hides_no_letter_of_a_peer(running: Running) -> None:
    def flood() -> Outbox:
        running.clients.post("flood")
        return [(GATEWAY, "own work")]

    def first() -> Outbox:
        running.peers.post("heartbeat")
        return flood()

    running.on(GATEWAY, "first", first)
    running.on(GATEWAY, "flood", flood)
    running.clients.post("first")
    assert running.next(3) == ["first", "own work", "heartbeat"]


def test_after_a_stalled_sync_the_peers_and_then_the_clock_are_read(running: Running) -> None:
    ended_us: list[int] = []

    def stall() -> Outbox:
        running.peers.post("heartbeat")
        threading.Event().wait(0.02)
        ended_us.append(time.monotonic_ns() // 1_000)
        return [(CONSENSUS, "saved"), (GATEWAY, "second pass")]

    running.on(LOG, "write", stall)
    running.on(GATEWAY, "second pass", lambda: [(GATEWAY, "end of the round")])
    running.loop.send(LOG, "write")
    assert running.next(5) == ["write", "second pass", "saved", "heartbeat", "end of the round"]
    assert running.actors[CONSENSUS].now_us >= ended_us[0]


def test_only_the_log_waits_for_its_slow_turn(running: Running) -> None:
    synced = threading.Event()
    running.on(
        LOG, "slow", lambda: [(PeerConnection("n2"), "sealed")] * synced.wait(WAIT_TIMEOUT_S)
    )
    running.loop.send(LOG, "slow")
    assert running.next(1) == ["slow"]
    running.loop.send(LOG, "quick")
    running.loop.send(GATEWAY, "get")
    assert running.next(1) == ["get"]
    synced.set()
    assert running.next(2) == ["sealed", "quick"]


@pytest.mark.parametrize("msg", ["quick", "slow"])
def test_a_failed_actor_has_no_other_turn(running: Running, msg: str) -> None:
    """It may have failed half-way through a turn, so its next letters could promise too much."""
    error = ValueError("diverged")

    def fail() -> Outbox:
        raise error

    running.on(LOG, msg, fail)
    running.loop.send(LOG, msg)
    assert running.next(2) == [msg, ActorFailed("log", [msg], error)]
    running.loop.send(LOG, "more")
    running.loop.send(MACHINE, Stop())  # it can still close its file
    assert running.next(1) == [Stopped("machine")]
