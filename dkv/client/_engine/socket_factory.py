"""Create the sockets of all clients in one ZeroMQ context, so that they share its I/O thread.

The context exists only while a client has sockets. It is not `zmq.Context.instance()`, which the
application may configure or terminate.

The last client terminates it, so that a program which closes its clients can fork without threads.
"""

import itertools

import zmq

from dkv._compat.process_identity import ProcessIdentity, current_process

Socket = zmq.Socket[bytes]


class _SharedContext:
    """A ZeroMQ context that its last user terminates.

    There is no lock, because signal handlers and finalizers open and close clients, and would
    deadlock on it. Instead, `join` adds a user before it reads `_is_closing`, and `leave` sets that
    flag before it reads the users. In a race, at least one of them therefore sees the other.
    """

    def __init__(self) -> None:
        self.context: zmq.Context[Socket] = zmq.Context()
        # The default of 1,023 sockets would be enough for only 113 clients of three nodes.
        self.context.set(zmq.MAX_SOCKETS, self.context.get(zmq.SOCKET_LIMIT))
        self._users: set[object] = set()
        self._is_closing = False
        self._terminations = itertools.count()

    def join(self, user: object) -> bool:
        """Add a user. Return False if it is too late, and the user needs a new context."""
        self._users.add(user)
        if self._is_closing:
            self.leave(user)
            return False
        return True

    def leave(self, user: object) -> None:
        """Remove a user that has closed its sockets. The last one waits for unsent messages."""
        self._users.discard(user)
        if self._users:
            return
        self._is_closing = True
        # Several threads can get here, but only one may terminate the context.
        if not self._users and next(self._terminations) == 0:
            self.context.destroy()


# The latest context by process. A forked child has none of the threads of its parent's context.
_contexts: dict[ProcessIdentity, _SharedContext] = {}


class SocketFactory:
    """Creates and owns the sockets of one client. It is not thread-safe.

    No socket is left to the garbage collector, even if Ctrl-C makes its connection lose it. The
    collector could close a monitor that is still enabled. The I/O thread would then block on the
    next event, and all clients in the process would hang.
    """

    def __init__(self) -> None:
        self._shared: _SharedContext | None = None
        self._sockets: list[Socket] = []

    def open(self) -> None:
        """Join the process's context, or create it.

        Threads that race may each create a context, which is harmless.
        """
        self._shared = _contexts.get(current_process())
        if self._shared is None or not self._shared.join(self):
            self._shared = _SharedContext()
            self._shared.join(self)
            _contexts[current_process()] = self._shared

    def create(self, socket_type: int) -> Socket:
        """Return a new socket, which the caller may close at any time.

        Raises:
            zmq.ZMQError: Too many files are open, or the factory is not open.
        """
        if self._shared is None:
            raise zmq.ZMQError(zmq.ETERM)
        self._sockets = [socket for socket in self._sockets if not socket.closed]
        self._sockets.append(self._shared.context.socket(socket_type))
        return self._sockets[-1]

    def close(self) -> None:
        """Close the remaining sockets, and leave the context. If interrupted, call it again."""
        # A socket is older than its monitor, so the monitor is disabled before it is closed.
        for socket in self._sockets:
            if not socket.closed:
                socket.disable_monitor()
                socket.close(linger=0)
        if self._shared is not None:
            self._shared.leave(self)
            self._shared = None
