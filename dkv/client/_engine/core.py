"""Connect the client's retry logic to real sockets and a real clock.

The `Engine` is the core of a client, and never blocks. A driver waits for its sockets and timers:
`shared_engine.py` for `Client`, and `_loop_driver.py` for `AsyncClient`.

The first call opens the sockets. Writes also open a session. The engine discards both, so that the
next call starts from scratch:

- in a forked child, because they belong to the parent;
- after an exception has interrupted the engine and left its state unknown;
- if sockets could not be opened.

Endpoints that the application has configured are never removed. A discovered endpoint is removed
when its address is no longer in the member list and connecting to it fails.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from random import Random
from typing import Any

import zmq

from dkv._errors import Code, Misconfigured, Rejected
from dkv._host.clock import WallClock, memory_cluster_clocks, monotonic_us, now_s
from dkv._ids import parse_address, split_addresses
from dkv._input.variables import read_variable
from dkv._limits import MAX_MEMBERS, MAX_VALUE_BYTES, MS, NEVER_US, SECOND
from dkv._packing import pack
from dkv._security.certificate import CLIENT_ROLES
from dkv.client._config.bundle import BundleText, text_or_path
from dkv.client._config.credentials import CredentialFiles, Credentials, CurveKeys, FilePath
from dkv.client._config.target import find_for_client
from dkv.client._connection_state import ConnectionMonitor
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.certificate_expiry import warn_about_expiry
from dkv.client._engine.connections import NodeSockets, describe_socket_error
from dkv.client._engine.grouping import Call, DoneCallback
from dkv.client._engine.node_socket import HANDSHAKE_CUT_OFF, KEY_REFUSED, KEY_RENEWED
from dkv.client._engine.retries import RetryEngine

_MAX_REPLY_BYTES = 4 * MAX_VALUE_BYTES  # One watch event can hold two values.
# This allows for the addresses of both current and former members.
_MAX_DISCOVERED_ENDPOINTS = 2 * MAX_MEMBERS
# How long closing the session may take.
_CLOSE_TIMEOUT_US = 500 * MS
# How often the credential files are checked for changes.
_RELOAD_INTERVAL_US = 5 * SECOND
_CLOSED = "the client is closed; create a new one"


def closed_error() -> Rejected:
    """Return the exception for a call on a closed client."""
    error = Rejected(Code.CONNECTION_LOST, _CLOSED)
    error.retry = "never"
    return error


class Engine:
    """A client's connections, credentials and pending calls.

    The arguments are those of `Client`, except for `roles`: the roles that the certificate may
    have.

    Attributes:
        connections: The sockets. Empty until the first call.
        retries: The retry logic, which holds the pending calls.
        monitor: The connection state and the log, which copies of the engine share.
        default_endpoints: The endpoints from the environment or a saved context, if the client
            was created without any.
        sockets_changed: Whether the driver must register the sockets for polling again.
        is_closed: Whether new calls are rejected.

    Raises:
        Misconfigured: The endpoints or credentials are missing or invalid.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None,
        cert: FilePath | None,
        key: FilePath | None,
        cacert: FilePath | None,
        insecure: bool,
        pin: bool,
        passphrase: str | None,
        roles: tuple[str, ...] = CLIENT_ROLES,
        bundle: FilePath | bytes | BundleText | None = None,
    ) -> None:
        self.default_endpoints: tuple[str, ...] = ()
        if not insecure and all(
            argument is None for argument in (endpoints, cert, key, cacert, bundle)
        ):
            # Use the cluster and credentials that the environment selects.
            target = find_for_client()
            self.default_endpoints = target.endpoints
            endpoints = target.endpoints
            insecure = target.insecure
            bundle = target.bundle or None
            cert = target.cert
            key = target.key
            cacert = target.cacert
            passphrase = passphrase or read_variable("DKVCTL_PASSPHRASE")
        if isinstance(endpoints, str):
            endpoints = split_addresses(endpoints, "endpoint")
        addresses = [
            str(parse_address(text, "endpoint")) for text in endpoints or () if text.strip()
        ]
        bundle = None if bundle is None else text_or_path(bundle)
        if not addresses and bundle is None:
            raise Misconfigured(
                "no endpoints specified; pass the address of at least one node as host:port"
            )
        self._files = CredentialFiles(cert, key, cacert, insecure, passphrase, roles, bundle)
        # A certificate with the role "node" only permits the request to join the cluster. Members
        # log a warning for any other request.
        self._may_list_members = "node" not in roles
        self._files.load(int(now_s()))
        if not addresses and self._files.bundle:
            self._files.bundle.check_layout()
            addresses = list(self._files.bundle.endpoints)
        if not addresses:
            raise Misconfigured(
                f"{bundle} contains no endpoints; pass the address of at least one node as "
                "host:port"
            )
        self._addresses = addresses
        self._pin = pin  # Whether to use only the configured endpoints.
        self.is_closed = False
        self._user = b""  # Set by `act_for`.
        self._insists_on_witnesses = False
        self._last_call_us = 0
        self.monitor = ConnectionMonitor(monotonic_us)
        self._reset_state()

    def __copy__(self) -> Engine:
        """Return an engine for the same nodes with its own sockets."""
        other = object.__new__(Engine)
        other.__dict__ |= self.__dict__
        # Each engine must detect a renewed certificate independently.
        other._files = copy(self._files)
        other.is_closed = False
        other._reset_state()
        return other

    def use_keys(self, keys: CurveKeys) -> None:
        """Use keys that the node accepts without a certificate. Call this before any request."""
        # The placeholder certificate makes the client go through the usual authentication step.
        self._files.loaded = Credentials(keys, b"-")
        self._reset_state()

    def act_for(self, name: str, serial: int, password_id: bytes) -> None:
        """Send every message on behalf of a user. Call this before any request.

        Args:
            name: The user name.
            serial: When the user's password or certificate was created, in Unix milliseconds.
            password_id: If set, the node rejects calls once the user's password has changed.
        """
        self._user = pack(name) + pack(serial) + pack(password_id)
        self.monitor = ConnectionMonitor(monotonic_us)
        self._reset_state()

    def insist_on_witnesses(self) -> None:
        """Have reads witnessed even where that gains nothing. Call this before any request."""
        self._insists_on_witnesses = True
        self._reset_state()

    def __reduce__(self) -> str:
        raise TypeError(
            "a dkv client cannot be pickled or deep-copied; create one in each process (a forked "
            "child can use the client that it inherits)"
        )

    # -- lifecycle -------------------------------------------------------------------------------
    def _reset_state(self) -> None:
        """Start over with no sockets, no session and no calls."""
        keys, certificate = self._files.loaded
        self.connections = NodeSockets(keys, _MAX_REPLY_BYTES, self._files)
        self.sockets_changed = True
        self._reload_at_us = NEVER_US
        self.retries = RetryEngine(
            self._addresses,
            self.connections,
            Random(),
            certificate=certificate,
            may_list_members=self._may_list_members,
            may_ask_witnesses=not self._pin,
            user=self._user,
            monitor=self.monitor,
        )
        if self._insists_on_witnesses:
            self.retries.witnesses.insist()

    def open(self) -> None:
        """Connect to the configured endpoints."""
        self._check_credentials()
        self.connections.open(self, len(self._addresses))
        for endpoint_id, address in enumerate(self._addresses):
            self._connect(endpoint_id, address)

    def _check_credentials(self) -> None:
        """Load changed files without waiting for a rejection, so that an old CA can retire."""
        self.retries.reload_certificate()
        if self._files.certificate is not None:
            self._reload_at_us = self.retries.now_us + _RELOAD_INTERVAL_US
            warn_about_expiry(self._files.certificate, self.monitor, int(now_s()))

    def _connect(self, endpoint_id: int, address: str) -> None:
        self.connections.connect(endpoint_id, address).maintain(self.retries.now_us)
        self.sockets_changed = True

    @property
    def wall_clock(self) -> WallClock:
        """The system's clock, unless the cluster is a `MemoryCluster` of this process."""
        return memory_cluster_clocks.get(self._addresses[0]) or WallClock(now_s)

    def fail(self, reason: str) -> None:
        """Fail all pending calls and close the sockets. The next call reconnects."""
        self.retries.fail_all(reason)
        self.connections.close(linger_ms=0)
        self._reset_state()

    def after_fork(self) -> None:
        """Discard the parent's sockets, session and calls in a forked child."""
        self.connections.leave_to_parent()
        self.monitor.reset()
        self._reset_state()

    def shut_down(self) -> None:
        """Fail all pending calls, and reject all future calls."""
        self.is_closed = True
        self.retries.fail_all(_CLOSED, permanent=True)

    def close_session(self, done: DoneCallback) -> None:
        """Start closing the session. `done` is called within half a second; then call `release`."""
        self.retries.now_us = monotonic_us()
        if not self.connections or not self.retries.close_session(done, _CLOSE_TIMEOUT_US):
            done(None, None)

    def release(self) -> None:
        """Close the sockets."""
        self.connections.close()
        self._reset_state()

    # -- calls -----------------------------------------------------------------------------------
    def call(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> Call:
        """Create a call to pass to `begin`. Unlike the other methods, this one is thread-safe."""
        now_us = monotonic_us()
        self._last_call_us = now_us
        timeout_us = int((request.timeout or timeout_s) * 1_000_000)
        return Call(
            request.op,
            done,
            now_us + timeout_us,
            request.endpoint,
            request.kind,
            request.wait_us,
            timeout_us,
        )

    def begin(self, call: Call) -> None:
        """Queue a call for the next `flush`, and open the sockets if necessary."""
        if self.is_closed:
            if call.done is not None:
                call.done(None, closed_error())
            return
        if not self.connections:
            # If this call comes from a finalizer, garbage collection may already have closed the
            # connections.
            self._reset_state()
        self.retries.now_us = self._last_call_us
        self.retries.begin(call)
        if not self.connections:
            try:
                self.open()
            except zmq.ZMQError as error:
                self.fail(describe_socket_error(error))

    def cancel(self, call: Call) -> None:
        """Cancel a call. If it was already sent, it may still be executed."""
        self.retries.now_us = monotonic_us()
        self.retries.cancel(call)

    # -- for the driver --------------------------------------------------------------------------
    def flush(self) -> None:
        """Send the calls that are ready."""
        if self._reload_at_us <= self.retries.now_us:
            self._check_credentials()
        # A server certificate may be renewed at any time after it was presented, so warn only now.
        while self.connections.presented:
            warn_about_expiry(self.connections.presented.pop(), self.monitor, int(now_s()))
        for endpoint_id in self.retries.flush():
            # Sending may clear the socket's edge-triggered read signal, so check for replies.
            self.read(endpoint_id)

    def read(self, endpoint_id: int) -> None:
        """Read all replies from the socket of this connection, if it still exists."""
        retries = self.retries
        connection = self.connections.get(endpoint_id)
        retries.now_us = monotonic_us()
        if connection is not None:
            for frame in connection.replies():
                retries.received(endpoint_id, frame)

    def read_monitor(self, endpoint_id: int) -> None:
        """Handle an endpoint's connection events, after the replies that preceded them."""
        self.read(endpoint_id)
        connection = self.connections.get(endpoint_id)
        if connection is None:
            return
        for event in connection.poll_events(self.retries.now_us):
            is_deliberate = event.reason == KEY_RENEWED
            if not is_deliberate:
                self.monitor.record_connection(id(self), connection.address, event.reason)
            if event.is_connected:
                self.retries.connected(endpoint_id)
            else:
                self.retries.disconnected(endpoint_id, event.reason, is_deliberate=is_deliberate)
                if event.reason in (HANDSHAKE_CUT_OFF, KEY_REFUSED):
                    self.retries.reload_certificate()

    def run_timers(self) -> None:
        """Handle the call timers and reconnects that are due, and update the endpoints."""
        now_us = monotonic_us()
        self.retries.now_us = now_us
        if self._reload_at_us <= now_us:
            self._check_credentials()
        self.retries.run_timers()
        for endpoint_id, connection in self.connections.items():
            if connection.reconnect_at_us is not None and connection.reconnect_at_us <= now_us:
                self.sockets_changed |= connection.maintain(now_us)
                self.read_monitor(endpoint_id)
        if self.retries.health.due_us <= now_us:
            self.retries.check_health()
        self.discover()

    def discover(self) -> None:
        """Connect to newly discovered members, and remove unreachable former members."""
        addresses = self.retries.discovered_addresses
        self.retries.discovered_addresses = []
        if not addresses or self._pin:
            return
        members = dict.fromkeys(_valid_addresses(addresses))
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
        capacity = len(self._addresses) + _MAX_DISCOVERED_ENDPOINTS - len(self.connections)
        for address in new_addresses[:capacity]:
            endpoint_id = self.retries.add_endpoint(address)
            try:
                self._connect(endpoint_id, address)
            except zmq.ZMQError:
                # The next member list triggers another attempt.
                self.retries.remove_endpoint(endpoint_id)

    def wake_us(self) -> int | None:
        """Return the latest time to call `run_timers`, or None if no timer is pending."""
        wake_us = self.retries.wake_us
        if wake_us is None or self.retries.health.due_us < wake_us:
            wake_us = self.retries.health.due_us
        if self._reload_at_us < wake_us:
            wake_us = self._reload_at_us
        for connection in self.connections.values():
            if connection.reconnect_at_us is not None and connection.reconnect_at_us < wake_us:
                wake_us = connection.reconnect_at_us
        return None if wake_us == NEVER_US else wake_us

    def time_until(self, wake_us: int) -> int:
        """Return the time until `wake_us`, in microseconds."""
        return max(wake_us - monotonic_us(), 0)


def _valid_addresses(addresses: Iterable[str]) -> Iterator[str]:
    """Yield normalized addresses. An invalid one must not keep the client from the others."""
    for text in addresses:
        with suppress(Misconfigured):
            yield str(parse_address(text))
