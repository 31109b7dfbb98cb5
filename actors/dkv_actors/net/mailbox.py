"""Passes letters inside a node: a DEALER and a ROUTER over inproc for each receiver.

Letters hold only immutable values, so they pass by reference. They wait in a list, and the sockets
carry one empty token for each batch. No letter is dropped and no sender blocks; the gateway's
limits and consensus' windows keep the batches short.

This module and `sockets` call pyzmq's backend directly, because the convenience methods cost more
than the work itself: `send_multipart` takes several times as long for two frames as the backend's
`send` with plain int flags.
"""

from threading import Lock
from typing import Any, NamedTuple

import zmq
from zmq.backend import Socket as Backend
from zmq.backend import zmq_poll

NOBLOCK = int(zmq.NOBLOCK)
SNDMORE = int(zmq.SNDMORE)

receive = Backend.recv
send = Backend.send
POLLIN = int(zmq.POLLIN)


def has_more(socket: Any) -> bool:
    """Whether a message is waiting. (To receive and catch `zmq.Again` costs twice as much.)"""
    return bool(zmq_poll([(socket, POLLIN)], 0))


Context = zmq.Context[zmq.Socket[bytes]]


class Budget(NamedTuple):
    """How much is read from a source per turn: at most so many messages, and no further one after
    so many bytes."""

    messages: int
    bytes: int


class Mailbox:
    """The letters that wait for one receiver. `socket` is readable while `letters` has any."""

    def __init__(self, context: Context, name: str) -> None:
        self.letters: list[Any] = []
        self.socket = context.socket(zmq.ROUTER)
        self._sender = context.socket(zmq.DEALER)
        self.socket.bind(f"inproc://dkv/{name}")
        self._sender.connect(f"inproc://dkv/{name}")
        self._lock = Lock()

    def post(self, *letters: Any) -> None:
        """Add one or more letters. Any thread may call this."""
        with self._lock:
            if not self.letters:
                send(self._sender, b"")
            self.letters += letters

    def take(self) -> list[Any]:
        """Remove and return all letters, in order. Waits if there is none."""
        receive(self.socket)  # the sender's routing id
        receive(self.socket)
        with self._lock:
            batch = self.letters
            self.letters = []
        return batch

    def close(self) -> None:
        self._sender.close(0)
        self.socket.close(0)
