"""Runs the calls of both protocols: admits the user, calls the handler, and ends a call at its
deadline, when the leader is lost, or when the port stops."""

import asyncio
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import NamedTuple

from dkv.cli.etcd.call import Call, Message
from dkv.cli.etcd.connection import Connection
from dkv.cli.etcd.errors import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    PERMISSION_DENIED,
    UNAVAILABLE,
    EtcdError,
    etcd_error,
    no_leader,
)
from dkv.cli.etcd.log import warn_rarely
from dkv.cli.etcd.methods import Method
from dkv.cli.etcd.node_view import NodeView
from dkv.cli.etcd.services import HANDLERS, not_served
from dkv.cli.etcd.users import Users
from dkv.client import RequestError
from dkv.limits import REQUEST_TTL_MS_DEFAULT, REQUEST_TTL_MS_MAX

_LOOK_EVERY_S = 0.5
_STOPPED = "etcdserver: server stopped"


class Caller(NamedTuple):
    """What the headers of a call say. `timeout` is in seconds; None means no deadline."""

    connection: Connection
    token: str
    authority: str
    timeout: float | None
    needs_leader: bool
    is_browser: bool


class Dispatcher:
    def __init__(self, node: NodeView) -> None:
        self.node, self._users = node, node.part(Users)
        self._is_tls = bool(node.settings.cert)
        self._is_stopping = False
        self._running: dict[asyncio.Timeout, tuple[Method, Caller]] = {}
        self._ended: dict[asyncio.Timeout, EtcdError] = {}

    async def serve(
        self,
        method: Method,
        caller: Caller,
        request: Message | AsyncIterator[Message],
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        """Serve one call, and give each reply to `send`. Raises `EtcdError`, and the
        `ConnectionError` of `send`."""
        handler = HANDLERS.get(method.name)
        if handler is None:
            raise not_served(method.name)
        if caller.is_browser:
            raise EtcdError(PERMISSION_DENIED, "etcdserver: dkv: web pages may not use this port")
        if self._is_stopping:
            raise EtcdError(UNAVAILABLE, _STOPPED)
        if caller.needs_leader and not self.node.has_leader:
            raise no_leader()
        timeout = REQUEST_TTL_MS_DEFAULT / 1000
        if caller.timeout is not None and not method.streams_replies:
            timeout = min(max(caller.timeout, 0.001), REQUEST_TTL_MS_MAX / 1000)
        limit = asyncio.timeout(caller.timeout)
        try:
            async with limit:
                self._running[limit] = method, caller
                client = caller.connection
                async with self._users.admit(method.name, caller.token, client.certificate) as who:
                    call = Call(self.node, who[1], who[0], caller.authority, self._is_tls, timeout)
                    client.begin_call()
                    try:
                        if method.streams_replies:
                            async with aclosing(handler(call, request)) as replies:
                                async for reply in replies:
                                    await send(reply)
                        else:
                            await send(await handler(call, request))
                    finally:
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
        that is cut off it would be silent, and nobody would notice."""
        while True:
            await self.node.until_leaderless()
            for limit, (method, caller) in self._running.items():
                if method.streams_replies and caller.needs_leader:
                    self._end(limit, no_leader())
                elif method.name in ("Watch.Watch", "Election.Observe"):
                    # After etcd's exact words, Go's client would give up, and not watch again.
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

    def _end(self, limit: asyncio.Timeout, error: EtcdError) -> None:
        if not limit.expired():
            self._ended[limit] = error
            limit.reschedule(0)


def _where(error: Exception) -> str:
    """Name an exception and its place, but not its message, which may quote a value."""
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    return f"{type(error).__name__} at " + ", ".join(f"{f.filename}:{f.lineno}" for f in frames)
