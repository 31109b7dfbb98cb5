"""What a parent and its child tell each other, over a pair of sockets.

    parent                         child
    Start                     ──▶
                              ◀──  Ready or StartFailed
    Run                       ──▶                          for each job
                              ◀──  Announce, Succeeded     any number
                                   or JobCall
    JobReply to each JobCall  ──▶
                              ◀──  Finished
    the end of the stream     ──▶                          the child exits

Each message is a pickle after its length. A job's value stays bytes, and is never unpickled.
"""

import pickle
import socket
import struct
import threading
from typing import Any, Literal, NamedTuple
lazy import asyncio

from dkv._host.platforms import exit_at_once
from dkv.recipes._work_queue.processes.errors import JobKilled
from dkv.recipes._work_queue.processes.options import ProcessOptions
from dkv.recipes._work_queue.reason import Reason
lazy from dkv.lowlevel import ClusterAccess

_LENGTH = struct.Struct("I")

Method = Literal["ack", "retry", "fail", "release", "remaining", "held", "ask"]


class Start(NamedTuple):
    """What a child needs before it can import the application."""

    options: ProcessOptions
    module_path: list[str]
    module_directories: dict[str, str]
    cluster: "ClusterAccess"  # noqa: UP037 (without quotes, this would import `lowlevel`)


class Ready(NamedTuple):
    """The child has imported the handler."""


class StartFailed(NamedTuple):
    """The child could not import a function, or its setup has raised an error."""

    message: str


class Run(NamedTuple):
    """A job for the handler, or with `killed`, for `on_killed`. See `Job` for the other fields."""

    id: str
    queue: str
    value: bytes
    attempt: int
    interrupted: bool
    token: int
    killed: JobKilled | None


class Announce(NamedTuple):
    """The arguments of `ProcessJob.announce`."""

    name: str | None
    time_limit: float | None


class Succeeded(NamedTuple):
    """See `ProcessJob.mark_succeeded`."""


class JobCall(NamedTuple):
    """The use of a method or property of the job, which only the parent can serve."""

    serial: int
    method: Method
    argument: Any


class JobReply(NamedTuple):
    """What the call with this serial number has returned or raised."""

    serial: int
    result: object
    error: Exception | None


class Finished(NamedTuple):
    """The function has returned, or with `failure`, has raised an error that it has logged."""

    failure: Reason | None
    memory_bytes: int  # Measured only if there is a limit.


def encode(message: object) -> bytes:
    """Return a message as it is sent."""
    body = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return _LENGTH.pack(len(body)) + body


def pop_message(received: bytearray) -> object | None:
    """Remove and return the first message, if all of it has been received."""
    if len(received) < _LENGTH.size:
        return None
    end = _LENGTH.size + _LENGTH.unpack_from(received)[0]
    if len(received) < end:
        return None
    body = received[_LENGTH.size : end]
    del received[:end]
    message: object = pickle.loads(body)
    return message


class ParentChannel:
    """A child's end of the sockets, which blocks.

    Args:
        fd: The socket's descriptor.

    Attributes:
        lock: Must be held to use the channel while a handler's threads may be using it.
    """

    _READ_BYTES = 2**16

    def __init__(self, fd: int) -> None:
        self.lock = threading.RLock()
        self._socket = socket.socket(fileno=fd)
        self._socket.set_inheritable(False)
        self._socket.setblocking(True)  # The parent may have called `socket.setdefaulttimeout`.
        self._received = bytearray()
        self._serial = 0

    def send(self, message: object) -> None:
        """Send a message."""
        self._socket.sendall(encode(message))

    def receive(self) -> object:
        """Wait for a message. Raise `EOFError` if the parent sends no more."""
        while (message := pop_message(self._received)) is None:
            if not (data := self._socket.recv(self._READ_BYTES)):
                raise EOFError
            self._received += data
        return message

    def run_until_readable(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run an event loop until the parent has sent something."""
        if not self._received:
            loop.add_reader(self._socket, loop.stop)
            try:
                loop.run_forever()
            finally:
                loop.remove_reader(self._socket)

    def call(self, method: Method, argument: object) -> Any:
        """Let the parent do something with the job, and return or raise its answer."""
        self._serial += 1
        try:
            self.send(JobCall(self._serial, method, argument))
            reply: object = None
            # If a signal handler has interrupted an earlier call, its reply comes first.
            while not (isinstance(reply, JobReply) and reply.serial == self._serial):
                reply = self.receive()
        except EOFError, ConnectionError:
            # The parent is dead, and the guard is about to kill this process. Until then, the
            # handler would treat the error as its job's failure.
            exit_at_once(1)
        if reply.error is not None:
            raise reply.error
        return reply.result

    def close(self) -> None:
        """Close this process's descriptor."""
        self._socket.close()
