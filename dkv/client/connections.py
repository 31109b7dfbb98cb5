"""All connections of one client, in a ZeroMQ context of their own.

They end with `close`, in a forked child, or when the garbage collector removes the client.
"""

import errno
import os
import time
import warnings
import weakref

import zmq

from dkv.client.credentials import CredentialFiles
from dkv.client.forks import keep_for_parent
from dkv.client.gevent_compat import start_thread
from dkv.client.node_socket import CurveKeys, NodeSocket
from dkv.host.resolver import Resolver

Context = zmq.Context[zmq.Socket[bytes]]

_FILES_PER_CONTEXT = 8
_FILES_PER_CONNECTION = 4


class NodeSockets(dict[int, NodeSocket]):
    """The connections by the number of their endpoint; empty before `open` and after `close`.

    Nothing here refers back to the client, so that an unused client is collected at once."""

    def __init__(
        self,
        credentials: CurveKeys | None,
        max_reply_bytes: int,
        files: CredentialFiles | None = None,
    ) -> None:
        super().__init__()
        self._files = files
        self._credentials = credentials
        self._max_reply_bytes = max_reply_bytes
        self._resolver = Resolver(start=start_thread)
        self._finalizer: weakref.finalize[[Context, NodeSockets], object] | None = None

    def open(self, client: object, count: int) -> None:
        """Make the ZeroMQ context. `count` is the number of connections that will be made at first.
        The context is closed when `client` is collected, at the latest."""
        _check_open_files(_FILES_PER_CONTEXT + _FILES_PER_CONNECTION * count)
        self._context: Context = zmq.Context()
        self._finalizer = weakref.finalize(client, _close_leaked, self._context, self)
        self._finalizer.atexit = False

    def connect(self, endpoint_id: int, address: str) -> NodeSocket:
        """Make the connection with this number, and close an old one that had it."""
        connection = NodeSocket(
            self._context, self._resolver, address, self._credentials, self._max_reply_bytes
        )
        if endpoint_id in self:
            self[endpoint_id].close()
        self[endpoint_id] = connection
        return connection

    def send(self, endpoint: int, frame: bytes) -> bool:
        return self[endpoint].send(frame)

    def reload_credentials(self) -> bytes | None:
        """Read the certificate files again. Returns the certificate to present if they have
        changed, else None. If the key has changed too, the connections are made anew."""
        found = self._files and self._files.reload_if_changed(int(time.time()))
        if not found:
            return None
        self._credentials = found.keys
        for connection in self.values():
            connection.set_keys(found.keys)
        return found.certificate

    def close(self, linger_ms: int | None = None) -> None:
        if self._finalizer is not None and self._finalizer.detach():
            _close(self._context, self, linger_ms)

    def leave_to_parent(self) -> None:
        """Give up the connections in a forked child: they belong to the parent. They must not be
        closed, as Python would do with objects that are not referenced, so they are kept."""
        if self._finalizer is not None and self._finalizer.detach():
            keep_for_parent(self._context, self)


def describe_socket_error(error: zmq.ZMQError) -> str:
    """Return the message for an error that arose while sockets were opened."""
    return (
        f"no sockets can be opened ({error}). If too many files are open: close some, or "
        "raise the limit (ulimit -n)"
    )


def open_pipe() -> tuple[int, int]:
    """Open a pipe. Raises `ZMQError` if too many files are open, as making a socket does. So
    callers need not catch `OSError`, which includes the `TimeoutError` of an alarm."""
    try:
        return os.pipe()
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise zmq.ZMQError(error.errno) from error
        raise


def _check_open_files(count: int) -> None:
    """Raise `ZMQError` if this process cannot open `count` more files. Making a ZeroMQ context
    would then abort the process."""
    found: list[int] = []
    try:
        while len(found) < count:
            found += open_pipe()
    finally:
        for descriptor in found:
            os.close(descriptor)


def _close(context: Context, connections: NodeSockets, linger_ms: int | None) -> None:
    for connection in connections.values():
        connection.close(linger_ms)
    connections.clear()
    context.destroy(linger_ms)  # also closes the sockets of a connection that could not be made


def _close_leaked(context: Context, connections: NodeSockets) -> None:
    """Close the connections of a client that was collected without `close`.

    The finaliser's arguments keep context and sockets alive until here. If they were collected
    together, the context would wait for its sockets for ever, and the program with it."""
    _close(context, connections, linger_ms=0)
    warnings.warn("a client of dkv was not closed: use `with`, or close()", ResourceWarning, 3)
