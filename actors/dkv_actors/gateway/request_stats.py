"""Count requests by outcome, measure their latency, and log slow requests.

This code runs for every request, so it formats strings only for failed or slow requests. The log
lines never contain keys or values.
"""

from collections import defaultdict

from dkv._errors import Code
from dkv._limits import MS, NEVER_US, SECOND
from dkv._protocol.ops import OPERATIONS, UNKNOWN_OPERATION
from dkv_actors.core.counters import Histogram
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.requests import PendingRequest

ROUTES = ("write", "read", "leader", "local")
_CONSENSUS_FAILURES = (Code.TIMEOUT, Code.NO_LEADER, Code.NOT_LEADER)
_OK = Code.OK  # Looking up an enum member is too slow to do for every request.


class RequestStats:
    """The request statistics of a node.

    Args:
        slow_us: Log requests that take longer than this, at most one per second. 0 disables this.

    Attributes:
        durations: The latency histograms, by route.
        slow_count: The number of slow requests, whether they were logged or not.
        failed_writes: The number of write operations that timed out or found no leader.
    """

    def __init__(self, slow_us: int) -> None:
        self.durations = {route: Histogram() for route in ROUTES}
        self.slow_count = 0
        self.failed_writes = 0
        # Operations of fully successful requests, by operation name.
        self._success_counts = dict.fromkeys((*OPERATIONS, UNKNOWN_OPERATION), 0)
        # Operations of all other requests, by operation name and outcome.
        self._outcome_counts: defaultdict[tuple[str, str], int] = defaultdict(int)
        self._slow_us = slow_us or NEVER_US
        self._last_logged_us = -SECOND
        self._suppressed_count = 0

    def record(
        self,
        request: PendingRequest,
        context: GatewayContext,
        code: Code = Code.OK,
        codes_by_index: dict[int | None, Code] | None = None,
    ) -> None:
        """Record a finished request.

        Args:
            request: The request.
            context: Provides the time and the log output.
            code: The outcome of the request.
            codes_by_index: The outcomes of individual operations that differ from `code`.
        """
        if code is _OK and codes_by_index is None:
            for name in request.op_names:
                self._success_counts[name] += 1
        else:
            for index, name in enumerate(request.op_names):
                outcome = codes_by_index.get(index, code) if codes_by_index else code
                self._outcome_counts[name, outcome.name.lower()] += 1
                if outcome in _CONSENSUS_FAILURES and request.kind.route == "write":
                    self.failed_writes += 1
        if request.kind.is_long_poll:
            return
        duration_us = context.now.us - request.received_us
        self.durations[request.kind.route].add(duration_us)
        if duration_us > self._slow_us:
            self._log_slow_request(request, code, context)

    def counts(self) -> dict[tuple[str, str], int]:
        """Return the operation counts by name and outcome ("ok" or an error code). Thread-safe."""
        counts = self._outcome_counts.copy()
        for name, count in self._success_counts.copy().items():
            if count:
                counts[name, "ok"] += count
        return counts

    def duration_buckets(self) -> dict[str, list[int]]:
        """Return the bucket counts of each route's latency histogram."""
        return {route: histogram.trimmed_counts for route, histogram in self.durations.items()}

    def _log_slow_request(
        self, request: PendingRequest, code: Code, context: GatewayContext
    ) -> None:
        now_us = context.now.us
        self.slow_count += 1
        if now_us - self._last_logged_us < SECOND:
            self._suppressed_count += 1
            return
        message = (
            f"{request.kind.name} by {request.principal.name} took "
            f"{_format_ms(now_us - request.received_us)} (result: {code.name.lower()}): "
            f"{_format_stages(request, now_us)}"
        )
        if self._suppressed_count:
            message += f" ({self._suppressed_count} similar messages suppressed)"
        self._last_logged_us = now_us
        self._suppressed_count = 0
        context.log("warning", "slow_request", message, b"%d" % request.reply_to.message_id)


def _format_stages(request: PendingRequest, now_us: int) -> str:
    """Describe how long the request's last attempt spent in each stage that it reached."""
    if not request.sent_us:
        return f"{_format_ms(now_us - request.received_us)} at the gateway"
    gateway_stage = f"{_format_ms(request.sent_us - request.received_us)} at the gateway"
    event = "commit" if request.kind.route == "write" else "leader"
    if request.ready_us < request.sent_us:
        return f"{gateway_stage}, {_format_ms(now_us - request.sent_us)} waiting for the {event}"
    return (
        f"{gateway_stage}, "
        f"{_format_ms(request.ready_us - request.sent_us)} waiting for the {event}, "
        f"{_format_ms(now_us - request.ready_us)} in the state machine"
    )


def _format_ms(duration_us: int) -> str:
    return f"{duration_us / MS:,.0f} ms"
