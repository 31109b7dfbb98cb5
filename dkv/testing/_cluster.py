"""`MemoryCluster`: serves a `MemoryNode` on a thread, and lets a test control time and faults."""

import asyncio
import os
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import chain
from typing import Any, Self, TypedDict, Unpack

import zmq

from dkv._compat.gevent import SharedEvent, start_thread, unpatched
from dkv._compat.process_identity import current_process
from dkv._errors import Code, Misconfigured, Rejected
from dkv._host.clock import WallClock, memory_cluster_clocks
from dkv._host.polling import MIN_SLEEP_S
from dkv._ids import INSECURE_PRINCIPAL
from dkv._limits import MS
from dkv._packing import pack
from dkv._protocol import ops
from dkv._protocol.frames import (
    PROTOCOL_VERSION,
    Reply,
    RequestMessage,
    UnreadableFrameError,
    build_error,
    read_message,
    read_replies,
)
from dkv.client import AsyncClient, AsyncLease, Client
from dkv.client._engine.calls import as_seconds
from dkv.testing._certificates import build_grants
from dkv.testing._node import MemoryNode, ReplyFrame
from dkv_actors.core.messages.messages import FromClient

# The longest that the server thread sleeps. Methods such as `advance` can queue replies without
# waking that thread, so it must check for them regularly.
_POLL_MS = 5
# A connection id has two parts: the index of the listening socket, followed by ZeroMQ's routing id.
# This is the size of the first part.
_LISTENER_INDEX_BYTES = 4
_UNKNOWN_OUTCOME = (
    build_error(
        Code.TIMEOUT,
        "MemoryCluster.lose_responses() dropped the response to this write",
        "unknown",
        "",
    ),
)


class ClientOptions(TypedDict, total=False):
    """The keyword arguments of `MemoryCluster.client`."""

    name: str
    role: str
    read: Iterable[str | bytes]
    write: Iterable[str | bytes]
    timeout: float
    consistency: str
    pin: bool


class MemoryCluster:
    """An in-memory cluster for tests. It starts in milliseconds and writes no files.

    Use it in a `with` block, or call `close`. Its clock moves only in `advance`, so a slow test
    never makes a lease expire. A forked child can use the clients that it inherits, but only the
    parent controls the cluster.

    Attributes:
        endpoint: A loopback address at which other processes can connect, without security.
    """

    def __init__(self) -> None:
        self._node = MemoryNode(os.urandom(8).hex())
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        # The server is a real OS thread, so the lock must bypass gevent's monkey patching.
        self._server_mutex: AbstractContextManager[object] = unpatched("_thread", "allocate_lock")()
        self._owner_process = current_process()
        # Each client has its own listening socket, so that it can be disconnected individually.
        # Once a socket is in this list, only the server thread uses it.
        self._listeners: list[zmq.Socket[bytes]] = []
        # For each socket, the user id with which the node authenticates its messages.
        self._users: list[str] = []
        self._addresses: list[str] = []
        # Each client's socket index, and the indexes of the disconnected clients.
        self._clients: dict[Client | AsyncClient, int] = {}
        self._disconnected: set[int] = set()
        # The indexes of the sockets that `reset` has freed for new clients.
        self._spare_listeners: list[int] = []
        # Replies to disconnected clients, which are delivered when they reconnect.
        self._delayed_replies: list[ReplyFrame] = []
        self._responses_to_lose = 0
        # For each connection, the ids of the messages whose responses will be lost.
        self._lost_message_ids: dict[bytes, set[int]] = {}
        self._is_closed = False
        self.endpoint = self._addresses[self._listen(INSECURE_PRINCIPAL)]
        self._stopped = SharedEvent()
        start_thread(self._run)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def client(self, **options: Unpack[ClientOptions]) -> Client:
        """Create a client.

        Keyword Args:
            name: The client acts as if it had a new certificate with this name. Without a name,
                it is an admin.
            role: The role that the certificate carries: "reader", "writer", "admin", "backup", or
                "client" for none. Default: none with `read` or `write`, and otherwise "writer".
            read: Prefixes that the user may read, in addition to what it was granted before. As
                in `access.grant`, a bare name such as "db" stands for that key and "db/".
            write: Prefixes that the user may read and write.
            timeout: As for `Client`.
            consistency: As for `Client`.
            pin: Whether to use only the given endpoint, without discovering members.

        Returns:
            A client that is closed together with the cluster.

        Raises:
            Misconfigured: An option is invalid, or the cluster is closed.
        """
        return self._connect(Client, options)

    def async_client(self, **options: Unpack[ClientOptions]) -> AsyncClient:
        """Create an asyncio client.

        Args:
            **options: As for `client`.

        Returns:
            A client that you must close in its event loop.

        Raises:
            Misconfigured: An option is invalid, or the cluster is closed.
        """
        return self._connect(AsyncClient, options)

    def revoke(self, name: str) -> None:
        """Revoke the certificates of existing clients, as `dkvctl certs revoke` does.

        A client that is created later gets a new, valid certificate.

        Args:
            name: The name of the clients.

        Raises:
            Misconfigured: No client has this name.
        """
        with self._mutex:
            self._node.write(
                self._node.certificates.build_revocation(name), user=INSECURE_PRINCIPAL
            )

    def advance(self, seconds: float) -> None:
        """Move the cluster's clock forward, without waiting.

        Connected clients keep the leases and locks that they are still allowed to renew. All other
        leases that are due expire before this returns. Their holders' `lost` events are set by
        then, or for an `AsyncClient`, as soon as its event loop has run. The time also counts
        towards `stale_after` for the caches of disconnected clients.

        Timestamps and the scheduled tasks of this process follow the real time, plus all advances.
        A run that has become due starts in the background; this does not wait for it.

        Args:
            seconds: The amount of time, from 0 to 1e9.

        Raises:
            Misconfigured: `seconds` is out of range.
        """
        if not 0 <= as_seconds("seconds", seconds) <= 10**9:
            raise Misconfigured(f"`seconds` must be between 0 and 1e9, not {seconds}")
        with self._mutex:
            node = self._node
            leases_by_listener = {index: _list_leases(kv) for kv, index in self._clients.items()}
            node.cluster_time_ms += round(seconds * 1_000)
            self._advance_disconnected_clients(seconds)
            for index, leases in leases_by_listener.items():
                if leases and index not in self._disconnected:
                    node.write(
                        *[ops.LeaseRenew(lease.id) for lease in leases], user=self._users[index]
                    )
            # The state machine's clock advances only with a log entry, so append an empty write.
            node.write()
            node.expire()
            expired_leases = [
                lease
                for lease in chain(*leases_by_listener.values())
                if lease.id not in node.state.leases.by_id
            ]
        # Even if there are none, a holder may be in the middle of reporting a loss.
        self._notify_holders(expired_leases)

    def _advance_disconnected_clients(self, seconds: float) -> None:
        for client, index in self._clients.items():
            if index in self._disconnected:
                for kv in _list_async_clients(client):
                    kv._driver.skip_time(seconds)

    def _notify_holders(self, expired_leases: list[AsyncLease]) -> None:
        """Mark leases as lost, as their holders' timers would if the time had really passed."""
        for lease in expired_leases:
            lease._expire()
        for client in list(self._clients):
            if isinstance(client, Client):
                # These are the background threads whose event loops renew the client's leases.
                for background in client._backgrounds:
                    # Run a no-op in that loop and wait for it. Callbacks run in order, so those
                    # scheduled above have finished by then.
                    background.run_cleanup(partial(asyncio.sleep, 0))

    def disconnect(self, client: Client | AsyncClient) -> None:
        """Cut a client off, as if its process or network had failed. Its calls time out.

        Args:
            client: A client of this cluster.

        Raises:
            Misconfigured: The client was not created by this cluster.
        """
        with self._mutex:
            self._disconnected.add(self._find_listener_index(client))

    def reconnect(self, client: Client | AsyncClient) -> None:
        """Undo `disconnect`. Messages sent in the meantime arrive now, as on a real network.

        Args:
            client: A client of this cluster.

        Raises:
            Misconfigured: The client was not created by this cluster.
        """
        with self._mutex:
            self._disconnected.discard(self._find_listener_index(client))
            self._node.replies += self._delayed_replies
            self._delayed_replies.clear()

    def lose_responses(self, count: int) -> None:
        """Execute the next writes, but report to their clients that the outcome is unknown.

        The clients retry. A call raises `Uncertain` if its responses are lost until its timeout.

        Args:
            count: The number of write messages to affect, including retries. 0 stops the fault.

        Raises:
            Misconfigured: `count` is not a non-negative integer.
        """
        if not isinstance(count, int) or count < 0:
            raise Misconfigured(f"`count` must be a non-negative integer, not {count!r}")
        with self._mutex:
            self._responses_to_lose = count

    def compact(self, *, keep_long_history: bool = False) -> None:
        """Delete the history before the current revision.

        Args:
            keep_long_history: Compact as a node does by itself: watches and lists lose the older
                revisions, but `history`, `diff` and reverts keep them.
        """
        with self._mutex:
            self._node.compact(keep_long_history)

    def reset(self) -> None:
        """Delete all keys, leases, users and roles, and stop all faults, for the next test.

        Clients from `client` are closed, and those from `async_client` must not be used again.
        Clients of `endpoint` keep working, and their watches see the deletions. The revision, the
        history and the clock are not reset.
        """
        self.lose_responses(0)
        self._close_clients()
        with self._mutex:
            self._spare_listeners += self._clients.values()
            self._clients.clear()
        with Client(self.endpoint, insecure=True) as admin:
            for lease in list(admin.leases()):
                with suppress(Rejected):  # Its holder may have just revoked it.
                    admin.lease_revoke(lease.id)
            admin.delete_range(b"", b"")
            admin.access.reset()
            admin.access.auth(False)

    def close(self) -> None:
        """Stop the cluster, and close its synchronous clients. A forked child does neither."""
        if self._owner_process != current_process():
            return
        self._close_clients()
        self._is_closed = True
        self._stopped.wait()
        while self._addresses:
            del memory_cluster_clocks[self._addresses.pop()]
        self._context.destroy(linger=0)

    @property
    def _mutex(self) -> AbstractContextManager[object]:
        """The mutex that guards the node. A forked child has only a dead copy of both."""
        if self._owner_process != current_process():
            raise Misconfigured(
                "this MemoryCluster runs in the parent of this forked process; control it there, "
                "and use an inherited client or `Client(cluster.endpoint, insecure=True)` here"
            )
        return self._server_mutex

    def _close_clients(self) -> None:
        for client in self._clients:
            self.reconnect(client)
            if isinstance(client, Client):
                client.close()

    def _connect[AnyClient: (Client, AsyncClient)](
        self, client_type: type[AnyClient], options: ClientOptions
    ) -> AnyClient:
        if self._is_closed:
            raise Misconfigured("this MemoryCluster is closed; create a new one")
        client_options: dict[str, Any] = {**options}
        name = client_options.pop("name", None)
        role = client_options.pop("role", None)
        read = client_options.pop("read", None)
        write = client_options.pop("write", None)
        if read is not None or write is not None:
            if name is None or role not in (None, "client"):
                raise Misconfigured(
                    "`read` and `write` cannot restrict a client that has a built-in role; "
                    "pass a `name` and no `role`"
                )
            role = "client"
        with self._mutex:
            user = self._node.certificates.issue(name, role)
            grants = build_grants(name, read, write)
            index = self._listen(user)
            client = client_type(self._addresses[index], insecure=True, **client_options)
            if grants:
                self._node.write(*grants, user=INSECURE_PRINCIPAL)
            self._clients[client] = index
        return client

    def _find_listener_index(self, client: Client | AsyncClient) -> int:
        if client not in self._clients:
            raise Misconfigured(
                "the client does not belong to this MemoryCluster; create it with "
                "`cluster.client()`"
            )
        return self._clients[client]

    def _listen(self, user: str) -> int:
        """Open a socket whose clients are authenticated as `user`, and return its index."""
        self._node.authenticate(user)
        if self._spare_listeners:
            index = self._spare_listeners.pop()
            self._users[index] = user
            return index
        self._users.append(user)
        listener = self._context.socket(zmq.ROUTER)
        listener.set(zmq.SNDHWM, 0)
        listener.bind("tcp://127.0.0.1:*")
        address = listener.get_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")
        self._addresses.append(address)
        memory_cluster_clocks[address] = WallClock(
            lambda: self._node.wall_ms() / 1_000, max_sleep_s=_POLL_MS / 1_000
        )
        self._listeners.append(listener)
        return len(self._listeners) - 1

    # -- the server thread -----------------------------------------------------------------------
    def _run(self) -> None:
        try:
            self._serve()
        finally:
            self._stopped.set()

    def _serve(self) -> None:
        idle_ms = 0
        while not self._is_closed:
            listeners = [
                listener
                for index, listener in enumerate(self._listeners)
                if index not in self._disconnected
            ]
            ready = _wait_for_requests(listeners, idle_ms)
            with self._mutex:
                self._node.run(*[msg for listener in ready if (msg := self._receive(listener))])
                while self._node.replies:
                    self._send(self._node.replies.popleft())
                idle_ms = min(self._node.idle_us() // MS + 1, _POLL_MS)

    def _receive(self, listener: zmq.Socket[bytes]) -> FromClient | None:
        index = self._listeners.index(listener)
        if index in self._disconnected:
            return None
        routing_id, frame, *_ = listener.recv_multipart()
        connection = index.to_bytes(_LISTENER_INDEX_BYTES) + routing_id
        if self._responses_to_lose > 0:
            with suppress(UnreadableFrameError):
                _message_id, message = read_message(frame)
                # Only writes carry a session id.
                if isinstance(message, RequestMessage) and message.session:
                    self._responses_to_lose -= 1
                    self._lost_message_ids.setdefault(connection, set()).add(message.id)
        return FromClient(client=connection, user_id=self._users[index], frame=frame)

    def _send(self, reply: ReplyFrame) -> None:
        index = int.from_bytes(reply.connection[:_LISTENER_INDEX_BYTES])
        routing_id = reply.connection[_LISTENER_INDEX_BYTES:]
        if index in self._disconnected:
            self._delayed_replies.append(reply)
            return
        frame = reply.frame
        if lost_ids := self._lost_message_ids.get(reply.connection):
            frame = _replace_with_errors(frame, lost_ids)
        self._listeners[index].send_multipart((routing_id, frame))


def _wait_for_requests(listeners: list[zmq.Socket[bytes]], timeout_ms: int) -> list[Any]:
    """Return the listeners that have a request. This may return none before the timeout."""
    try:
        ready, _writable, _failed = zmq.select(listeners, [], [], timeout_ms / 1_000)
    except OverflowError:
        # pyzmq's poll keeps the clock in 32 bits, and a test has frozen it beyond 2038.
        unpatched("time", "sleep")(MIN_SLEEP_S)
        return [listener for listener in listeners if int(listener.get(zmq.EVENTS)) & zmq.POLLIN]
    return ready


def _replace_with_errors(frame: bytes, message_ids: set[int]) -> bytes:
    """Replace a frame's replies to these messages with errors, and remove the ids from the set."""
    originals = read_replies(frame)
    answered_ids = message_ids & {reply.id for reply in originals if not reply.is_notice}
    replacements = [
        Reply(reply.id, 0, errors=_UNKNOWN_OUTCOME, revision=0, results=())
        if reply.id in answered_ids
        else reply
        for reply in originals
    ]
    message_ids.difference_update(answered_ids)
    return pack((PROTOCOL_VERSION, *replacements))


def _list_leases(client: Client | AsyncClient) -> list[AsyncLease]:
    """Return the leases that a client is renewing."""
    return [lease for kv in _list_async_clients(client) for lease in kv._driver.leases.copy()]


def _list_async_clients(client: Client | AsyncClient) -> list[AsyncClient]:
    # A synchronous client runs its leases and recipes in an `AsyncClient` on a background thread.
    return [runner.kv for runner in client._backgrounds] if isinstance(client, Client) else [client]
