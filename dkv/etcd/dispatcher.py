"""Runs the calls of both protocols: authenticates the caller from the headers, only then reads the
request, and calls the handler. It ends a call at its deadline, when its account is evicted, when
the leader is lost, or when the port stops."""

import asyncio
import re
import traceback
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from functools import partial
from time import monotonic
from typing import NamedTuple, Protocol

from dkv.client import RequestError
from dkv.etcd.auth.authenticator import Users
from dkv.etcd.budgets import Account, Budget, Budgets, size_in_memory
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    INVALID_ARGUMENT,
    PERMISSION_DENIED,
    UNAVAILABLE,
    EtcdError,
    etcd_error,
    no_leader,
    too_many_requests,
)
from dkv.etcd.log import warn_rarely
from dkv.etcd.node_view import NodeView
from dkv.etcd.proto.methods import Method
from dkv.etcd.scheduler import OWNER
from dkv.etcd.services.registry import HANDLERS, not_served
from dkv.etcd.transport.connection import Connection
from dkv.limits import (
    DEFAULT_REQUEST_TTL_MS,
    ETCD_MAX_ABANDONED_BYTES,
    ETCD_MAX_REQUEST_BYTES,
    ETCD_MAX_REQUEST_S,
    ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES,
    KIB,
    MAX_REQUEST_TTL_MS,
)

_LOOK_EVERY_S = 0.5
_SILENT_IF_CUT_OFF = ("Watch.Watch", "Election.Observe")
_READ = "KV.Range"  # unlike a write, it may be told "no leader" when it is under way
_RENEWAL = "Lease.LeaseKeepAlive"
_REQUEST_COPIES = 2  # decoded, and packed for the node
_MESSAGES_PER_STEP = 32  # of a stream; then other tasks run
_TIMED_OUT = "etcdserver: request timed out"  # clients know that the write may have happened
_STOPPED = "etcdserver: server stopped"
_STARTING = "etcdserver: no leader yet; try again"


_TIMEOUT = re.compile(r"([0-9]{1,18})([HMSmun])")
_UNITS_S = {"H": 3_600, "M": 60, "S": 1, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Caller(NamedTuple):
    """What the headers of a call say. `timeout` is in seconds; None means no deadline."""

    connection: Connection
    token: str
    authority: str
    timeout: float | None
    needs_leader: bool

    def __repr__(self) -> str:
        return f"<Caller on {self.connection!r}>"  # without the token


class Exchange(Protocol):
    """One call's messages, in either protocol. Both methods raise `EtcdError` and
    `ConnectionError`."""

    async def receive(self, bytes_max: int) -> Message | None:
        """Read and decode the next request, of at most `bytes_max`. None means the end."""

    async def send(self, response: Message, account: Account) -> None:
        """Encode and send a response. It may be emptied, and its bytes are charged to `account`."""


def caller_of(connection: Connection, method: Method, headers: Mapping[str, str]) -> Caller:
    """Read the headers of either protocol. Raises `EtcdError`."""
    get = headers.get
    # A browser adds Origin to every POST, also to the page's own host. So this holds even if a
    # page's name has been made to point here (DNS rebinding), and Host may be anything.
    if "origin" in headers or "sec-fetch-site" in headers:
        raise EtcdError(PERMISSION_DENIED, "etcdserver: dkv: web pages may not use this port")
    timeout = None
    if (given := get("grpc-timeout")) is not None:
        if not (parts := _TIMEOUT.fullmatch(given)):
            raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: grpc-timeout is malformed")
        timeout = int(parts[1]) * _UNITS_S[parts[2]]
    needs_leader = (get("hasleader") or get("grpc-metadata-hasleader")) == "true"
    if method.name in _SILENT_IF_CUT_OFF:  # see `end_streams_without_leader`
        needs_leader |= "grpc-go" not in get("user-agent", "")
    token = get("token") or get("authorization") or get("grpc-metadata-token", "")
    return Caller(connection, token, get(":authority") or get("host", ""), timeout, needs_leader)


class Dispatcher:
    """The calls of one port. `end_streams_without_leader` must run."""

    def __init__(self, node: NodeView) -> None:
        self.node = node
        self._users = node.part(Users)
        self._is_tls = bool(node.settings.cert)
        self._is_stopping = False
        self.budgets = node.part(Budgets)
        self._abandoning: set[Budget] = set()
        self._facts = node.facts
        self._running: dict[asyncio.Timeout, tuple[Method, Caller]] = {}
        self._ended: dict[asyncio.Timeout, EtcdError] = {}

    async def serve(self, method: Method, caller: Caller, exchange: Exchange) -> None:
        """Serve one call.

        Raises:
            EtcdError: The client must be told that the call has failed.
            ConnectionError: The client has left.
        """
        try:
            await self._serve(method, caller, exchange)
        except EtcdError as error:
            if self._should_resume(method) and error.message == no_leader().message:
                raise EtcdError(UNAVAILABLE, _STARTING) from None
            raise

    def _should_resume(self, method: Method) -> bool:
        """Whether this is a stream at a node that is only starting or catching up.

        Clients give a stream up for good after "no leader". With etcd that never happens at a
        start, because it serves nobody before it has a leader. This port must, for status and
        serializable reads, so it sends a message after which clients open the stream again.
        """
        return method.streams_replies and (self.node.awaits_first_leader or self.node.has_leader)

    async def _serve(self, method: Method, caller: Caller, exchange: Exchange) -> None:
        if method.name not in HANDLERS:
            raise not_served(method.name)
        if self._is_stopping:
            raise EtcdError(UNAVAILABLE, _STOPPED)
        timeout = DEFAULT_REQUEST_TTL_MS / 1000
        if caller.timeout is not None and not method.streams_replies:
            timeout = min(max(caller.timeout, 0.001), MAX_REQUEST_TTL_MS / 1000)
        limit = asyncio.timeout(caller.timeout)
        client = caller.connection
        account = Account(client.account.budget, partial(self._evict, limit, method))
        previous_owner = OWNER.set(account)
        self._running[limit] = method, caller
        try:
            async with limit:
                # A stream that will resume fails in its handler instead, which paces retries.
                may_proceed = self.node.has_leader or self._should_resume(method)
                if caller.needs_leader and not may_proceed:
                    raise no_leader()
                admission = self._users.admit(method.name, caller.token, client.certificate)
                with _InputPause(client) as pause:
                    async with admission as (user, kv):
                        self._assign(client, account, user)
                        pause.end()
                        account.is_urgent = method.name == _RENEWAL
                        call = Call(
                            self.node, kv, user, caller.authority, self._is_tls, timeout, account
                        )
                        call.connection = client
                        await self._handle(limit, call, exchange)
        except RequestError as error:
            raise etcd_error(error) from None
        except (EtcdError, ConnectionError):
            raise
        except Exception as error:
            if limit.expired():
                # No local name for the error: that cycle would keep the handler's data alive.
                raise self._ended.get(limit) or _deadline_exceeded() from None
            warn_rarely(f"{method.name} failed, which is a bug: {_where(error)}")
            text = "etcdserver: dkv: internal error; see the node's log"
            raise EtcdError(INTERNAL, text) from None
        finally:
            del self._running[limit]
            self._ended.pop(limit, None)
            account.close()
            OWNER.reset(previous_owner)

    def _assign(self, client: Connection, account: Account, user: str) -> None:
        """Choose the budget. A call that needs no user is charged to that of its connection."""
        if user or (self.node.settings.is_open and not client.account.budget.user):
            client.assign(self.budgets.of(user))
        account.move_to(client.account.budget)

    async def _handle(self, limit: asyncio.Timeout, call: Call, exchange: Exchange) -> None:
        """Read the request of an admitted call, run its handler, and send the responses."""
        method, caller = self._running[limit]
        client = caller.connection
        account = call.account
        request: Message | AsyncIterator[Message]
        size = 0
        if method.streams_requests:
            request = _requests(exchange, account)
        else:
            request = await _only_request(exchange, call)
            size = size_in_memory(request)
            account.charge(_REQUEST_COPIES * size)
            if account.is_closed or self._has_abandoned_too_much(account.budget):
                raise too_many_requests()
            if method.name == _READ and not request.get("serializable"):
                self._running[limit] = method, caller._replace(needs_leader=True)
                if not self.node.has_leader:
                    raise no_leader()
        client.begin_call()
        try:
            if method.streams_replies:
                async with aclosing(HANDLERS[method.name](call, request)) as responses:
                    await _send_all(responses, exchange, account)
            else:
                with _InputPause(client):
                    response = await HANDLERS[method.name](call, request)
                await exchange.send(response, account)
        except (asyncio.CancelledError, RequestError) as error:
            if account.budget.is_authenticated:  # other requests never go to the node
                self._abandon(account.budget, size + KIB)
            # A task or future keeps this exception, in a reference cycle. Its traceback would keep
            # the request and the response in memory after the account has released them.
            error.__traceback__ = None
            raise
        finally:
            client.end_call()

    async def end_streams_without_leader(self) -> None:
        """Run for ever. A watch ends even if its client did not ask for that, because at a node
        that is cut off it would be silent, and nobody would notice. Go's client is then told other
        words than etcd's: after those it would give up, and after these it resumes the watch."""
        while True:
            await self.node.until_leaderless()
            for limit, (method, caller) in self._running.items():
                if caller.needs_leader and (method.streams_replies or method.name == _READ):
                    self._end(limit, no_leader())
                elif method.name in _SILENT_IF_CUT_OFF:
                    self._end(limit, EtcdError(UNAVAILABLE, "etcdserver: no leader; watch again"))
            await asyncio.sleep(_LOOK_EVERY_S)

    async def stop(self, wait_timeout_s: float) -> None:
        """Refuse new calls and end the streams. Other calls have `wait_timeout_s` to finish."""
        self._is_stopping = True
        clock = asyncio.get_running_loop().time
        late_s = clock() + wait_timeout_s
        while self._running:
            for limit, (method, _) in self._running.items():
                if method.streams_replies:
                    self._end(limit, EtcdError(UNAVAILABLE, _STOPPED))
                elif clock() > late_s:  # it may have happened
                    self._end(limit, EtcdError(UNAVAILABLE, _TIMED_OUT))
            await asyncio.sleep(0.01)

    def _abandon(self, budget: Budget, size: int) -> None:
        """Count a request that may still wait in libzmq. New facts show that the node reads what
        it is sent, so all counts then begin again."""
        if self._facts is not self.node.facts:
            self._facts = self.node.facts
            while self._abandoning:
                self._abandoning.pop().abandoned_bytes = 0
        budget.abandoned_bytes += size
        self._abandoning.add(budget)

    def _has_abandoned_too_much(self, budget: Budget) -> bool:
        return budget.abandoned_bytes > ETCD_MAX_ABANDONED_BYTES and self._facts is self.node.facts

    def _evict(self, limit: asyncio.Timeout, method: Method, reason: str) -> None:
        warn_rarely(f"ended a call of {method.name}: {reason}")
        if method.streams_replies:  # after this code, clients open the stream again
            self._end(limit, EtcdError(UNAVAILABLE, f"etcdserver: dkv: {reason}; try again"))
        elif method.name == _READ:
            self._end(limit, too_many_requests())
        else:
            self._end(limit, EtcdError(UNAVAILABLE, _TIMED_OUT))

    def _end(self, limit: asyncio.Timeout, error: EtcdError) -> None:
        if not limit.expired():
            self._ended[limit] = error
            limit.reschedule(0)


class _InputPause:
    """A block in which an unauthenticated connection is not parsed.

    So it has only a few calls at once, and a body stays in the socket until its sender is known.
    """

    def __init__(self, client: Connection) -> None:
        self._client = client
        self._is_paused = not client.account.budget.is_authenticated

    def __enter__(self) -> "_InputPause":
        if self._is_paused:
            self._client.suspend_input()
        return self

    def __exit__(self, *_exception: object) -> None:
        self.end()

    def end(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._client.resume_input()


async def _only_request(exchange: Exchange, call: Call) -> Message:
    is_known = call.user or call.node.settings.is_open
    bytes_max = ETCD_MAX_REQUEST_BYTES if is_known else ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES
    start_s = monotonic()
    request = await exchange.receive(bytes_max)
    if request is None:
        raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the call has no request")
    # Otherwise a client could open calls now, and use them after its credential has expired.
    if monotonic() - start_s > ETCD_MAX_REQUEST_S:
        text = f"the request took over {ETCD_MAX_REQUEST_S} s to arrive; send it again"
        raise EtcdError(UNAVAILABLE, f"etcdserver: dkv: {text}")
    return request


async def _requests(exchange: Exchange, account: Account) -> AsyncIterator[Message]:
    """Yield the requests of a stream. Each is charged until the next one replaces it."""
    charged = 0
    count = 0
    while (request := await exchange.receive(ETCD_MAX_REQUEST_BYTES)) is not None:
        size = size_in_memory(request)
        account.charge(size - charged)
        charged = size
        if account.is_closed:  # evicted, and about to be cancelled: nothing could be charged
            await asyncio.Future()
        yield request
        count += 1
        if count % _MESSAGES_PER_STEP == 0:
            await asyncio.sleep(0)


async def _send_all(
    responses: AsyncIterator[Message], exchange: Exchange, account: Account
) -> None:
    count = 0
    async for response in responses:
        await exchange.send(response, account)
        account.resize_response(0)
        count += 1
        if count % _MESSAGES_PER_STEP == 0:
            await asyncio.sleep(0)


def _deadline_exceeded() -> EtcdError:
    return EtcdError(DEADLINE_EXCEEDED, "context deadline exceeded")


def _where(error: Exception) -> str:
    """Name an exception and its place, but not its message, which may quote a value."""
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    return f"{type(error).__name__} at " + ", ".join(f"{f.filename}:{f.lineno}" for f in frames)
