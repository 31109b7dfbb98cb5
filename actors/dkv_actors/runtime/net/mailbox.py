"""Delivers messages within a node, through one inproc DEALER/ROUTER pair per receiver.

Each batch is encoded into one frame, so sender and receiver share no objects. The sockets have no
high-water mark: nothing is dropped and no sender blocks. The queues still stay short, because the
node limits the client requests in flight, and Raft limits the entries in flight.

This module and `sockets` call pyzmq's backend directly with plain integer flags, because wrappers
such as `send_multipart` cost several times as much as the transfer itself.
"""

from collections.abc import Sequence
from threading import Lock
from typing import NamedTuple

import zmq
from zmq.backend import Socket as Backend
from zmq.backend import zmq_poll

from dkv_actors.core.messages.codec import decode_batch, encode_batch
from dkv_actors.core.messages.messages import Message

Context = zmq.Context[zmq.Socket[bytes]]

NOBLOCK = int(zmq.NOBLOCK)
POLLIN = int(zmq.POLLIN)
SNDMORE = int(zmq.SNDMORE)

receive = Backend.recv
send = Backend.send


def has_more(socket: zmq.Socket[bytes]) -> bool:
    """Return whether a message is waiting. This costs half as much as catching `zmq.Again`."""
    return bool(zmq_poll([(socket, POLLIN)], 0))


class ReadLimit(NamedTuple):
    """How much to read from a socket at once. The last message may exceed the byte limit."""

    messages: int
    bytes: int


class Mailbox:
    """The queue of messages for one receiver.

    Args:
        context: The ZeroMQ context.
        name: The receiver's name, which must be unique within the context.

    Attributes:
        socket: The receiving socket, for polling.
        pending: The number of queued batches. Unlike polling, reading it needs no system call.
    """

    def __init__(self, context: Context, name: str) -> None:
        self.pending = 0
        self.socket = context.socket(zmq.ROUTER)
        self.socket.set(zmq.RCVHWM, 0)
        self.socket.bind(f"inproc://dkv/{name}")
        self._sender = context.socket(zmq.DEALER)
        self._sender.set(zmq.SNDHWM, 0)
        self._sender.connect(f"inproc://dkv/{name}")
        self._lock = Lock()  # Guards `pending` and `_sender`.

    def send(self, batch: Sequence[Message]) -> None:
        """Queue a batch of messages. Any thread may call this."""
        frame = encode_batch(batch)
        with self._lock:
            send(self._sender, frame)
            self.pending += 1

    def receive(self) -> list[Message]:
        """Remove and return all queued messages, in order. Only one thread may call this.

        Raises:
            zmq.Again: A batch was lost. Actors rely on local delivery, so the node must exit.
        """
        with self._lock:
            batch_count = self.pending
            self.pending = 0
        messages: list[Message] = []
        for _ in range(batch_count):
            receive(self.socket, NOBLOCK)  # The sender's routing id.
            messages += decode_batch(receive(self.socket, NOBLOCK))
        return messages

    def close(self) -> None:
        """Close the sockets, discarding any queued messages."""
        self._sender.close(0)
        self.socket.close(0)
