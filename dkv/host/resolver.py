"""Turns host names into IP addresses, in threads of its own.

libzmq could resolve names itself, but it does so in the I/O thread that carries the messages of all
connections. One name server that does not answer would stop them all, for 10 s each time. So libzmq
gets only IP addresses, and a look-up that hangs delays only the connection that needs it. The
threads are daemons: no call, no stop and no exit of the interpreter waits for them.

Callers decide when to look a name up again, with `Route.seek`. The module `_socket` is used
because gevent does not patch it (`dkv/client/gevent_compat.py`).
"""

import _socket
import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import NamedTuple, TypeVar

from dkv.errors import Misconfigured
from dkv.ids import Address, parse_address

_LOOK_UP_S = 3.0
_HEAD_START_S = 0.25  # how long to wait for a connection to one IP address before the next is tried
_CONNECT_S = 2.0
_SILENCE = "no name server answers"
_LATE = "no answer"

LookUp = Callable[[Address], tuple[str, ...]]  # raises OSError where there is no such host
_Work = Callable[[], None]
T = TypeVar("T")


class Resolution(NamedTuple):
    """`ip` is the address with an IP address as its host; empty if none was ever known.
    `why_not` says why a connection there would fail; it is empty if nothing speaks against one."""

    ip: str
    error: str


def look_up(address: Address) -> tuple[str, ...]:
    """All IP addresses, v4 and v6, of an address, in the system's order. Raises `OSError` if there
    are none."""
    ips = []
    for *_kind, where in _socket.getaddrinfo(address.host, address.port, 0, _socket.SOCK_STREAM):
        host = str(where[0])
        if len(where) == 4 and where[3] and "%" not in host:
            host = f"{host}%{where[3]}"  # a link-local address counts on its interface only
        ips.append(str(Address(host, address.port)))
    return tuple(dict.fromkeys(ips))


def look_up_with_timeout(address: Address) -> tuple[str, ...]:
    """Like `look_up`, but waits at most 3 s. Raises `Misconfigured` with the reason."""
    ips: list[str] = []
    errors = [_SILENCE]

    def work() -> None:
        try:
            ips.extend(look_up(address))
        except (OSError, ValueError) as error:
            errors.append(_words(error))

    _without_signals(_start, work).join(_LOOK_UP_S)
    if not ips:
        raise Misconfigured(_unknown(address, errors[-1]))
    return tuple(ips)


def first_reachable(ips: tuple[str, ...], failed: str = "") -> Resolution:
    """The first IP address that accepts a connection. `failed` is tried last. Can take several
    seconds."""
    order = sorted(ips, key=lambda ip: ip == failed)
    reasons = dict.fromkeys(order, _LATE)
    for timeout_s in (_HEAD_START_S, _CONNECT_S) if len(order) > 1 else (_CONNECT_S,):
        for ip in order:
            if reasons[ip] == _LATE:
                reasons[ip] = _try(ip, timeout_s)
            if not reasons[ip]:
                return Resolution(ip, "")
    if len(order) == 1:
        return Resolution(order[0], reasons[order[0]])
    return Resolution(order[0], "; ".join(f"{ip}: {why}" for ip, why in reasons.items()))


class Resolver:
    """Starts look-ups and remembers their results. Any number of threads can share one.

    `former` has the results of an earlier process, for addresses that cannot be looked up now.
    After `timeout_s`, a look-up reports that no name server answers; the look-up itself continues.
    `start` calls a function on a new thread.
    """

    def __init__(
        self,
        fallback: Mapping[str, str] | None = None,
        look_up: LookUp = look_up,
        timeout_s: float = _LOOK_UP_S,
        start: Callable[[_Work], object] | None = None,
    ) -> None:
        self.look_up = look_up
        self.timeout_s = timeout_s
        self.start = start or _start
        self.cache: dict[str, str] = {}  # the last IP address of each address that was looked up
        self._former = fallback or {}
        self._searches: dict[tuple[Address, bool], _Search] = {}

    def last_known_ip(self, address: Address) -> str:
        """The IP address that was found last; empty if there was none."""
        return self.cache.get(str(address)) or self._former.get(str(address), "")

    def search(self, address: Address, present: str, *, test: bool, stay: bool) -> "_Search":
        """Start a look-up of this address, or join the one that is running. One without a test
        does not wait for one with a test, which takes seconds if nothing answers."""
        search = self._searches.get((address, test))
        if search is None or search.has_ended:
            search = _Search(self, address, present, test=test, stay=stay)
            self._searches[address, test] = search
            search.begin()
        return search


class Route:
    """The IP address to connect to, for one address and one connection. `ip` is empty until one is
    known; `why_not` is the problem that the last look-up found."""

    def __init__(self, resolver: Resolver, text: str) -> None:
        """An address that cannot be parsed, from a log or another node, gives a route without an
        IP address."""
        self._resolver = resolver
        self._search: _Search | None = None
        self._address: Address | None = None
        self.is_resolving = False  # a look-up is running; `poll` tells when it has ended
        self.ip = self.error = ""
        try:
            self._address = address = parse_address(text)
        except Misconfigured as error:
            self.error = str(error)
            return
        self.ip = str(address) if address.is_ip else resolver.cache.get(str(address), "")
        if not self.ip:
            self.refresh()

    def refresh(self, *, probe: bool = False, keep_current: bool = False) -> None:
        """Look the host up again, because a connection failed or ended. If it has several IP
        addresses, one that accepts a connection is chosen, and the present one is tried last.

        `test`: try a single IP address too, to learn why it fails; a call without `test` abandons
        that. `stay`: keep the present IP address if the host still has it."""
        address = self._address
        search = self._search
        is_free = search is None or (search.test and not probe)
        if address is not None and is_free and (probe or not address.is_ip):
            self._search = self._resolver.search(address, self.ip, test=probe, stay=keep_current)
        self.is_resolving = True

    def with_host(self, host: str) -> str:
        """This address with the IP address `host` for its host name; empty if it has no name."""
        address = self._address
        return str(Address(host, address.port)) if address and not address.is_ip else ""

    def poll(self) -> bool:
        """Whether a look-up has ended since the last call. Then `ip` and `why_not` are its
        result."""
        if self._search is not None:
            found = self._search.found
            if found is None:
                return False
            self._search = None
            self.ip, self.error = found
        was_sought = self.is_resolving
        self.is_resolving = False
        return was_sought


class _Search:
    """One look-up. `found` is None while it runs, but at most for the resolver's `timeout_s`."""

    def __init__(
        self, resolver: Resolver, address: Address, present: str, *, test: bool, stay: bool
    ) -> None:
        self._resolver = resolver
        self._address = address
        self._present = present
        self.test = test
        self._stay = stay
        self._last = resolver.last_known_ip(address)
        self._found: Resolution | None = None
        self._late_s = time.monotonic() + resolver.timeout_s

    def begin(self) -> None:
        try:
            _without_signals(self._resolver.start, self._run)
        except RuntimeError as error:  # no more threads can be had, or the interpreter is ending
            self._found = Resolution(self._last, _unknown(self._address, str(error)))

    @property
    def has_ended(self) -> bool:
        return self._found is not None

    @property
    def found(self) -> Resolution | None:
        if self._found is None and time.monotonic() >= self._late_s:
            return Resolution(self._last, _unknown(self._address, _SILENCE))
        return self._found

    def _run(self) -> None:
        complaint = ""
        try:
            ips = self._resolver.look_up(self._address)
        except (OSError, ValueError) as error:
            complaint = _unknown(self._address, _words(error))
            ips = (self._last,) if self._last else ()
        self._late_s = float("inf")
        if self._stay and self._present in ips:
            ips = (self._present,)
        found = Resolution("".join(ips[:1]), complaint)
        if len(ips) > 1 or (ips and self.test):
            found = first_reachable(ips, self._present)
            if found.error and complaint:
                found = found._replace(error=f"{complaint}; {found.error}")
        if ips and not complaint and not self._address.is_ip:
            self._resolver.cache[str(self._address)] = found.ip
        self._found = found


def _start(work: _Work) -> threading.Thread:
    thread = threading.Thread(target=work, name="resolver", daemon=True)
    thread.start()
    return thread


def _without_signals(start: Callable[[_Work], T], work: _Work) -> T:
    """Start a thread that blocks all signals. Otherwise Ctrl-C might reach this thread and not wake
    the main thread, which handles it."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        return start(work)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _try(ip: str, timeout_s: float) -> str:
    """Why no connection to this IP address succeeds; empty if one does."""
    try:
        host, port = parse_address(ip)
        family, kind, *_more, where = _socket.getaddrinfo(host, port, 0, _socket.SOCK_STREAM)[0]
        with closing(_socket.socket(family, kind)) as attempt:
            attempt.settimeout(timeout_s)
            attempt.connect(where)
    except TimeoutError:
        return _LATE
    except OSError as error:
        return _words(error)
    return ""


def _unknown(address: Address, why: str) -> str:
    return f"the host name {address.host} cannot be looked up ({why})"


def _words(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
