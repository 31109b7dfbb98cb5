"""Runs the calls of both protocols: admits the user, calls the handler, and ends a call at its
deadline, when the leader is lost, or when the port stops."""

import asyncio
import re
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import NamedTuple

from dkv.cli.etcd.call import Call, Message
from dkv.cli.etcd.connection import Connection
from dkv.cli.etcd.errors import (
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
from dkv.cli.etcd.log import warn_rarely
from dkv.cli.etcd.methods import Method
from dkv.cli.etcd.node_view import NodeView
from dkv.cli.etcd.services import HANDLERS, not_served
from dkv.cli.etcd.users import Users
from dkv.client import RequestError
from dkv.limits import ETCD_ABANDONED_BYTES_MAX, KIB, REQUEST_TTL_MS_DEFAULT, REQUEST_TTL_MS_MAX

_LOOK_EVERY_S = 0.5
_SILENT_IF_CUT_OFF = ("Watch.Watch", "Election.Observe")
_READ = "KV.Range"  # unlike a write, it may be told "no leader" when it is under way
_STOPPED = "etcdserver: server stopped"


_TIMEOUT = re.compile(r"([0-9]{1,18})([HMSmun])")
_UNITS_S = {"H": 3_600, "M": 60, "S": 1, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Caller(NamedTuple):
    """What the headers of a call say. `timeout` is in seconds; None means no deadline."""

    connection: Connection
    token: str
    authority: str
    timeout: float | None
    needs_leader: bool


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
        self.node, self._users = node, node.part(Users)
        self._is_tls = bool(node.settings.cert)
        self._is_stopping = False
        self._abandoned, self._facts = 0, node.facts
        self._running: dict[asyncio.Timeout, tuple[Method, Caller]] = {}
        self._ended: dict[asyncio.Timeout, EtcdError] = {}

    async def serve(
        self,
        method: Method,
        caller: Caller,
        request: Message | AsyncIterator[Message],
        size: int,
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        """Serve one call, and give each reply to `send`. `size` is the bytes of its request. Raises
        `EtcdError`, and the `ConnectionError` of `send`."""
        handler = HANDLERS.get(method.name)
        if handler is None:
            raise not_served(method.name)
        if self._is_stopping:
            raise EtcdError(UNAVAILABLE, _STOPPED)
        if method.name == _READ and isinstance(request, dict) and not request.get("serializable"):
            caller = caller._replace(needs_leader=True)
        if caller.needs_leader and not self.node.has_leader:
            raise no_leader()
        if self._abandoned and self._abandon(0) > ETCD_ABANDONED_BYTES_MAX:
            raise too_many_requests()
        timeout = REQUEST_TTL_MS_DEFAULT / 1000
        if caller.timeout is not None and not method.streams_replies:
            timeout = min(max(caller.timeout, 0.001), REQUEST_TTL_MS_MAX / 1000)
        limit = asyncio.timeout(caller.timeout)
        try:
            async with limit:
                self._running[limit] = method, caller
                client = caller.connection
                admission = self._users.admit(method.name, caller.token, client.certificate)
                async with admission as (user, kv):
                    call = Call(self.node, kv, user, caller.authority, self._is_tls, timeout)
                    call.host = client.host
                    # A stranger's call keeps no place, and its request does not go to the node.
                    is_known = bool(user) or self.node.settings.is_open
                    if is_known:
                        client.begin_call()
                    try:
                        if method.streams_replies:
                            async with aclosing(handler(call, request)) as replies:
                                async for reply in replies:
                                    await send(reply)
                        else:
                            await send(await handler(call, request))
                    except (asyncio.CancelledError, RequestError):
                        self._abandon(size * is_known + KIB)
                        raise
                    finally:
                        if is_known:
                            client.end_call()
        except RequestError as error:
            raise etcd_error(error) from None
        except (EtcdError, ConnectionError):
            raise
        except Exception as error:
            if limit.expired():
                late = EtcdError(DEADLINE_EXCEEDED, "context deadline exceeded")
                raise self._ended.get(limit, late) from None
            warn_rarely(f"{method.name} failed, which is a bug: {_where(error)}")
            text = "etcdserver: dkv: internal error; see the node's log"
            raise EtcdError(INTERNAL, text) from None
        finally:
            del self._running[limit]
            self._ended.pop(limit, None)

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

    async def stop(self, patience_s: float) -> None:
        """Refuse new calls and end the streams. Other calls have `patience_s` to finish."""
        self._is_stopping = True
        clock = asyncio.get_running_loop().time
        late_s = clock() + patience_s
        while self._running:
            for limit, (method, _) in self._running.items():
                if method.streams_replies:
                    self._end(limit, EtcdError(UNAVAILABLE, _STOPPED))
                elif clock() > late_s:  # it may have happened
                    self._end(limit, EtcdError(UNAVAILABLE, "etcdserver: request timed out"))
            await asyncio.sleep(0.01)

    def _abandon(self, size: int) -> int:
        """Count a request that may still wait in libzmq, and return the bytes of all such. New
        facts show that the node reads what it is sent, so the count then begins again."""
        if self._facts is not self.node.facts:
            self._abandoned, self._facts = 0, self.node.facts
        self._abandoned += size
        return self._abandoned

    def _end(self, limit: asyncio.Timeout, error: EtcdError) -> None:
        if not limit.expired():
            self._ended[limit] = error
            limit.reschedule(0)


def _where(error: Exception) -> str:
    """Name an exception and its place, but not its message, which may quote a value."""
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    return f"{type(error).__name__} at " + ", ".join(f"{f.filename}:{f.lineno}" for f in frames)
