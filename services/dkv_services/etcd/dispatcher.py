"""Runs the gRPC and JSON calls of the etcd port.

The dispatcher authenticates the caller from the headers before it reads the request, and then runs
the handler. It aborts a call when the deadline passes, the call is evicted for exceeding a memory
limit (see `memory`), its credential becomes invalid, the node is cut off, or the process shuts
down.
"""

import asyncio
import re
import traceback
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import aclosing, nullcontext, suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import Protocol

from google.protobuf.message import Message

from dkv._ids import NOBODY
from dkv._limits import MAX_REQUEST_TTL_MS
from dkv.client import RequestError
from dkv_services.etcd.auth.authenticator import (
    EVENT_STREAMS,
    LONG_LIVED_METHODS,
    PUBLIC_METHODS,
    Authenticator,
)
from dkv_services.etcd.auth.caller import EtcdCaller
from dkv_services.etcd.auth.caller_client import CallerClient
from dkv_services.etcd.budgets import FLAT_MESSAGE_BYTES, Budgets, ResourceAccount
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    INVALID_ARGUMENT,
    OK,
    PERMISSION_DENIED,
    UNAVAILABLE,
    EtcdError,
    ResponseTooLargeError,
    no_leader,
    server_stopped,
    to_etcd_error,
    too_many_requests,
)
from dkv_services.etcd.handlers.registry import HANDLERS, unsupported_method_error
from dkv_services.etcd.limits import (
    ETCD_MAX_ABANDONED_BYTES,
    ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES,
)
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.memory import REQUEST_COPIES
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import Method
from dkv_services.etcd.proto.reflection import estimate_message_bytes
from dkv_services.etcd.scheduler import TASK_OWNER
from dkv_services.etcd.transport.connection import CallMemory, EtcdConnection, EtcdConnections
from dkv_services.etcd.transport.response_body import ResponseBody
from dkv_services.etcd.watch_order import WatchBacklog

_LEADER_CHECK_INTERVAL_S = 0.5
_EXPIRY_CHECK_INTERVAL_S = 10
_ABORT_S = 1  # Time for the calls that a change of the access rules aborts to send their errors.
# A read has no effect, so it can safely be aborted with "no leader". The same error would be
# misleading for a write in flight, which may still be applied.
_RANGE_METHOD = "KV.Range"
_KEEP_ALIVE_METHOD = "Lease.LeaseKeepAlive"
_WATCH_METHOD = "Watch.Watch"
# The methods whose effects a watch can report.
_KEY_WRITE_METHODS = frozenset(
    (
        "KV.Put",
        "KV.DeleteRange",
        "KV.Txn",
        "Lease.LeaseRevoke",
        "Lock.Lock",
        "Lock.Unlock",
        "Election.Campaign",
        "Election.Proclaim",
        "Election.Resign",
    )
)
# Go's client logs in before it opens any stream, and gives up the stream if the login fails with
# one of etcd's exact messages.
_LOGIN_METHOD = "Auth.Authenticate"
_MESSAGES_PER_STEP = 32  # A stream yields to other tasks after this many messages.
_TIMED_OUT = "etcdserver: request timed out"  # Clients know that the write may have been applied.
# Go's client and jetcd give up a stream after etcd's exact "no leader", but not after these.
_STARTING = "etcdserver: no leader yet; try again"
_CUT_OFF = "etcdserver: no leader; restart the watch"

_TIMEOUT = re.compile(r"([0-9]{1,18})([HMSmun])")
_UNITS_S = {"H": 3_600, "M": 60, "S": 1, "m": 1e-3, "u": 1e-6, "n": 1e-9}


@dataclass(slots=True)
class CallMetadata:
    """A call's memory and parsed headers.

    Attributes:
        memory: What the transport holds for the call.
        token: The auth token, or "".
        authority: The HOST:PORT that the client connected to.
        timeout: Seconds until the deadline, or None for no deadline.
        needs_leader: Whether the call fails without a leader, as with etcd's `WithRequireLeader`.
        is_java: Whether the client uses gRPC's library for Java.
    """

    memory: CallMemory
    token: str = field(repr=False)
    authority: str
    timeout: float | None
    needs_leader: bool
    is_java: bool = False

    @property
    def connection(self) -> EtcdConnection:
        """The connection on which the call arrived."""
        return self.memory.connection


class Exchange(Protocol):
    """Transports one call's messages. All methods may raise `EtcdError` or `ConnectionError`.

    Encoding and sending are separate steps, so that a response message can be freed before the
    wait for a client that may never read.
    """

    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message | None:
        """Read and decode a request of at most `max_bytes`, or return None after the last one.

        A large write waits until `account` has its turn.
        """

    async def encode(self, response: Message, account: ResourceAccount) -> ResponseBody:
        """Encode a response, charging its bytes to `account`."""

    async def send(self, body: ResponseBody) -> None:
        """Send an encoded response."""


def is_browser_request(headers: Mapping[str, str]) -> bool:
    """Return whether a request has a header that browsers add and web pages cannot remove."""
    return "origin" in headers or "sec-fetch-site" in headers


def is_java_request(headers: Mapping[str, str]) -> bool:
    """Return whether a request comes from gRPC's library for Java, as those of jetcd do."""
    return "grpc-java" in headers.get("user-agent", "")


def parse_metadata(memory: CallMemory, headers: Mapping[str, str]) -> CallMetadata:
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
    token = (
        headers.get("token")
        or headers.get("authorization")
        or headers.get("grpc-metadata-token", "")
    )
    authority = headers.get(":authority") or headers.get("host", "")
    return CallMetadata(memory, token, authority, timeout, needs_leader, is_java_request(headers))


class _RunningCall:
    """A call in progress.

    Attributes:
        deadline: Surrounds all of the call's work. Every abort makes it expire.
        abort_error: Why the call was aborted before its deadline, or None.
        needs_leader: Whether the call is aborted with "no leader" when the node is cut off.
    """

    __slots__ = ("abort_error", "account", "deadline", "metadata", "method", "needs_leader")

    def __init__(self, method: Method, metadata: CallMetadata) -> None:
        self.method = method
        self.metadata = metadata
        client = metadata.connection.account
        self.account = ResourceAccount(client.budget, self._evict, client)
        self.deadline = asyncio.timeout(metadata.timeout)
        self.abort_error: EtcdError | None = None
        self.needs_leader = metadata.needs_leader and (
            method.streams_responses or method.name == _RANGE_METHOD
        )

    def request_timeout_s(self, default_s: float) -> float:
        """Return the timeout for each of the call's requests to the node."""
        timeout = self.metadata.timeout
        if timeout is None or self.method.streams_responses:
            return default_s
        return min(max(timeout, 0.001), MAX_REQUEST_TTL_MS / 1000)

    def abort(self, error: EtcdError) -> None:
        """Cancel the call's work, and make it fail with `error`."""
        if not self.deadline.expired():
            self.abort_error = error
            self.deadline.reschedule(0)

    def _evict(self, reason: str) -> None:
        host = self.metadata.connection.host or "a client"
        throttled_logger.warning("aborted a %s request from %s: %s", self.method.name, host, reason)
        if self.method.streams_responses:  # Clients reopen a stream after UNAVAILABLE.
            self.abort(EtcdError(UNAVAILABLE, f"etcdserver: dkv: {reason}; try again"))
        elif self.method.name == _RANGE_METHOD:
            self.abort(too_many_requests())
        else:
            self.abort(EtcdError(UNAVAILABLE, _TIMED_OUT))


def _deadline_error(method: Method) -> EtcdError:
    """Return the error for a call whose client's deadline has passed."""
    if method.name == _RANGE_METHOD or method.name in LONG_LIVED_METHODS:
        return EtcdError(DEADLINE_EXCEEDED, "context deadline exceeded")
    # If Go's client gets DEADLINE_EXCEEDED before its own timer fires, it repeats even a write.
    return EtcdError(UNAVAILABLE, _TIMED_OUT)


def _is_login_to_retry(running: _RunningCall, error: Exception, status: EtcdError) -> bool:
    """Return whether a call is a login that has failed only because the node is in trouble."""
    if running.method.name != _LOGIN_METHOD:
        return False
    if status.message == no_leader().message:
        return not running.metadata.needs_leader
    is_node_busy = isinstance(error, RequestError) and status.message == too_many_requests().message
    return is_node_busy or status.code == UNAVAILABLE


def _ends_at_shutdown(method: Method) -> bool:
    """Return whether a stopping port aborts a call at once, instead of giving it time to finish."""
    # A `RangeStream` is as short as a `Range`, and Go's client does not repeat it.
    return method.streams_responses and method.name != "KV.RangeStream"


class Dispatcher:
    """Runs the port's calls.

    `abort_calls_without_leader` and `unassign_invalid_callers` must run as background tasks.

    Attributes:
        is_stopping: Whether `end_streams` has been called.
    """

    def __init__(self, node: NodeView) -> None:
        self.node = node
        self._authenticator = node.singleton(Authenticator)
        self.is_stopping = False
        self.budgets = node.singleton(Budgets)
        self._running: set[_RunningCall] = set()

    async def serve(self, method: Method, metadata: CallMetadata, exchange: Exchange) -> None:
        """Serve one call.

        Raises:
            EtcdError: The call failed. The transport must send this error to the client.
            ConnectionError: The client has disconnected.
        """
        stats = self.node.call_stats.start(method.name)
        start_s = monotonic()
        code = CANCELLED  # Unless it gets a status, the client has cancelled or disconnected.
        running = _RunningCall(method, metadata)
        self._running.add(running)
        # Schedule this task, and the tasks that it starts, within the account's budget.
        previous_owner = TASK_OWNER.set(running.account)
        try:
            async with running.deadline:
                await self._run(running, exchange)
            code = OK
        except ConnectionError:
            raise
        except Exception as error:
            if isinstance(error, ResponseTooLargeError):
                stats.oversized += 1
                host = metadata.connection.host
                throttled_logger.warning("%s from %s failed: %s", method.name, host, error.message)
            # Raise a new exception. One that this frame refers to would form a reference cycle with
            # its traceback, and keep the handler's data until the next garbage collection.
            code, message = self._status_of(running, error)
            raise EtcdError(code, message) from None
        finally:
            TASK_OWNER.reset(previous_owner)
            self._running.remove(running)
            running.account.close()
            stats.finish(code, monotonic() - start_s)

    def _status_of(self, running: _RunningCall, error: Exception) -> tuple[int, str]:
        """Return the gRPC status code and message of a call that has failed."""
        if isinstance(error, EtcdError):
            status = error
        elif isinstance(error, RequestError):
            status = to_etcd_error(error)
        elif running.deadline.expired():
            status = running.abort_error or _deadline_error(running.method)
        else:
            _log_internal_error(running.method, error)
            status = EtcdError(INTERNAL, "etcdserver: dkv: internal error; see the node's log")
        if status.message == no_leader().message:
            if self._is_stream_to_retry(running.method):
                return UNAVAILABLE, _STARTING
            if running.method.name in EVENT_STREAMS and not running.needs_leader:
                return UNAVAILABLE, _CUT_OFF
        if _is_login_to_retry(running, error, status):
            return UNAVAILABLE, f"{status.message}; try again"
        if running.method.streams_responses and status.message == too_many_requests().message:
            return UNAVAILABLE, status.message  # Clients reopen a stream after this code.
        return status.code, status.message

    def _is_stream_to_retry(self, method: Method) -> bool:
        """Return whether a call that failed with "no leader" must get a retryable error instead.

        Clients permanently give up a stream after the error "no leader". A starting etcd never
        returns that error, because it does not serve until it has a leader. This process serves
        earlier, in order to answer status requests and serializable reads. It must therefore fail
        such streams with a different error, which makes clients retry.

        The same applies if the node is not cut off. The call then failed only because the node is
        still electing its leader, or catching up with it.
        """
        node = self.node
        affects_stream = method.streams_responses or method.name == _LOGIN_METHOD
        return affects_stream and (node.awaits_first_leader or not node.is_cut_off)

    async def _run(self, running: _RunningCall, exchange: Exchange) -> None:
        metadata = running.metadata
        connection = metadata.connection
        self._check_available(running.method, metadata)
        caller = await _pause_if_unauthenticated(connection, self._authenticate(running))
        with (
            CallerClient(self._authenticator, caller, running.method.name, running.abort)
            if caller.identity
            else nullcontext(self.node.kv)
        ) as kv:
            timeout_s = running.request_timeout_s(self.node.settings.request_timeout_s)
            call = EtcdCall(
                self.node,
                kv,
                caller.user,
                metadata.authority,
                timeout_s,
                running.account,
                metadata.memory,
            )
            await self._handle(running, call, exchange)

    def _check_available(self, method: Method, metadata: CallMetadata) -> None:
        if method.name not in HANDLERS:
            raise unsupported_method_error(method.name)
        if self.is_stopping and _ends_at_shutdown(method):
            raise server_stopped()
        # Do not reject a stream here if the client will retry it. Some clients reopen a stream
        # without any backoff, so an immediate error would cause a busy loop. The stream's handler
        # reports the error after a delay instead.
        if metadata.needs_leader and self.node.is_cut_off and not self._is_stream_to_retry(method):
            raise no_leader()
        # Go's client may come from another node that is cut off, and its leases cannot wait twice.
        # It reopens this stream after a pause.
        if metadata.needs_leader and method.name == _KEEP_ALIVE_METHOD and not self.node.has_leader:
            raise no_leader()

    async def _authenticate(self, running: _RunningCall) -> EtcdCaller:
        """Identify the caller, and charge the call and its connection to the caller's budget."""
        name = running.method.name
        token = running.metadata.token
        memory = running.metadata.memory
        connection = memory.connection
        if self._authenticator.allows_anonymous:
            # Anybody is a user, so the call may use their memory while its credential is checked.
            memory.assign(EtcdCaller(), self.budgets.for_user(connection.account.budget.user or ""))
        caller = await self._authenticator.authenticate(name, token, connection)
        # A public method needs no credential, but one that it carries protects it from floods.
        payer = caller
        if name in PUBLIC_METHODS:
            payer = self._authenticator.recognize(token, connection) or caller
        if payer.user not in ("", NOBODY):
            memory.assign(payer, self.budgets.for_user(payer.user))
        elif self._authenticator.allows_anonymous:
            # Anonymous calls share the budget of the empty user name.
            memory.assign(payer, self.budgets.for_user(connection.account.budget.user or ""))
        memory.settle()
        running.account.move_to(connection.account.budget, memory.pool)
        # Lease renewals are scheduled first and evicted last.
        running.account.is_urgent = name == _KEEP_ALIVE_METHOD
        return caller

    async def _handle(self, running: _RunningCall, call: EtcdCall, exchange: Exchange) -> None:
        """Read the request of an authenticated call, run its handler, and send the responses."""
        method = running.method
        metadata = running.metadata
        memory = metadata.memory
        connection = memory.connection
        account = call.account
        request: Message | AsyncIterator[Message]
        if method.streams_requests:
            request = _receive_stream(exchange, call.node.max_request_bytes, account)
        else:
            request = await _receive_unary(exchange, call)
            call.request_bytes = self._charge_request(request, account)
            running.needs_leader |= type(request) is pb.RangeRequest and not request.serializable
        # Calls protect their connection from eviction, unless even a revoked user can make them.
        protects_connection = method.name not in PUBLIC_METHODS
        if protects_connection:
            connection.begin_call()
        try:
            if method.name == _WATCH_METHOD:
                memory.watch_backlog = WatchBacklog(connection.watch_order, call.user)
                call.is_java_watch = metadata.is_java
                call.is_java_watch_with_token = metadata.is_java and bool(metadata.token)
            elif method.name in _KEY_WRITE_METHODS and connection.watch_order.is_busy(call.user):
                # Even if the watches are slow, the write keeps half of its time.
                timeout_s = min(call.timeout, self.node.settings.request_timeout_s) / 2
                await connection.watch_order.wait(call.user, timeout_s)
            if method.streams_responses:
                async with aclosing(HANDLERS[method.name](call, request)) as responses:
                    await _send_all(responses, exchange, account)
            else:
                work = HANDLERS[method.name](call, request)
                response = await _pause_if_unauthenticated(connection, work)
                body = await exchange.encode(response, account)
                del response  # Only the body is charged from here on.
                await exchange.send(body)
        except (asyncio.CancelledError, RequestError) as error:
            # A task or future keeps this exception, in a reference cycle. Its traceback would keep
            # the request and the response in memory after the account has released them.
            error.__traceback__ = None
            raise
        finally:
            if memory.watch_backlog:
                memory.watch_backlog.close()
            if protects_connection:
                connection.end_call()

    def _charge_request(self, request: Message, account: ResourceAccount) -> int:
        """Return a unary request's size in memory. Raise `EtcdError` if there is no room for it."""
        size = estimate_message_bytes(request)
        is_large = size > FLAT_MESSAGE_BYTES
        if is_large:
            account.charge(REQUEST_COPIES * size)
        # A node that has a leader has answered recently, and small requests add little until then.
        may_pile_up = is_large or not self.node.has_leader
        is_sent_on = type(request) is not pb.AuthenticateRequest
        if account.is_closed or (
            may_pile_up and is_sent_on and self.node.abandoned_bytes > ETCD_MAX_ABANDONED_BYTES
        ):
            raise too_many_requests()
        return size

    async def abort_calls_without_leader(self) -> None:
        """Abort reads and streams whenever the node is cut off. Runs until cancelled.

        A watch is aborted even if its client does not require a leader, because on a partitioned
        node it would silently stop receiving events. `_status_of` then gives it an error after
        which the client resumes the watch.
        """
        while True:
            await self.node.wait_until_cut_off()
            for running in self._running:
                if running.needs_leader or running.method.name in EVENT_STREAMS:
                    running.abort(no_leader())
            await asyncio.sleep(_LEADER_CHECK_INTERVAL_S)

    async def unassign_invalid_callers(self, connections: EtcdConnections) -> None:
        """Take the users' memory from credentials that expire or are revoked, until cancelled."""
        authenticator = self._authenticator
        rules_changed = asyncio.Event()
        authenticator.listeners.add(rules_changed.set)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_EXPIRY_CHECK_INTERVAL_S):
                    await rules_changed.wait()
            await asyncio.sleep(_ABORT_S)
            rules_changed.clear()
            if authenticator.allows_anonymous:
                continue
            for running in self._running:
                caller = running.metadata.memory.caller
                if caller and running.method.name in LONG_LIVED_METHODS:
                    authenticator.record_use(caller)
            connections.unassign_invalid(authenticator.proves_user)

    @property
    def has_calls(self) -> bool:
        """Whether any call is running."""
        return bool(self._running)

    def end_streams(self) -> None:
        """Abort the streams that cannot finish, and reject new ones, because the port stops."""
        self.is_stopping = True
        for running in self._running:
            if _ends_at_shutdown(running.method):
                running.abort(server_stopped())

    async def abort_all(self) -> None:
        """Abort the remaining calls, whose outcome is unknown, and wait until they have ended."""
        while self._running:
            for running in self._running:
                running.abort(EtcdError(UNAVAILABLE, _TIMED_OUT))
            await asyncio.sleep(0.01)


def _pause_if_unauthenticated[T](connection: EtcdConnection, work: Awaitable[T]) -> Awaitable[T]:
    """Suspend parsing on an unauthenticated connection while `work` is awaited.

    This limits the connection to a few concurrent calls, and leaves request bodies in the socket
    until their sender is authenticated.
    """
    return work if connection.account.budget.is_authenticated else _pause_input(connection, work)


async def _pause_input[T](connection: EtcdConnection, work: Awaitable[T]) -> T:
    connection.suspend_input()
    try:
        return await work
    finally:
        connection.resume_input()


async def _receive_unary(exchange: Exchange, call: EtcdCall) -> Message:
    is_trusted = call.user or call.node.singleton(Authenticator).allows_anonymous
    max_bytes = (
        call.node.max_request_bytes if is_trusted else ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES
    )
    request = await exchange.receive(max_bytes, call.account)
    if request is None:
        raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the request message is missing")
    if isinstance(call.kv, CallerClient):
        call.kv.confirm()
    return request


async def _receive_stream(
    exchange: Exchange, max_bytes: int, account: ResourceAccount
) -> AsyncIterator[Message]:
    """Yield the requests of a stream. Each is charged until the next one replaces it."""
    charged_bytes = 0
    count = 0
    while (request := await exchange.receive(max_bytes, account)) is not None:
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
        account.end_response()
        count += 1
        if count % _MESSAGES_PER_STEP == 0:
            await asyncio.sleep(0)


def _log_internal_error(method: Method, error: Exception) -> None:
    """Log an exception's type and location, but not its message, which may quote a value."""
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    throttled_logger.warning(
        "internal error in %s (please report this bug): %s at %s",
        method.name,
        type(error).__name__,
        ", ".join(f"{frame.filename}:{frame.lineno}" for frame in frames),
    )
