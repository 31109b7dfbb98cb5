"""Probes a running node, for /livez and /readyz."""

import time
from collections.abc import Callable
from typing import Any

from dkv.actors.gateway.readiness import ReadinessProbe
from dkv.letters.messages import Probe
from dkv.limits import SECOND

FRESH_S = 0.25  # how long a result is repeated
_TIMEOUT_S = 2.0


class Starting:
    """Stands in for `HealthCheck` until the event loop runs: the node is alive, and `why` says why
    it is not ready."""

    why = "it reads its files"

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        return {check: self.why if check == "read" else "" for check in checks}


class HealthCheck:
    """Probes the node, one probe at a time. A result is repeated for a quarter of a second. `ask`
    sends a probe to the gateway, whose `readiness` shows the result.

        loop   The event loop has given the gateway a turn.
        log    The log, which may run on another thread, has ended the turn that it was in.
        read   A linearizable read was answered.
    """

    def __init__(
        self,
        ask: Callable[[Probe], None],
        readiness: ReadinessProbe,
        log_facts: Callable[[], dict[str, Any]],
        timeout_s: float = _TIMEOUT_S,
    ) -> None:
        self._ask, self._readiness, self._log_facts = ask, readiness, log_facts
        self._timeout_s = timeout_s
        self._number = 0
        self._began_s = self._awaited_s = 0.0  # the second: when a request last had to wait

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        """For each check, what is wrong; empty text if nothing is. None: ask again in a moment."""
        now_s = time.monotonic()
        is_over = now_s >= self._began_s + self._timeout_s + FRESH_S
        if is_over or now_s >= max(self._began_s, self._awaited_s) + FRESH_S:
            self._number, self._began_s = self._number + 1, now_s
            self._ask(Probe(self._number))
        number, read = self._readiness.result
        found: dict[str, str] = {}
        if number == self._number:
            found = {"loop": ""} if read is None else {"loop": "", "read": read}
        if not 0 < self._log_facts()["turn_began_us"] < self._began_s * SECOND:
            found["log"] = ""
        is_early = now_s < self._began_s + self._timeout_s
        if is_early and not all(check in found for check in checks):
            self._awaited_s = now_s
            return None
        silence = f"no answer within {self._timeout_s:g} s"
        return {check: found.get(check, silence) for check in checks}
