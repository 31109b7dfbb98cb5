"""Runs the gRPC and JSON calls of the etcd port.

The dispatcher authenticates the caller from the headers before it reads the request, and then runs
the handler. It aborts a call when the deadline passes, the call is evicted for exceeding a memory
budget (see `budgets`), the leader is lost, or the process shuts down.

To enforce the memory limits, each user has a `Budget`, which also covers event loop time. Every
call and connection has a `ResourceAccount`, through which it charges its memory to that budget.
"""

import asyncio
import re
import traceback
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from functools import partial
from time import monotonic
from typing import NamedTuple, Protocol

from google.protobuf.message import Message

from dkv.client import RequestError
from dkv.etcd.auth.authenticator import Authenticator
from dkv.etcd.budgets import Budget, Budgets, ResourceAccount
from dkv.etcd.call import Call
from dkv.etcd.deadlines import Deadlines
from dkv.etcd.errors import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    INVALID_ARGUMENT,
    OK,
    PERMISSION_DENIED,
    UNAVAILABLE,
    EtcdError,
    no_leader,
    to_etcd_error,
    too_many_requests,
)
from dkv.etcd.logging_config import throttled_logger
from dkv.etcd.node_view import NodeView
from dkv.etcd.proto import etcd_pb2 as pb
from dkv.etcd.proto.methods import Method
from dkv.etcd.proto.reflection import estimate_message_bytes
from dkv.etcd.scheduler import TASK_OWNER
from dkv.etcd.services.registry import HANDLERS, unsupported_method_error
from dkv.etcd.transport.connection import Connection
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import (
    DEFAULT_REQUEST_TTL_MS,
    ETCD_MAX_ABANDONED_BYTES,
    ETCD_MAX_REQUEST_S,
    ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES,
    KIB,
    MAX_REQUEST_TTL_MS,
)

_LEADER_CHECK_INTERVAL_S = 0.5
_EVENT_STREAMS = ("Watch.Watch", "Election.Observe")
# A read has no effect, so it can safely be aborted with "no leader". The same error would be
# misleading for a write in flight, which may still be applied.
_RANGE_METHOD = "KV.Range"
_KEEP_ALIVE_METHOD = "Lease.LeaseKeepAlive"
# A request is in memory as a protobuf message, as Python values, and encoded for the node.
_REQUEST_COPIES = 3
_MESSAGES_PER_STEP = 32  # A stream yields to other tasks after this many messages.
_TIMED_OUT = "etcdserver: request timed out"  # Clients know that the write may have been applied.
_STOPPED = "etcdserver: server stopped"
_STARTING = "etcdserver: no leader yet; try again"

_TIMEOUT = re.compile(r"([0-9]{1,18})([HMSmun])")
_UNITS_S = {"H": 3_600, "M": 60, "S": 1, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class CallMetadata(NamedTuple):
    """A call's connection and parsed headers.

    Attributes:
        connection: The connection on which the call arrived.
        token: The auth token, or "".
        authority: The HOST:PORT that the client connected to.
        timeout: Seconds until the deadline, or None for no deadline.
        needs_leader: Whether the call fails without a leader, as with etcd's `WithRequireLeader`.
    """

    connection: Connection
    token: str
    authority: str
    timeout: float | None
    needs_leader: bool

    def __repr__(self) -> str:
        return f"<CallMetadata on {self.connection!r}>"  # Omits the token.


class _RunningCall(NamedTuple):
    method: Method
    metadata: CallMetadata


class Exchange(Protocol):
    """Transports one call's messages. All methods may raise `EtcdError` or `ConnectionError`.

    Encoding and sending are separate steps, so that a response message can be freed before the
    wait for a client that may never read.
    """

    async def receive(self, max_bytes: int) -> Message | None:
        """Read and decode a request of at most `max_bytes`, or return None after the last one."""

    async def encode(self, response: Message, account: ResourceAccount) -> ResponseBody:
        """Encode a response, charging its bytes to `account`."""

    async def send(self, body: ResponseBody) -> None:
        """Send an encoded response."""


def is_browser_request(headers: Mapping[str, str]) -> bool:
    """Return whether a request has a header that browsers add and web pages cannot remove."""
    return "origin" in headers or "sec-fetch-site" in headers


def parse_metadata(
    connection: Connection, method: Method, headers: Mapping[str, str]
) -> CallMetadata:
    """Parse the headers of a gRPC or JSON call.

    Raises:
        EtcdError: The call comes from a web page, or its timeout is malformed.
    """
    # Reject calls from web pages. With DNS rebinding, a page can make the browser treat this server
    # as the page's own host. But browsers add Origin to every POST, even to that host. So this
    # check stops that attack too, and the Host header needs no validation.
    if is_browser_request(headers):
        raise EtcdError(PERMISSION_DENIED, "etcdserver: dkv: browser requests are not allowed")
    timeout = None
    if (timeout_header := headers.get("grpc-timeout")) is not None:
        if not (match := _TIMEOUT.fullmatch(timeout_header)):
            raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: invalid grpc-timeout header")
        amount, unit = match.groups()
        timeout = int(amount) * _UNITS_S[unit]
    needs_leader = (headers.get("hasleader") or headers.get("grpc-metadata-hasleader")) == "true"
    if method.name in _EVENT_STREAMS:  # See `Dispatcher.abort_calls_without_leader`.
        needs_leader |= "grpc-go" not in headers.get("user-agent", "")
    token = (
        headers.get("token")
        or headers.get("authorization")
        or headers.get("grpc-metadata-token", "")
    )
    authority = headers.get(":authority") or headers.get("host", "")
    return CallMetadata(connection, token, authority, timeout, needs_leader)


class Dispatcher:
    """Runs the port's calls. `abort_calls_without_leader` must run as a background task."""

    def __init__(self, node: NodeView) -> None:
        self.node = node
        self._authenticator = node.singleton(Authenticator)
        self._is_tls = bool(node.settings.cert)
        self._is_stopping = False
        self.budgets = node.singleton(Budgets)
        self._budgets_with_abandoned_bytes: set[Budget] = set()
        self._last_poll_count = node.poll_count
        self._deadlines = Deadlines()
        # Calls are keyed by their timeout, because expiring the timeout is what aborts a call.
        self._running: dict[asyncio.Timeout, _RunningCall] = {}
        self._abort_errors: dict[asyncio.Timeout, EtcdError] = {}

    async def serve(self, method: Method, metadata: CallMetadata, exchange: Exchange) -> None:
        """Serve one call.

        Raises:
            EtcdError: The call failed. The transport must send this error to the client.
            ConnectionError: The client has disconnected.
        """
        stats = self.node.call_stats.start(method.name)
        start_s = monotonic()
        code = CANCELLED  # Any other exception means that the client has cancelled or disconnected.
        try:
            await self._serve(method, metadata, exchange)
            code = OK
        except EtcdError as error:
            code = error.code
            if self._is_stream_to_retry(method) and error.message == no_leader().message:
                raise EtcdError(UNAVAILABLE, _STARTING) from None
            raise
        finally:
            stats.finish(code, monotonic() - start_s)

    def _is_stream_to_retry(self, method: Method) -> bool:
        """Return whether a call that failed with "no leader" must get a retryable error instead.

        Clients permanently give up a stream after the error "no leader". A starting etcd never
        returns that error, because it does not serve until it has a leader. This process serves
        earlier, in order to answer status requests and serializable reads. It must therefore fail
        such streams with a different error, which makes clients retry.

        The same applies if the node does have a leader. The call then failed only because the node
        is still catching up with that leader.
        """
        return method.streams_responses and (self.node.awaits_first_leader or self.node.has_leader)

    async def _serve(self, method: Method, metadata: CallMetadata, exchange: Exchange) -> None:
        if method.name not in HANDLERS:
            raise unsupported_method_error(method.name)
        if self._is_stopping:
            raise EtcdError(UNAVAILABLE, _STOPPED)
        timeout = DEFAULT_REQUEST_TTL_MS / 1000
        if metadata.timeout is not None and not method.streams_responses:
            timeout = min(max(metadata.timeout, 0.001), MAX_REQUEST_TTL_MS / 1000)
        deadline = self._deadlines.create(metadata.timeout)
        connection = metadata.connection
        account = ResourceAccount(connection.account.budget, partial(self._evict, deadline, method))
        # Schedule this task, and the tasks that it starts, within the account's budget.
        previous_owner = TASK_OWNER.set(account)
        self._running[deadline] = _RunningCall(method, metadata)
        try:
            async with deadline:
                # Do not reject a stream here if the client will retry it. Some clients reopen a
                # stream without any backoff, so an immediate error would cause a busy loop. The
                # stream's handler reports the error after a delay instead.
                may_proceed = self.node.has_leader or self._is_stream_to_retry(method)
                if metadata.needs_leader and not may_proceed:
                    raise no_leader()
                authentication = self._authenticator.authenticate(
                    method.name, metadata.token, connection.certificate
                )
                with _InputPause(connection) as pause:
                    # `kv` is the dkv client through which the handler acts for this user.
                    async with authentication as (user, kv):
                        self._assign_budget(connection, account, user)
                        pause.resume()
                        # Lease renewals are scheduled first and evicted last.
                        account.is_urgent = method.name == _KEEP_ALIVE_METHOD
                        call = Call(
                            self.node, kv, user, metadata.authority, self._is_tls, timeout, account
                        )
                        call.connection = connection
                        await self._handle(deadline, call, exchange)
        except RequestError as error:
            raise to_etcd_error(error) from None
        except (EtcdError, ConnectionError):
            raise
        except Exception as error:
            if deadline.expired():
                # Raise the error without assigning it to a local variable. Its traceback refers to
                # this frame, so the variable would form a reference cycle. The handler's data would
                # then stay in memory until the next garbage collection.
                raise self._abort_errors.get(deadline) or _deadline_exceeded() from None
            throttled_logger.warning(
                "internal error in %s (please report this bug): %s",
                method.name,
                _describe_exception(error),
            )
            text = "etcdserver: dkv: internal error; see the node's log"
            raise EtcdError(INTERNAL, text) from None
        finally:
            del self._running[deadline]
            self._deadlines.discard(deadline)
            self._abort_errors.pop(deadline, None)
            account.close()
            TASK_OWNER.reset(previous_owner)

    def _assign_budget(self, connection: Connection, account: ResourceAccount, user: str) -> None:
        """Charge a call to its user's budget, or to its connection's budget if it has no user."""
        # If anonymous calls are allowed, they share the budget of the empty user name.
        if user or (
            self.node.singleton(Authenticator).allows_anonymous
            and not connection.account.budget.user
        ):
            connection.assign(self.budgets.for_user(user))
        account.move_to(connection.account.budget)

    async def _handle(self, deadline: asyncio.Timeout, call: Call, exchange: Exchange) -> None:
        """Read the request of an authenticated call, run its handler, and send the responses."""
        method, metadata = self._running[deadline]
        connection = metadata.connection
        account = call.account
        request: Message | AsyncIterator[Message]
        size = 0
        if method.streams_requests:
            request = _receive_stream(exchange, call.node.max_request_bytes, account)
        else:
            request = await _receive_unary(exchange, call)
            size = estimate_message_bytes(request)
            account.charge(_REQUEST_COPIES * size)
            if account.is_closed or self._has_abandoned_too_much(account.budget):
                raise too_many_requests()
            if isinstance(request, pb.RangeRequest) and not request.serializable:
                self._running[deadline] = _RunningCall(method, metadata._replace(needs_leader=True))
                if not self.node.has_leader:
                    raise no_leader()
        connection.begin_call()
        try:
            if method.streams_responses:
                async with aclosing(HANDLERS[method.name](call, request)) as responses:
                    await _send_all(responses, exchange, account)
            else:
                with _InputPause(connection):
                    response = await HANDLERS[method.name](call, request)
                body = await exchange.encode(response, account)
                del response  # Only the body is charged from here on.
                await exchange.send(body)
        except (asyncio.CancelledError, RequestError) as error:
            # Only authenticated callers' requests are forwarded to the node.
            if account.budget.is_authenticated:
                self._abandon(account.budget, size + KIB)
            # A task or future keeps this exception, in a reference cycle. Its traceback would keep
            # the request and the response in memory after the account has released them.
            error.__traceback__ = None
            raise
        finally:
            connection.end_call()

    async def abort_calls_without_leader(self) -> None:
        """Abort reads and streams whenever the node has no leader. Runs until cancelled.

        A watch is aborted even if its client does not require a leader, because on a partitioned
        node it would silently stop receiving events.

        Most clients get etcd's "no leader" error, because `parse_metadata` sets `needs_leader` for
        their watches. The Go client, however, closes a watch for good after that exact message.
        Unless it has asked to require a leader, it gets a different message and resumes the watch.
        """
        while True:
            await self.node.wait_until_leaderless()
            for deadline, (method, metadata) in self._running.items():
                if metadata.needs_leader and (
                    method.streams_responses or method.name == _RANGE_METHOD
                ):
                    self._abort(deadline, no_leader())
                elif method.name in _EVENT_STREAMS:
                    self._abort(
                        deadline, EtcdError(UNAVAILABLE, "etcdserver: no leader; restart the watch")
                    )
            await asyncio.sleep(_LEADER_CHECK_INTERVAL_S)

    async def stop(self, wait_timeout_s: float) -> None:
        """Reject new calls and abort streams. Unary calls get `wait_timeout_s` to finish."""
        self._is_stopping = True
        clock = asyncio.get_running_loop().time
        drain_until_s = clock() + wait_timeout_s
        while self._running:
            for deadline, (method, _) in self._running.items():
                if method.streams_responses:
                    self._abort(deadline, EtcdError(UNAVAILABLE, _STOPPED))
                elif clock() > drain_until_s:  # The outcome is unknown.
                    self._abort(deadline, EtcdError(UNAVAILABLE, _TIMED_OUT))
            await asyncio.sleep(0.01)

    def _abandon(self, budget: Budget, size: int) -> None:
        """Count a cancelled or failed request that may still be queued in libzmq.

        If the node stops reading its socket, such requests pile up in the send queue although their
        calls have ended. A user who has abandoned too many bytes therefore has new calls rejected.
        `NodeView` polls the node periodically. A completed poll proves that the node is reading
        again, so it resets all counts.
        """
        if self._last_poll_count != self.node.poll_count:
            self._last_poll_count = self.node.poll_count
            while self._budgets_with_abandoned_bytes:
                self._budgets_with_abandoned_bytes.pop().abandoned_bytes = 0
        budget.abandoned_bytes += size
        self._budgets_with_abandoned_bytes.add(budget)

    def _has_abandoned_too_much(self, budget: Budget) -> bool:
        return (
            budget.abandoned_bytes > ETCD_MAX_ABANDONED_BYTES
            and self._last_poll_count == self.node.poll_count
        )

    def _evict(self, deadline: asyncio.Timeout, method: Method, reason: str) -> None:
        throttled_logger.warning("aborted a %s request: %s", method.name, reason)
        if method.streams_responses:  # Clients reopen a stream after UNAVAILABLE.
            self._abort(deadline, EtcdError(UNAVAILABLE, f"etcdserver: dkv: {reason}; try again"))
        elif method.name == _RANGE_METHOD:
            self._abort(deadline, too_many_requests())
        else:
            self._abort(deadline, EtcdError(UNAVAILABLE, _TIMED_OUT))

    def _abort(self, deadline: asyncio.Timeout, error: EtcdError) -> None:
        if not deadline.expired():
            self._abort_errors[deadline] = error
            deadline.reschedule(0)


class _InputPause:
    """A context manager that suspends parsing on an unauthenticated connection.

    This limits the connection to a few concurrent calls, and leaves request bodies in the socket
    until their sender is authenticated.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._is_paused = not connection.account.budget.is_authenticated

    def __enter__(self) -> "_InputPause":
        if self._is_paused:
            self._connection.suspend_input()
        return self

    def __exit__(self, *_exception: object) -> None:
        self.resume()

    def resume(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._connection.resume_input()


async def _receive_unary(exchange: Exchange, call: Call) -> Message:
    is_trusted = call.user or call.node.singleton(Authenticator).allows_anonymous
    max_bytes = (
        call.node.max_request_bytes if is_trusted else ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES
    )
    start_s = monotonic()
    request = await exchange.receive(max_bytes)
    if request is None:
        raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the request message is missing")
    # The caller was authenticated when the headers arrived. Without a time limit, a client could
    # send the headers now, and hold back the request until after its credential has expired.
    if monotonic() - start_s > ETCD_MAX_REQUEST_S:
        text = f"the request body took more than {ETCD_MAX_REQUEST_S}s to arrive; retry the request"
        raise EtcdError(UNAVAILABLE, f"etcdserver: dkv: {text}")
    return request


async def _receive_stream(
    exchange: Exchange, max_bytes: int, account: ResourceAccount
) -> AsyncIterator[Message]:
    """Yield the requests of a stream. Each is charged until the next one replaces it."""
    charged_bytes = 0
    count = 0
    while (request := await exchange.receive(max_bytes)) is not None:
        size = estimate_message_bytes(request)
        account.charge(size - charged_bytes)
        charged_bytes = size
        if account.is_closed:
            # The call was evicted, so further memory would go uncharged. Wait for the cancellation.
            await asyncio.Future()
        yield request
        count += 1
        if count % _MESSAGES_PER_STEP == 0:
            await asyncio.sleep(0)


async def _send_all(
    responses: AsyncIterator[Message], exchange: Exchange, account: ResourceAccount
) -> None:
    count = 0
    async for response in responses:
        body = await exchange.encode(response, account)
        del response  # Only the body is charged from here on.
        await exchange.send(body)
        account.resize_response(0)
        count += 1
        if count % _MESSAGES_PER_STEP == 0:
            await asyncio.sleep(0)


def _deadline_exceeded() -> EtcdError:
    return EtcdError(DEADLINE_EXCEEDED, "context deadline exceeded")


def _describe_exception(error: Exception) -> str:
    """Return an exception's type and location, but not its message, which may quote a value."""
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    return f"{type(error).__name__} at " + ", ".join(
        f"{frame.filename}:{frame.lineno}" for frame in frames
    )
