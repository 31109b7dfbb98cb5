"""Probes a running node, for /livez and /readyz."""

import time
from collections.abc import Callable

from dkv.health import EVENT_LOOP, PARTS, PROBE_CACHE_S, PROBE_TIMEOUT_S, stall_problem
from dkv.messages.messages import Probe
from dkv_actors.gateway.readiness import ReadinessProbe


class StartupHealthCheck:
    """Stands in for `HealthCheck` until the event loop runs: the node is alive, and `why` says why
    it is not ready."""

    reason = "it reads its files"

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        return {check: self.reason if check == "read" else "" for check in checks}


class HealthCheck:
    """Probes the node, one probe at a time. A result is repeated for a quarter of a second. `ask`
    sends a probe to the gateway, whose `readiness` shows the result. `stalled` returns the node's
    stalled parts. Each part (`dkv.health`) is a check, and the probe decides these two:

        loop   The event loop has given the gateway a turn.
        read   A linearizable read was answered.
    """

    def __init__(
        self,
        ask: Callable[[Probe], None],
        readiness: ReadinessProbe,
        stalled: Callable[[], list[str]],
        timeout_s: float = PROBE_TIMEOUT_S,
    ) -> None:
        self._ask = ask
        self._readiness = readiness
        self._stalled = stalled
        self._timeout_s = timeout_s
        self._number = 0
        self._began_s = self._awaited_s = 0.0  # the second: when a request last had to wait

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        """For each check, what is wrong; empty text if nothing is. None: ask again in a moment."""
        now_s = time.monotonic()
        is_over = now_s >= self._began_s + self._timeout_s + PROBE_CACHE_S
        if is_over or now_s >= max(self._began_s, self._awaited_s) + PROBE_CACHE_S:
            self._number = self._number + 1
            self._began_s = now_s
            self._ask(Probe(self._number))
        number, read = self._readiness.result
        found = {part: "" for part in PARTS if part != EVENT_LOOP}
        if number == self._number:
            found[EVENT_LOOP] = ""
            if read is not None:
                found["read"] = read
        found |= {part: f"it {stall_problem(part)}" for part in self._stalled()}
        is_early = now_s < self._began_s + self._timeout_s
        if is_early and not all(check in found for check in checks):
            self._awaited_s = now_s
            return None
        silence = f"no answer within {self._timeout_s:g} s"
        return {check: found.get(check, silence) for check in checks}
