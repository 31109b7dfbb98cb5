"""The core, its connections and a clock together, driven by `Client` or `AsyncClient`.

An engine never waits: the driver (`shared_engine.py`, `loop_client.py`) decides how to wait.

The first call opens the sockets. The client gives up its sockets and its session, and the next call
makes new ones,

- in a forked child, because the old ones belong to the parent;
- after an exception has interrupted the engine at work;
- if no sockets could be opened.

Endpoints that the application has named are kept for ever. Addresses learned from a node are
removed when no member has them any more and connecting to them fails.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from random import Random
from typing import Any

import zmq

from dkv.client.bundle import BundleText, text_or_path
from dkv.client.calls import CallSpec
from dkv.client.connections import NodeSockets, describe_socket_error
from dkv.client.credentials import CredentialFiles, Credentials, FilePath
from dkv.client.grouping import Call, DoneCallback
from dkv.client.node_socket import KEY_REFUSED, SERVER_KEY_MISMATCH, CurveKeys
from dkv.client.retries import RetryEngine
from dkv.errors import Code, Misconfigured, Rejected
from dkv.host.variables import read_variable
from dkv.ids import parse_address, split_addresses
from dkv.limits import MAX_MEMBERS, MIB, MS
from dkv.packing import pack
from dkv.security.certificate import CLIENT_ROLES

_MAX_REPLY_BYTES = 32 * MIB
_MAX_DISCOVERED_ENDPOINTS = (
    2 * MAX_MEMBERS
)  # addresses learned from nodes, of members and former members
_CLOSE_TIMEOUT_US = 500 * MS  # the time allowed for closing the session
_CLOSED = "the client is closed: make a new one"


def _now_us() -> int:
    return time.monotonic_ns() // 1_000


def closed_error() -> Rejected:
    """Return the error of a call after `close`."""
    error = Rejected(Code.LOST, _CLOSED)
    error.retry = "never"
    return error


def lease_clock() -> float:
    """Return seconds of a monotonic clock that also runs while the machine is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Engine:
    """`endpoints` are addresses as host:port: a list, or one string with commas between them. The
    other parameters are those of `Client`."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | None,
        cert: FilePath | None,
        key: FilePath | None,
        cacert: FilePath | None,
        insecure: bool,
        pin: bool,
        passphrase: str | None,
        pipeline: bool = True,
        roles: tuple[str, ...] = CLIENT_ROLES,
        bundle: FilePath | bytes | BundleText | None = None,
    ) -> None:
        if not insecure and all(
            argument is None for argument in (endpoints, cert, key, cacert, bundle)
        ):
            from dkv.client.target import find_for_client  # most programs name their cluster

            found = find_for_client()
            endpoints = found.endpoints
            insecure = found.insecure
            bundle = found.bundle or None
            cert = found.cert
            key = found.key
            cacert = found.cacert
            passphrase = passphrase or read_variable("DKVCTL_PASSPHRASE")
        if isinstance(endpoints, str):
            endpoints = split_addresses(endpoints, "endpoint")
        addresses = [str(parse_address(e, "endpoint")) for e in endpoints or () if e.strip()]
        bundle = None if bundle is None else text_or_path(bundle)
        if not addresses and bundle is None:
            raise Misconfigured("no endpoint: name at least one node as host:port")
        self._files = CredentialFiles(cert, key, cacert, insecure, passphrase, roles, bundle)
        # A node's certificate may only join, and members log a warning for any other request.
        self._may_list_members = "node" not in roles
        self._files.load(int(time.time()))
        addresses = addresses or list(self._files.endpoints)
        if not addresses:
            raise Misconfigured(f"{bundle} names no node: give endpoints too, as host:port")
        self._addresses = addresses
        self._pin = pin
        self._pipeline = pipeline
        self.is_closed = False
        self._user = b""  # see `CallGroup.frame`
        self._last_call_us = 0  # when the last call was made
        self._reset_state()

    def __copy__(self) -> "Engine":
        """Return an engine for the same nodes with its own sockets."""
        other = object.__new__(Engine)
        other.__dict__ |= self.__dict__
        other._files = copy(self._files)  # each engine must notice a renewal by itself
        other.is_closed = False
        other._reset_state()
        return other

    def use_keys(self, keys: CurveKeys) -> None:
        """Before the first call: use a key that a node admits without a certificate."""
        self._files.loaded = Credentials(keys, b"-")
        self._reset_state()

    def act_for(self, name: str, serial: int, password_id: bytes) -> None:
        """Before the first call: name this user in every message."""
        self._user = pack(name) + pack(serial) + pack(password_id)
        self._reset_state()

    def __reduce__(self) -> str:
        raise TypeError(
            "a client of dkv can be neither pickled nor copied deeply: make one in each process "
            "(a forked process may use the one that it inherits)"
        )

    # -- from the first call to the end ----------------------------------------------------------
    def _reset_state(self) -> None:
        """Start without sockets, session and calls."""
        keys, certificate = self._files.loaded
        self.connections = NodeSockets(keys, _MAX_REPLY_BYTES, self._files)
        self.sockets_changed = True  # the driver must register the sockets again
        self.retries = RetryEngine(
            self._addresses,
            self.connections,
            Random(),
            certificate=certificate,
            may_list_members=self._may_list_members,
            pipeline=self._pipeline,
            user=self._user,
        )

    def open(self) -> None:
        """Connect to the endpoints that the application has named."""
        self.connections.open(self, len(self._addresses))
        for endpoint_id, address in enumerate(self._addresses):
            self._connect(endpoint_id, address)

    def _connect(self, endpoint_id: int, address: str) -> None:
        self.connections.connect(endpoint_id, address).maintain(self.retries.now_us)
        self.sockets_changed = True

    def fail(self, reason: str) -> None:
        """End all calls with this error, and close the sockets. The next call opens new ones."""
        self.retries.fail_all(reason)
        self.connections.close(linger_ms=0)
        self._reset_state()

    def after_fork(self) -> None:
        """Begin anew in a forked child process."""
        self.connections.leave_to_parent()
        self._reset_state()

    def shut_down(self) -> None:
        """Close the client: present and later calls end with an error that says so."""
        self.is_closed = True
        self.retries.fail_all(_CLOSED, permanent=True)

    def close_session(self, done: DoneCallback) -> None:
        """Close the session. `done` is called within half a second; call `release` then."""
        self.retries.now_us = _now_us()
        if not self.connections or not self.retries.close_session(done, _CLOSE_TIMEOUT_US):
            done(None, None)

    def release(self) -> None:
        """Close the sockets."""
        self.connections.close()
        self._reset_state()

    # -- calls -----------------------------------------------------------------------------------
    def call(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> Call:
        """Make a call without beginning it. Any thread may do this at any time."""
        self._last_call_us = now_us = _now_us()
        return Call(
            request.op,
            done,
            now_us + int((request.timeout or timeout_s) * 1_000_000),
            *request[2:5],
        )

    def begin(self, call: Call) -> None:
        """Begin a call. The next `flush` sends it."""
        if self.is_closed:
            if call.done is not None:
                call.done(None, closed_error())
            return
        if not self.connections:
            # The garbage collector may have closed them before a finaliser makes this call.
            self._reset_state()
        self.retries.now_us = self._last_call_us
        self.retries.begin(call)
        if not self.connections:
            try:
                self.open()
            except zmq.ZMQError as error:
                self.fail(describe_socket_error(error))

    def cancel(self, call: Call) -> None:
        """Forget a call. If it was sent it may still be executed."""
        self.retries.now_us = _now_us()
        self.retries.cancel(call)

    # -- for the driver --------------------------------------------------------------------------
    def flush(self) -> None:
        """Send what is ready. Sending may clear the signal that a socket has replies, so the
        sockets used are read too."""
        for endpoint_id in self.retries.flush():
            self.read(endpoint_id)

    def read(self, endpoint_id: int) -> None:
        """Read all replies from the socket of this connection, if it still exists."""
        retries = self.retries
        connection = self.connections.get(endpoint_id)
        retries.now_us = _now_us()
        if connection is not None:
            for frame in connection.replies():
                retries.received(endpoint_id, frame)

    def read_monitor(self, endpoint_id: int) -> None:
        """Read the events of this connection's monitor, after the replies that came before them."""
        self.read(endpoint_id)
        connection = self.connections.get(endpoint_id)
        for up, reason in (
            connection.poll_events(self.retries.now_us) if connection is not None else ()
        ):
            if up:
                self.retries.connected(endpoint_id)
            else:
                self.retries.disconnected(endpoint_id, reason)
                if reason in (SERVER_KEY_MISMATCH, KEY_REFUSED):
                    self.retries.reload_certificate()

    def run_timers(self) -> None:
        """Do what is due by now: timers of calls, and reconnecting."""
        now_us = self.retries.now_us = _now_us()
        self.retries.run_timers()
        for endpoint_id, connection in self.connections.items():
            if connection.reconnect_at_us is not None and connection.reconnect_at_us <= now_us:
                self.sockets_changed |= connection.maintain(now_us)
                self.read_monitor(endpoint_id)
        self.discover()

    def discover(self) -> None:
        """Connect to new members that a node has told of, and drop former members that fail."""
        found = self.retries.discovered_addresses
        self.retries.discovered_addresses = []
        if not found or self._pin:
            return
        members = dict.fromkeys(_valid_addresses(found))
        stale_ids = [
            endpoint_id
            for endpoint_id, connection in self.connections.items()
            if endpoint_id >= len(self._addresses)
            and connection.address not in members
            and connection.has_failed
        ]
        for endpoint_id in stale_ids:
            self.connections.pop(endpoint_id).close()
            self.retries.remove_endpoint(endpoint_id)
            self.sockets_changed = True
        known_addresses = {connection.address for connection in self.connections.values()}
        new_addresses = [address for address in members if address not in known_addresses]
        for address in new_addresses[
            : len(self._addresses) + _MAX_DISCOVERED_ENDPOINTS - len(self.connections)
        ]:
            endpoint_id = self.retries.add_endpoint(address)
            try:
                self._connect(endpoint_id, address)
            except zmq.ZMQError:
                self.retries.remove_endpoint(
                    endpoint_id
                )  # the next list of members will bring it back

    def wake_us(self) -> int | None:
        """Return when `run_timers` must be called at the latest, or None if nothing is under way."""
        wake_us = self.retries.wake_us
        for connection in self.connections.values():
            if connection.reconnect_at_us is not None and (
                wake_us is None or connection.reconnect_at_us < wake_us
            ):
                wake_us = connection.reconnect_at_us
        return wake_us

    def time_until(self, wake_us: int) -> int:
        """Return the time until `wake_us`, in microseconds."""
        return max(wake_us - _now_us(), 0)


def _valid_addresses(addresses: Iterable[str]) -> Iterator[str]:
    """Yield the valid addresses. A cluster may have invalid ones, which an earlier version
    accepted. The client then uses other nodes than that member."""
    for text in addresses:
        with suppress(Misconfigured):
            yield str(parse_address(text))
