"""Passes letters between the actors of a node: ROUTER and DEALER sockets over inproc.

Inside a node no letter is dropped and no sender blocks, so the high-water marks are 0 (no limit).
The gateway's limits and consensus' windows keep the queues short.

This module and `sockets` call pyzmq's backend directly, because the convenience methods cost more
than the work itself: `send_multipart` takes several times as long for two frames as the backend's
`send` with plain int flags.
"""

from typing import Any, NamedTuple

import zmq
from zmq.backend import Socket as Backend

from dkv.address import Local
from dkv.codec import decode, encode

NOBLOCK = int(zmq.NOBLOCK)
SNDMORE = int(zmq.SNDMORE)

receive = Backend.recv
send = Backend.send
_option = Backend.get
_EVENTS, _POLLIN = int(zmq.EVENTS), int(zmq.POLLIN)


def has_more(socket: Any) -> bool:
    """Whether a message is waiting. (To receive and catch `zmq.Again` costs twice as much.)"""
    return bool(int(_option(socket, _EVENTS)) & _POLLIN)


Context = zmq.Context[zmq.Socket[bytes]]


def address_of(which: Local, *, quiet: bool = False) -> str:
    return f"inproc://dkv/{which.value}{'/quiet' if quiet else ''}"


class Budget(NamedTuple):
    """How much is read from a source per turn: at most so many messages, and no further one after
    so many bytes."""

    messages: int
    bytes: int

    def is_spent(self, messages: int, size: int) -> bool:
        """Whether nothing more may be read after so many messages of `size` bytes together."""
        return messages >= self.messages or size > self.bytes


class Mailbox:
    """The queue of an actor for letters from the same node. A quiet mailbox is not polled, so its
    letters do not wake the actor; they are read at the next turn."""

    def __init__(self, context: Context, which: Local, *, quiet: bool = False) -> None:
        self.socket = context.socket(zmq.ROUTER)
        self.socket.set(zmq.RCVHWM, 0)
        self.socket.set(zmq.LINGER, 0)
        self.socket.bind(address_of(which, quiet=quiet))
        self.taken = 0  # letters read so far

    @property
    def is_empty(self) -> bool:
        return not has_more(self.socket)

    def drain(self, budget: Budget) -> tuple[list[Any], bool]:
        """Read the waiting letters, within `budget`. Also returns whether more may be waiting."""
        letters: list[Any] = []
        socket, size = self.socket, 0
        more = False
        try:
            for _ in range(budget.messages):
                receive(socket, NOBLOCK)
                frame = receive(socket, NOBLOCK)
                letters += decode(frame)
                size += len(frame)
                more = has_more(socket)
                if not more or size > budget.bytes:
                    break
        except zmq.Again:
            more = False
        self.taken += len(letters)
        return letters, more

    def close(self) -> None:
        self.socket.close()


class Sender:
    """Sends letters to one actor. Each event loop has one `Sender` per destination."""

    def __init__(self, context: Context, which: Local, *, quiet: bool = False) -> None:
        self.socket = context.socket(zmq.DEALER)
        self.socket.set(zmq.SNDHWM, 0)
        self.socket.set(zmq.LINGER, 0)
        self.socket.connect(address_of(which, quiet=quiet))
        self.posted = 0  # letters sent so far; minus `Mailbox.taken`, those that wait

    def post(self, letters: list[Any]) -> None:
        self.posted += len(letters)
        send(self.socket, encode(letters))

    def close(self) -> None:
        self.socket.close()
