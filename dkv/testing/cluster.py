"""`MemoryCluster`: serves a `MemoryNode` on a thread, and lets a test control time and faults."""

import asyncio
import os
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Self, TypedDict, TypeVar, Unpack

import zmq

from dkv.client import AsyncClient, AsyncLease, Client
from dkv.client.calls import as_seconds
from dkv.client.deprecation import DeprecatedAlias, deprecated_keyword
from dkv.client.gevent_compat import SharedEvent, start_thread, unpatched
from dkv.errors import Code, Misconfigured
from dkv.ids import INSECURE_PRINCIPAL
from dkv.limits import MS
from dkv.messages.messages import FromClient
from dkv.packing import pack
from dkv.protocol.frames import (
    PROTOCOL_VERSION,
    RequestMessage,
    UnreadableFrameError,
    build_error,
    read_message,
    read_replies,
)
from dkv.testing.certificates import build_grants
from dkv.testing.node import MemoryNode

AnyClient = TypeVar("AnyClient", Client, AsyncClient)
_IDENTITY = ("name", "role", "read", "write")
_POLL_MS = 5  # replies that a method of the cluster has caused are sent after this time
_LOST = (build_error(Code.TIMEOUT, "the test has dropped the answer", "unknown", ""),)


class ClientOptions(TypedDict, total=False):
    """Who a client is (see `MemoryCluster.client`), and the options of `Client` that matter."""

    name: str
    role: str
    read: Iterable[str | bytes]
    write: Iterable[str | bytes]
    timeout: float
    consistency: str
    pin: bool
    pipeline: bool


class MemoryCluster:
    """A cluster for tests. It starts in milliseconds and writes no file. Use it in a `with` block,
    or call `close`.

    Its time stands still except in `advance`, so no lease expires because a test is slow. It
    listens on the loopback interface without security; `endpoint` is its address, for other
    processes."""

    def __init__(self) -> None:
        self._node = MemoryNode(os.urandom(8).hex())
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._mutex = unpatched("_thread", "allocate_lock")()
        # Each client has its own port, so that it can be disconnected. Only the thread uses them.
        self._ports: list[zmq.Socket[bytes]] = []
        self._users: list[str] = []  # by port: the `user` of its letters
        self._clients: dict[Client | AsyncClient, int] = {}
        self._disconnected: set[int] = set()
        self._held_back: list[tuple[bytes, bytes]] = []  # replies for disconnected clients
        self._to_lose = 0
        self._losing: set[tuple[bytes, int]] = set()  # connection and id of such messages
        self._is_closed = False
        self.endpoint = self._listen(INSECURE_PRINCIPAL)
        self._ended = SharedEvent()
        start_thread(self._run)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    @deprecated_keyword("read_level", "consistency")
    def client(self, **options: Unpack[ClientOptions]) -> Client:
        """Return a new `Client` with these options. It is closed with the cluster.

        Without `name` it is an admin. With one, it acts as if it had a new certificate with that
        name and `role`: "reader", "writer" (the default) or "admin". `read` and `write` are
        prefixes that are granted to the name first; if they are given and have none, the name
        loses all grants. Raises `Misconfigured`."""
        return self._connect(Client, options)

    @deprecated_keyword("read_level", "consistency")
    def async_client(self, **options: Unpack[ClientOptions]) -> AsyncClient:
        """Return a new `AsyncClient` with these options. Close it in its event loop."""
        return self._connect(AsyncClient, options)

    def revoke(self, name: str) -> None:
        """Revoke the certificates of the clients that have this name, as `dkvctl certs revoke`
        does. A client that is made later has a new certificate. Raises `Misconfigured` if no client
        has the name."""
        with self._mutex:
            self._node.write(self._node.certificates.revocation(name), user=INSECURE_PRINCIPAL)

    def advance(self, seconds: float) -> None:
        """Let time pass at once. Connected clients keep their leases and locks, if they may still
        renew them; all other leases that are due expire before this returns. `lost` is set by then;
        of an `AsyncClient`, when its loop has run."""
        if not 0 <= as_seconds("seconds", seconds) <= 10**9:
            raise Misconfigured(f"time can advance by 0 to 1e9 seconds, not by {seconds}")
        with self._mutex:
            node = self._node
            held = {port: _leases_of(kv) for kv, port in self._clients.items()}
            node.tick += round(seconds * 1_000)
            for port, leases in held.items():
                if leases and port not in self._disconnected:
                    node.write(*[("renew", lease.id) for lease in leases], user=self._users[port])
            node.write()  # the state learns of the time only from an entry
            node.expire()
            ended = [
                each for each in chain(*held.values()) if each.id not in node.state.leases.by_id
            ]
        for lease in ended:  # the holder's own clock would tell it by now
            lease._renewed_at = float("-inf")
            for task in lease._tasks[:1]:
                task.get_loop().call_soon_threadsafe(lease._mark_lost, "it has expired")
        for client in [*self._clients]:
            for background in client._backgrounds if ended and isinstance(client, Client) else ():
                background.run_cleanup(partial(asyncio.sleep, 0))  # returns after the calls above

    def disconnect(self, client: Client | AsyncClient) -> None:
        """Cut a client off, as if its process or network had died. Its calls time out."""
        with self._mutex:
            self._disconnected.add(self._port_of(client))

    def reconnect(self, client: Client | AsyncClient) -> None:
        """Undo `disconnect`. What was sent meanwhile arrives now, as it may in a real network."""
        with self._mutex:
            self._disconnected.discard(self._port_of(client))
            self._node.replies += self._held_back
            self._held_back.clear()

    def lose_responses(self, count: int) -> None:
        """Execute the next `count` messages with writes, but tell their clients that the outcome is
        unknown. Clients retry; if that lasts until a call's timeout, it raises `Uncertain`."""
        if not isinstance(count, int) or count < 0:
            raise Misconfigured(f"the number of answers to lose is 0 or more, not {count!r}")
        with self._mutex:
            self._to_lose = count

    lose_answers = DeprecatedAlias("lose_responses")

    def compact(self) -> None:
        """Delete all history before the present revision."""
        with self._mutex:
            self._node.write(("compact",))
            while self._node.state.purged_id < self._node.state.compacted_id:
                self._node.run()

    def close(self) -> None:
        """Close the cluster and the clients that `client` has made."""
        for client in self._clients:
            self.reconnect(client)
            if isinstance(client, Client):
                client.close()
        self._is_closed = True
        self._ended.wait()
        self._context.destroy(linger=0)

    def _connect(self, kind: type[AnyClient], options: ClientOptions) -> AnyClient:
        if self._is_closed:
            raise Misconfigured("this MemoryCluster is closed: make a new one")
        rest: dict[str, Any] = {**options}
        name, role, read, write = (rest.pop(each, None) for each in _IDENTITY)
        with self._mutex:
            user = self._node.certificates.issue(name, role)
            grants = build_grants(self._node.certificates.owners[user], read, write)
            client = kind(self._listen(user), insecure=True, **rest)
            if grants:
                self._node.write(*grants, user=INSECURE_PRINCIPAL)
            self._clients[client] = len(self._ports) - 1
        return client

    def _port_of(self, client: Client | AsyncClient) -> int:
        if client not in self._clients:
            raise Misconfigured("this cluster has not made that client: use `cluster.client()`")
        return self._clients[client]

    def _listen(self, user: str) -> str:
        self._node.present(user)
        self._users.append(user)
        port = self._context.socket(zmq.ROUTER)
        port.set(zmq.SNDHWM, 0)
        port.bind("tcp://127.0.0.1:*")
        address = port.get_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")
        self._ports.append(port)
        return address

    # -- the thread ------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            self._serve()
        finally:
            self._ended.set()

    def _serve(self) -> None:
        idle_ms = 0
        while not self._is_closed:
            ports = [port for at, port in enumerate(self._ports) if at not in self._disconnected]
            ready, _writable, _failed = zmq.select(ports, [], [], idle_ms / 1_000)
            with self._mutex:
                self._node.run(*[msg for port in ready if (msg := self._receive(port))])
                while self._node.replies:
                    self._send(*self._node.replies.popleft())
                idle_ms = min(self._node.idle_us() // MS + 1, _POLL_MS)

    def _receive(self, port: "zmq.Socket[bytes]") -> FromClient | None:
        number = self._ports.index(port)
        if number in self._disconnected:
            return None
        sender, frame, *_more = port.recv_multipart()
        connection = number.to_bytes(4) + sender
        with suppress(UnreadableFrameError):
            message = read_message(frame)[1] if self._to_lose > 0 else None
            if isinstance(message, RequestMessage) and message.session:
                self._to_lose -= 1
                self._losing.add((connection, message.id))
        return FromClient(connection, self._users[number], frame)

    def _send(self, connection: bytes, frame: bytes) -> None:
        number = int.from_bytes(connection[:4])
        receiver = connection[4:]
        if number in self._disconnected:
            self._held_back.append((connection, frame))
            return
        if self._losing:
            found = [*read_replies(frame)]
            lost = {reply.id for reply in found if (connection, reply.id) in self._losing}
            self._losing -= {(connection, each) for each in lost}
            frame = pack(
                (PROTOCOL_VERSION, *[(r.id, 0, _LOST, 0, ()) if r.id in lost else r for r in found])
            )
        self._ports[number].send_multipart((receiver, frame))


def _leases_of(client: Client | AsyncClient) -> list[AsyncLease]:
    holders = [each.kv for each in client._backgrounds] if isinstance(client, Client) else [client]
    return [lease for kv in holders for lease in kv._leases.copy()]
