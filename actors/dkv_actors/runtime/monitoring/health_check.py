"""Probes a running node, for /livez and /readyz."""

import time
from collections.abc import Callable

from dkv_actors.core.health import (
    EVENT_LOOP,
    PARTS,
    PROBE_CACHE_S,
    PROBE_TIMEOUT_S,
    ReadinessResult,
    stall_problem,
)
from dkv_actors.core.messages.messages import Probe


class StartupHealthCheck:
    """Replaces `HealthCheck` until the event loop runs. The node is live, but not ready.

    Attributes:
        reason: Why the node is not ready.
    """

    reason = "the node is starting and still loading its data"

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        """Return each check's problem, or "". Only "read", the linearizable read check, fails."""
        return {check: self.reason if check == "read" else "" for check in checks}


class HealthCheck:
    """Sends one probe at a time through the node, and caches its result briefly.

    There is a check for each part of the node that can hang, such as the event loop or the log
    writer (`dkv_actors.core.health.PARTS`). The check fails if the part has made no progress for
    seconds. The check "loop" also requires that the probe reached the gateway. The check "read"
    requires that the probe's linearizable read succeeded.

    Args:
        send_probe: Sends a probe to the gateway.
        get_result: Returns the result of the gateway's latest probe.
        stalled: Returns the names of the parts that are making no progress.
        timeout_s: How long to wait for the result.
    """

    def __init__(
        self,
        send_probe: Callable[[Probe], None],
        get_result: Callable[[], ReadinessResult],
        stalled: Callable[[], list[str]],
        timeout_s: float = PROBE_TIMEOUT_S,
    ) -> None:
        self._send_probe = send_probe
        self._get_result = get_result
        self._stalled = stalled
        self._timeout_s = timeout_s
        self._probe_id = 0
        self._probe_sent_s = 0.0
        self._last_pending_s = 0.0  # When `problems` last returned None.

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        """Return each check's problem ("" if it passes), or None while the probe is in flight."""
        now_s = time.monotonic()
        has_timed_out = now_s >= self._probe_sent_s + self._timeout_s + PROBE_CACHE_S
        is_stale = now_s >= max(self._probe_sent_s, self._last_pending_s) + PROBE_CACHE_S
        if has_timed_out or is_stale:
            self._probe_id += 1
            self._probe_sent_s = now_s
            self._send_probe(Probe(self._probe_id))
        probe_id, read_problem = self._get_result()
        results = {part: "" for part in PARTS if part != EVENT_LOOP}
        if probe_id == self._probe_id:
            results[EVENT_LOOP] = ""
            if read_problem is not None:
                results["read"] = read_problem
        results |= {part: f"the node {stall_problem(part)}" for part in self._stalled()}
        can_wait = now_s < self._probe_sent_s + self._timeout_s
        if can_wait and not all(check in results for check in checks):
            self._last_pending_s = now_s
            return None
        timeout_problem = f"health check timed out after {self._timeout_s:g}s"
        return {check: results.get(check, timeout_problem) for check in checks}
