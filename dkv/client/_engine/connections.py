"""All connections of one client.

The connections are closed explicitly, or when the client is garbage collected. A forked child
abandons them without closing them.
"""

import errno
import os
import warnings
import weakref
from collections.abc import Callable

import zmq
from zmq.utils import z85

from dkv._compat.forks import keep_for_parent
from dkv._compat.gevent import start_thread
from dkv._compat.process_identity import current_process
from dkv._host.clock import now_s
from dkv._host.resolver import Resolver
from dkv._security.certificate import Certificate
from dkv._security.errors import CertificateError
from dkv.client._config.credentials import CredentialFiles, CurveKeys
from dkv.client._engine.node_socket import NodeSocket
from dkv.client._engine.socket_factory import SocketFactory

_DESCRIPTORS_PER_CONTEXT = 8
_DESCRIPTORS_PER_CONNECTION = 4


class NodeSockets(dict[int, NodeSocket]):
    """A client's connections by endpoint id. It is empty before `open` and after `close`.

    It holds no reference to the client, so an unused client is freed immediately.

    Args:
        credentials: The CurveZMQ keys, or None for an insecure cluster.
        max_reply_bytes: The size limit for incoming frames.
        files: The files from which renewed credentials can be loaded.

    Attributes:
        presented: The server certificates that were verified since the owner last cleared this set.
    """

    def __init__(
        self,
        credentials: CurveKeys | None,
        max_reply_bytes: int,
        files: CredentialFiles | None = None,
    ) -> None:
        super().__init__()
        self.presented: set[Certificate] = set()
        self._files = files
        self._credentials = credentials
        self._max_reply_bytes = max_reply_bytes
        self._resolver = Resolver(start=start_thread)
        self._factory = SocketFactory()
        self._owner_process = current_process()
        self._finalizer: weakref.finalize[[], object] | None = None

    def open(self, client: object, count: int) -> None:
        """Prepare to create connections.

        Args:
            client: The connections are closed when this object is garbage collected, at the latest.
            count: The number of connections that will be created initially.

        Raises:
            zmq.ZMQError: The process cannot open enough files for that many connections.
        """
        _check_open_files(_DESCRIPTORS_PER_CONTEXT + _DESCRIPTORS_PER_CONNECTION * count)
        self._finalizer = weakref.finalize(client, self._close_leaked)
        self._finalizer.atexit = False
        self._factory.open()

    def connect(self, endpoint_id: int, address: str) -> NodeSocket:
        """Create and return an endpoint's connection, closing any previous connection."""
        connection = NodeSocket(
            self._factory.create, self._resolver, address, self._credentials, self._max_reply_bytes
        )
        if endpoint_id in self:
            self[endpoint_id].close()
        self[endpoint_id] = connection
        return connection

    def send(self, endpoint: int, frame: bytes) -> bool:
        """Send a message. Return False if the connection cannot accept it now."""
        return self[endpoint].send(frame)

    def verify_server(self, endpoint: int, text: bytes) -> None:
        """Raise `CertificateError` unless this is a valid certificate for the connection."""
        if self._files is None or self._files.trust is None:
            return
        connection = self[endpoint]
        key = z85.decode(connection.server_key)
        try:
            self.presented.add(self._files.trust.verify_server(text, key, int(now_s())))
        except CertificateError as error:
            message = f"node {connection.address}: {error}"
            raise CertificateError(message, error.code) from error

    def reload_credentials(self) -> bytes | None:
        """Reload the credential files, and reconnect where a key in use was replaced.

        Returns:
            The new certificate, or None if the files are unchanged or invalid.
        """
        credentials = self._files and self._files.reload_if_changed(int(now_s()))
        if not credentials or credentials.keys is None:
            return None
        self._credentials = credentials.keys
        for connection in self.values():
            connection.set_keys(credentials.keys)
        return credentials.certificate

    def close(self, linger_ms: int | None = None) -> None:
        """Close the connections, allowing `linger_ms` for unsent messages."""
        if self._finalizer is not None and self._finalizer.alive:
            self._close(linger_ms)
            # This comes last, so that the next call or the finalizer completes an interrupted one.
            self._finalizer.detach()

    def _close(self, linger_ms: int | None) -> None:
        for connection in self.values():
            connection.close(linger_ms)
        self.clear()
        self._factory.close()

    def _close_leaked(self) -> None:
        """Close the connections of a client that was garbage collected without being closed.

        The finalizer keeps the context and the sockets alive until now. If they were collected
        together, the context would wait for its sockets forever and hang the program.
        """
        if self._owner_process != current_process():
            keep_for_parent(self)  # C code has forked, and the client is gone before its reset.
            return
        self._close(linger_ms=0)
        warnings.warn("unclosed dkv client; use a `with` block or call close()", ResourceWarning, 3)

    def leave_to_parent(self) -> None:
        """Abandon the connections in a forked child, without closing the parent's sockets."""
        if self._finalizer is not None and self._finalizer.detach():
            # Keep the objects alive, because their finalizers would disturb the parent.
            keep_for_parent(self)


def describe_socket_error(error: zmq.ZMQError) -> str:
    """Return the error message for a failure to open sockets."""
    return (
        f"cannot open a socket ({error}); if the process has too many open files, raise the limit "
        "with `ulimit -n`"
    )


def open_pipe[T](create: Callable[[], T]) -> T:
    """Return the pipe that `create` opens.

    Raises:
        zmq.ZMQError: Too many files are open. The error is converted so that callers need not catch
            `OSError`. An application's SIGALRM handler may raise `TimeoutError` at any point. That
            is a subclass of `OSError`, so callers would swallow it by accident.
    """
    try:
        return create()
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise zmq.ZMQError(error.errno) from error
        raise


def _check_open_files(count: int) -> None:
    """Raise `ZMQError` unless the process can open `count` more files.

    libzmq aborts the process if it runs out of descriptors while creating a context.
    """
    descriptors: list[int] = []
    try:
        while len(descriptors) < count:
            descriptors += open_pipe(os.pipe)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
