"""The etcd port's /health, /readyz and /livez endpoints, and its heartbeat to the parent node.

The etcd port is the child process that serves etcd's API for a dkv node. Its endpoints report the
health of that node, using the rules in `dkv.health`. Anyone can call them without authentication.
To limit the load, concurrent requests share one check, and its result is cached for a moment.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar

from aiohttp import web

from dkv import health
from dkv.client import RequestError
from dkv.etcd.node_view import NodeView
from dkv.etcd.scheduler import create_shared_task
from dkv.etcd.services.maintenance import lacks_space
from dkv.host.child_start import HEARTBEAT, HEARTBEAT_S

T = TypeVar("T")


class _NodeStatus(NamedTuple):
    stalled: list[str]  # The node's components that are hung, such as its event loop or Raft log.
    lacks_space: bool = False
    knows_leader: bool = True


class _SharedCheck(Generic[T]):
    """Runs a check on demand, never concurrently, and caches its result."""

    def __init__(self, check: Callable[[], Awaitable[T]]) -> None:
        self._check = check
        self._task: asyncio.Task[T] | None = None
        self._expires_s = 0.0

    def result(self) -> asyncio.Future[T]:
        """Start the check if necessary, and return its future result."""
        if self._task is None or (self._task.done() and time.monotonic() >= self._expires_s):
            # A shared task does not count against any one user's share of event loop time.
            self._task = create_shared_task(self._run())
        # Without the shield, a client that disconnects would cancel the check for everyone.
        return asyncio.shield(self._task)

    async def _run(self) -> T:
        try:
            return await self._check()
        finally:
            self._expires_s = time.monotonic() + health.PROBE_CACHE_S


class HealthEndpoints:
    """Serves the port's health endpoints."""

    def __init__(self, node: NodeView) -> None:
        self._node = node
        self._status = _SharedCheck(self._fetch_status)
        self._read_error = _SharedCheck(self._try_read)

    async def respond(self, request: web.BaseRequest) -> web.Response:
        """Respond to /health, /readyz or /livez with status 200 or 503, in etcd's formats."""
        is_json = request.path == "/health"
        if request.path == "/livez" or (is_json and request.query.get("serializable") == "true"):
            status = await self._status.result()
            problem = health.liveness_problem(status.stalled)
        else:
            status, error = await asyncio.gather(self._status.result(), self._read_error.result())
            problem = health.read_problem(status.stalled, error)
        reason = f"the node {problem}" if problem else ""
        if not is_json:
            return web.Response(status=503 if reason else 200, text=f"{reason or 'ok'}\n")

        if problem and not status.stalled and not status.knows_leader:
            reason = "RAFT NO LEADER"
        elif status.lacks_space and "NOSPACE" not in request.query.getall("exclude", ()):
            reason = reason or "ALARM NOSPACE"
        document = {"health": "false", "reason": reason} if reason else {"health": "true"}
        body = json.dumps(document, separators=(",", ":")).encode()
        return web.json_response(body=body, status=503 if reason else 200)

    async def _fetch_status(self) -> _NodeStatus:
        try:
            reply = await self._node.kv.request("status", health.PROBE_TIMEOUT_S)
        except RequestError:
            return _NodeStatus(stalled=[health.EVENT_LOOP])
        status: dict[str, Any] = reply.result
        return _NodeStatus(
            stalled=health.stalled_parts(status),
            lacks_space=lacks_space(status),
            knows_leader=bool(status["consensus"]["leader"]),
        )

    async def _try_read(self) -> str:
        """Try a linearizable read. Return the reason for its failure, or "" on success."""
        if not self._node.has_leader:
            return "no leader"
        try:
            await self._node.kv.request("get", health.PROBE_TIMEOUT_S, key=health.PROBE_KEY)
        except RequestError as error:
            # The message may contain addresses, which unauthenticated clients should not see.
            return error.code.name.lower()
        # The leader may have been lost and replaced while the read was waiting. This process only
        # learns of the new leader when it next polls the node, and rejects calls until then. So a
        # successful read is not enough to report that it is ready.
        return "" if self._node.has_leader else "no leader"


async def send_heartbeats() -> None:
    """Show the node that this process's event loop is running, until cancelled."""
    while True:
        with suppress(OSError):  # The node has exited.
            os.write(sys.stdout.fileno(), HEARTBEAT)
        await asyncio.sleep(HEARTBEAT_S)
