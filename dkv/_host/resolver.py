"""Resolves host names on background threads.

libzmq can resolve names itself, but it does so on the I/O thread that serves all connections. An
unresponsive name server would block them all for 10 s at a time. So libzmq is only given IP
addresses, and a hung lookup delays only the connection that needs it. The threads are daemons, so
they never delay shutdown.

Callers decide when to resolve a name again, with `Route.refresh`. This module uses `_socket`
because gevent does not patch it.

asyncio's resolver would delay the exit while a lookup hangs. A socket connects to only one of a
host's addresses, because messages on two connections could arrive out of order.
"""

import _socket
import codecs
import os
import threading
from _thread import RLock
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import NamedTuple

from dkv._errors import Misconfigured
from dkv._host.clock import monotonic_s
from dkv._host.platforms import defer_signals
from dkv._ids import Address, parse_address

_LOOKUP_TIMEOUT_S = 3.0
_FIRST_CONNECT_TIMEOUT_S = 0.25  # For a quick first pass over a host's IP addresses.
_CONNECT_TIMEOUT_S = 2.0
# A lookup that takes longer is waiting for a name server, during which a fork is harmless.
_MAX_FORK_DELAY_S = 0.25
_LOOKUP_TIMEOUT_ERROR = "DNS lookup timed out"
_CONNECT_TIMEOUT_ERROR = "connection timed out"

LookUp = Callable[[Address], tuple[str, ...]]  # The signature of `look_up`.
_Task = Callable[[], None]

# The first lookup would import this codec on its own thread. A child that is forked at that moment,
# as after `start(wait=False)`, would inherit half a module, and could never resolve a name.
codecs.lookup("idna")


class _ForkGuard:
    """Keeps forks and lookups apart. gevent does not patch its kind of lock.

    glibc holds internal locks during parts of `getaddrinfo`. If a child inherits one, all its
    lookups hang forever, including the application's own.
    """

    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):  # Windows cannot fork.
            os.register_at_fork(
                before=self._pause, after_in_parent=self._resume, after_in_child=self._reset
            )

    @contextmanager
    def lookup(self) -> Iterator[None]:
        """Enclose a call of `getaddrinfo`."""
        running = RLock()
        with running:
            with self._gate:
                self._deadlines_s[running] = monotonic_s() + _MAX_FORK_DELAY_S
            try:
                yield
            finally:
                del self._deadlines_s[running]

    def _pause(self) -> None:
        self._gate.acquire()
        for running, deadline_s in self._deadlines_s.copy().items():
            running.acquire(timeout=max(deadline_s - monotonic_s(), 0))

    def _resume(self) -> None:
        self._gate.release()

    def _reset(self) -> None:
        self._gate = RLock()
        self._deadlines_s: dict[RLock, float] = {}


_fork_guard = _ForkGuard()


class Resolution(NamedTuple):
    """The result of resolving an address.

    Attributes:
        ip: The `ip:port` to connect to, or "" if the host has never been resolved.
        error: Why connecting is expected to fail, or "" if no problem is known.
    """

    ip: str
    error: str


def look_up(address: Address) -> tuple[str, ...]:
    """Return the host's IPv4 and IPv6 addresses as `ip:port`, in the system's order.

    Raises:
        OSError: The host cannot be resolved.
    """
    with _fork_guard.lookup():
        results = _socket.getaddrinfo(address.host, address.port, 0, _socket.SOCK_STREAM)
    ips = []
    for *_, sockaddr in results:
        host = str(sockaddr[0])
        scope_id = sockaddr[3] if len(sockaddr) == 4 else 0
        if scope_id and "%" not in host:
            host = f"{host}%{scope_id}"  # A link-local address is only valid on its interface.
        ips.append(str(Address(host, address.port)))
    return tuple(dict.fromkeys(ips))


def look_up_with_timeout(address: Address) -> tuple[str, ...]:
    """Like `look_up`, but block for at most three seconds.

    Raises:
        Misconfigured: The lookup failed or timed out.
    """
    ips: list[str] = []
    reason = _LOOKUP_TIMEOUT_ERROR

    def run() -> None:
        nonlocal reason
        try:
            ips.extend(look_up(address))
        except (OSError, ValueError) as error:
            reason = _error_message(error)

    _start_with_signals_blocked(_start_thread, run).join(_LOOKUP_TIMEOUT_S)
    if not ips:
        raise Misconfigured(_lookup_error(address, reason))
    return tuple(ips)


def first_reachable(ips: tuple[str, ...], try_last: str = "") -> Resolution:
    """Find the first address that accepts a TCP connection. This can block for several seconds.

    Args:
        ips: At least one `ip:port`.
        try_last: An address to try after all others, usually because it has just failed.

    Returns:
        The reachable address. If there is none, the first candidate with the connection errors.
    """
    candidates = sorted(ips, key=lambda ip: ip == try_last)
    errors = dict.fromkeys(candidates, _CONNECT_TIMEOUT_ERROR)
    timeouts_s = [_CONNECT_TIMEOUT_S]
    if len(candidates) > 1:
        timeouts_s.insert(0, _FIRST_CONNECT_TIMEOUT_S)
    for timeout_s in timeouts_s:
        for ip in candidates:
            if errors[ip] == _CONNECT_TIMEOUT_ERROR:
                errors[ip] = _try_connect(ip, timeout_s)
            if not errors[ip]:
                return Resolution(ip, "")
    if len(candidates) == 1:
        return Resolution(candidates[0], errors[candidates[0]])
    return Resolution(candidates[0], "; ".join(f"{ip}: {error}" for ip, error in errors.items()))


class Resolver:
    """Starts background lookups and caches their results. Threads may share a resolver.

    Args:
        fallback: The `best_known` of an earlier process, for hosts that cannot be resolved now.
        look_up: The blocking lookup function.
        timeout_s: After this time a lookup reports a timeout, although its thread continues.
        start: Runs a function on a new thread.

    Attributes:
        cache: The latest `ip:port` for each `host:port` that has been resolved.
    """

    def __init__(
        self,
        fallback: Mapping[str, str] | None = None,
        look_up: LookUp = look_up,
        timeout_s: float = _LOOKUP_TIMEOUT_S,
        start: Callable[[_Task], object] | None = None,
    ) -> None:
        self.look_up = look_up
        self.timeout_s = timeout_s
        self.start = start or _start_thread
        self.cache: dict[str, str] = {}
        self._working = dict(fallback or {})  # Where a connection last succeeded.
        self._queries: dict[tuple[Address, bool], Query] = {}

    @property
    def best_known(self) -> dict[str, str]:
        """The `ip:port` that last worked for each `host:port`, or else its latest lookup's."""
        return self.cache | self._working

    def note_working(self, address: Address, ip: str) -> None:
        """Record that a connection to the address has succeeded at this `ip:port`."""
        self._working[str(address)] = ip

    def fallback_ips(self, address: Address) -> tuple[str, ...]:
        """Return what to try if a lookup fails: the latest result, and the last one that worked."""
        ips = (self.cache.get(str(address)), self._working.get(str(address)))
        return tuple(dict.fromkeys(filter(None, ips)))

    def query(self, address: Address, current_ip: str, *, probe: bool, keep_current: bool) -> Query:
        """Start a lookup, or return the running one. `Route.refresh` describes the options.

        A running lookup is reused only if its `probe` is the same. Probing means connecting, which
        takes seconds if the host is down, and must not delay callers that only need an address.
        """
        query = self._queries.get((address, probe))
        if query is None or query.is_done:
            query = Query(self, address, current_ip, probe=probe, keep_current=keep_current)
            self._queries[address, probe] = query
            query.start()
        return query


class Route:
    """Tracks which IP address one connection should use to reach a `host:port`.

    Args:
        resolver: Performs the lookups.
        text: The address. It may come from the Raft log or from another node, so an invalid address
            sets `error` instead of raising.

    Attributes:
        ip: The `ip:port` to connect to, or "" until one is known.
        error: The problem that the last lookup found, or "".
        is_resolving: Whether there is a lookup whose completion `poll` has yet to report.
    """

    def __init__(self, resolver: Resolver, text: str) -> None:
        self._resolver = resolver
        self._query: Query | None = None
        self._address: Address | None = None
        self.is_resolving = False
        self.ip = ""
        self.error = ""
        try:
            address = parse_address(text)
        except Misconfigured as error:
            self.error = str(error)
            return
        self._address = address
        self.ip = str(address) if address.is_ip else resolver.cache.get(str(address), "")
        if not self.ip:
            self.refresh()

    def refresh(self, *, probe: bool = False, keep_current: bool = False) -> None:
        """Resolve the host again in the background, after a connection failed or closed.

        If the host has several IP addresses, one that accepts a connection is chosen. The current
        address is tried last.

        Args:
            probe: Try to connect even if there is only one IP address, to learn why connections
                fail. A later call without `probe` abandons that attempt.
            keep_current: Keep the current IP address if the host still resolves to it.
        """
        address = self._address
        can_start = self._query is None or (self._query.probe and not probe)
        if address is not None and can_start and (probe or not address.is_ip):
            self._query = self._resolver.query(
                address, self.ip, probe=probe, keep_current=keep_current
            )
        self.is_resolving = True

    def note_working(self, ip: str) -> None:
        """Record that the connection has succeeded at this `ip:port`."""
        if self._address and not self._address.is_ip:
            self._resolver.note_working(self._address, ip)

    def with_host(self, host: str) -> str:
        """Return the address with its host name replaced, or "" if it has no host name."""
        address = self._address
        return str(Address(host, address.port)) if address and not address.is_ip else ""

    def poll(self) -> bool:
        """Return whether a lookup has completed since the last call, updating `ip` and `error`."""
        if self._query is not None:
            result = self._query.result
            if result is None:
                return False
            self._query = None
            self.ip = result.ip
            self.error = result.error
        was_resolving = self.is_resolving
        self.is_resolving = False
        return was_resolving


class Query:
    """One lookup on a background thread. `Resolver.query` creates and starts it."""

    def __init__(
        self,
        resolver: Resolver,
        address: Address,
        current_ip: str,
        *,
        probe: bool,
        keep_current: bool,
    ) -> None:
        self._resolver = resolver
        self._address = address
        self._current_ip = current_ip
        self.probe = probe
        self._keep_current = keep_current
        self._fallback_ips = resolver.fallback_ips(address)
        self._result: Resolution | None = None
        self._deadline_s = monotonic_s() + resolver.timeout_s

    def start(self) -> None:
        """Start the thread."""
        try:
            _start_with_signals_blocked(self._resolver.start, self._run)
        except RuntimeError as error:  # The thread limit is reached, or the interpreter is exiting.
            self._result = self._failure(str(error))

    @property
    def is_done(self) -> bool:
        """Whether the thread has finished. It may still be running after a reported timeout."""
        return self._result is not None

    @property
    def result(self) -> Resolution | None:
        """The result, or None while the lookup is running and has not timed out."""
        if self._result is None and monotonic_s() >= self._deadline_s:
            return self._failure(_LOOKUP_TIMEOUT_ERROR)
        return self._result

    def _failure(self, reason: str) -> Resolution:
        ip = self._fallback_ips[0] if self._fallback_ips else ""
        return Resolution(ip, _lookup_error(self._address, reason))

    def _run(self) -> None:
        lookup_error = ""
        try:
            ips = self._resolver.look_up(self._address)
        except (OSError, ValueError) as error:
            lookup_error = _lookup_error(self._address, _error_message(error))
            ips = self._fallback_ips
        self._deadline_s = float("inf")  # The connection attempts have their own timeouts.
        if self._keep_current and self._current_ip in ips:
            ips = (self._current_ip,)
        result = Resolution(ips[0] if ips else "", lookup_error)
        if len(ips) > 1 or (ips and self.probe):
            result = first_reachable(ips, self._current_ip)
            if result.error and lookup_error:
                result = result._replace(error=f"{lookup_error}; {result.error}")
        if ips and not lookup_error and not self._address.is_ip:
            self._resolver.cache[str(self._address)] = result.ip
        self._result = result


def _start_thread(task: _Task) -> threading.Thread:
    thread = threading.Thread(target=task, name="resolver", daemon=True)
    thread.start()
    return thread


def _start_with_signals_blocked[T](start: Callable[[_Task], T], task: _Task) -> T:
    """Start a thread that blocks all signals.

    Otherwise Ctrl-C might be delivered to the new thread and fail to wake the main thread.
    """
    with defer_signals():
        return start(task)


def _try_connect(ip: str, timeout_s: float) -> str:
    """Open and close a TCP connection. Return the error message, or "" on success."""
    try:
        host, port = parse_address(ip)
        family, kind, *_, sockaddr = _socket.getaddrinfo(host, port, 0, _socket.SOCK_STREAM)[0]
        with closing(_socket.socket(family, kind)) as sock:
            sock.settimeout(timeout_s)
            sock.connect(sockaddr)
    except TimeoutError:
        return _CONNECT_TIMEOUT_ERROR
    except OSError as error:
        return _error_message(error)
    return ""


def _lookup_error(address: Address, reason: str) -> str:
    return f"cannot resolve host {address.host} ({reason})"


def _error_message(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
