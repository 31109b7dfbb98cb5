"""The etcd port's /health, /readyz and /livez endpoints, and its heartbeat to the parent node.

The endpoints report the health of the port's node, using the rules in `dkv_actors.core.health`.
Anyone can call them without authentication. To limit the load, concurrent requests share one check,
and its result is cached for a moment.
"""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dkv._host.child_start import HEARTBEAT, HEARTBEAT_S
from dkv._protocol import ops
from dkv._protocol.status import NodeStatus
from dkv.client import RequestError
from dkv_actors.core import health
from dkv_actors.runtime.etcd_port.call_stats import CallStats
from dkv_actors.runtime.etcd_port.probes import (
    DATA_CORRUPTION,
    LINEARIZABLE_READ,
    SERIALIZABLE_READ,
    HttpResponse,
    ProbeQuery,
    checks_response,
    health_response,
)
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.scheduler import create_shared_task

_READINESS_CHECKS = (DATA_CORRUPTION, SERIALIZABLE_READ, LINEARIZABLE_READ)
_CHECKS_BY_PATH = {
    "/livez": (SERIALIZABLE_READ,),
    f"/livez/{SERIALIZABLE_READ}": (SERIALIZABLE_READ,),
    "/readyz": _READINESS_CHECKS,
    **{f"/readyz/{check}": (check,) for check in _READINESS_CHECKS},
}
PROBE_PATHS = ("/health", *_CHECKS_BY_PATH)


class SharedCheck[T]:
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
    """Serves the port's health endpoints.

    Attributes:
        node_status: The result of the node's `status` operation, or None if it does not respond.
    """

    def __init__(self, node: NodeView) -> None:
        self._node = node
        self.node_status = SharedCheck(self._fetch_status)
        self._read_error = SharedCheck(self._try_read)

    async def respond(self, path: str, query: ProbeQuery) -> HttpResponse:
        """Respond to one of `PROBE_PATHS` with status 200 or 503, in etcd's formats."""
        if path == "/health":
            check = SERIALIZABLE_READ if query.is_serializable else LINEARIZABLE_READ
            status, problems = await self._run_checks([check])
            return health_response(
                query,
                problems[check],
                lacks_space=status is not None and health.lacks_space(status),
                has_leader=status is None or bool(status.consensus.leader),
            )
        checks = [check for check in _CHECKS_BY_PATH[path] if check not in query.excluded]
        _status, problems = await self._run_checks(checks)
        return checks_response(query, problems)

    async def liveness_problem(self) -> str:
        """Return why the node needs a restart, or ""."""
        _status, problems = await self._run_checks([SERIALIZABLE_READ])
        return problems[SERIALIZABLE_READ]

    async def _run_checks(self, checks: list[str]) -> tuple[NodeStatus | None, dict[str, str]]:
        """Return the node's status, and each check's problem or ""."""
        pending_status = self.node_status.result()
        read_error = await self._read_error.result() if LINEARIZABLE_READ in checks else ""
        status = await pending_status
        stalled = status.node.stalled if status else [health.EVENT_LOOP]
        has_diverged = status is not None and status.consensus.diverged_voters
        problems = {
            DATA_CORRUPTION: "has found inconsistent data; run `dkvctl health`"
            if has_diverged
            else "",
            SERIALIZABLE_READ: health.liveness_problem(stalled),
            LINEARIZABLE_READ: health.read_problem(stalled, read_error),
        }
        return status, {
            check: problems[check] and f"the node {problems[check]}" for check in checks
        }

    async def _fetch_status(self) -> NodeStatus | None:
        try:
            return NodeStatus.from_wire(
                (await self._node.kv.execute(ops.Status(), timeout=health.PROBE_TIMEOUT_S)).result
            )
        except RequestError:
            return None

    async def _try_read(self) -> str:
        """Try a linearizable read. Return the reason for its failure, or "" on success."""
        if not self._node.has_leader:
            return "no leader"
        try:
            await self._node.kv.execute(
                ops.Get(key=health.PROBE_KEY), timeout=health.PROBE_TIMEOUT_S
            )
        except RequestError as error:
            # The message may contain addresses, which unauthenticated clients should not see.
            return error.code.name.lower()
        # The leader may have been lost and replaced while the read was waiting. This process only
        # learns of the new leader when it next polls the node, and holds calls back until then. So
        # a successful read is not enough to report that it is ready.
        return "" if self._node.has_leader else "no leader"


async def send_heartbeats(call_stats: CallStats) -> None:
    """Show the node that the event loop is running, and report call statistics, until cancelled."""
    while True:
        with suppress(OSError):  # The node has exited.
            os.write(sys.stdout.fileno(), HEARTBEAT + call_stats.take_report())
        await asyncio.sleep(HEARTBEAT_S)
