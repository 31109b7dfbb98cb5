"""Counts answered requests by result, measures how long they took, and logs slow ones.

A log line never contains keys or values. This code runs once per request, so a normal request costs
only a few additions here; texts are made only for requests that failed or were slow.
"""

from collections import defaultdict

from dkv.counters import Histogram
from dkv.errors import Code
from dkv.limits import MS, SECOND
from dkv.protocol.ops import OPERATIONS, UNKNOWN
from dkv_actors.gateway.pending import PendingRequest
from dkv_actors.gateway.turn import Turn

ROUTES = ("write", "read", "lead", "here")
_DONE = Code.OK  # a plain name, because access to an enum's member is slow


class RequestStats:
    """The statistics of a node. Requests that take longer than `slow_us` are logged, at most one
    per second (0: none is)."""

    def __init__(self, slow_us: int) -> None:
        self.durations = {route: Histogram() for route in ROUTES}
        self.done: dict[str, int] = dict.fromkeys((*OPERATIONS, UNKNOWN), 0)
        self.failed: defaultdict[tuple[str, str], int] = defaultdict(int)  # by op and code
        self.slow = 0
        self._slow_us = slow_us or 2**62
        self._logged_us = -SECOND
        self._left_out = 0

    def answered(
        self,
        pending: PendingRequest,
        turn: Turn,
        code: Code = _DONE,
        codes: dict[int | None, Code] | None = None,
    ) -> None:
        """Count operations that were answered with `code`, and some with their own of `codes`, by
        place. Log them if they were slow."""
        if code is _DONE and codes is None:
            done = self.done
            for name in pending.names:
                done[name] += 1
        else:
            for place, name in enumerate(pending.names):
                ended = codes.get(place, code) if codes else code
                self.failed[name, ended.name.lower()] += 1
        operation = pending.operation
        if operation.is_long_poll:
            return
        took_us = turn.now.us - pending.since_us
        durations = self.durations[operation.route]
        durations.counts[took_us.bit_length()] += 1  # as `Histogram.add`, without a call's cost
        durations.sum_us += took_us
        if took_us > self._slow_us:
            self._log_slow(pending, code, turn)

    def counts(self) -> dict[tuple[str, str], int]:
        """The number of requests by op and outcome (`ok`, or the error code's name)."""
        counts = self.failed.copy()
        for op, count in self.done.copy().items():
            if count:
                counts[op, "ok"] += count
        return counts

    def took(self) -> dict[str, list[int]]:
        """Durations by the path of a request, as `Histogram` counts them."""
        return {route: histogram.trimmed_counts for route, histogram in self.durations.items()}

    def _log_slow(self, pending: PendingRequest, code: Code, turn: Turn) -> None:
        now_us = turn.now.us
        self.slow += 1
        if now_us - self._logged_us < SECOND:
            self._left_out += 1
            return
        others = f" (and {self._left_out} more since the last such line)" if self._left_out else ""
        message = (
            f"{pending.operation.name} by {pending.principal.name} took "
            f"{_ms(now_us - pending.since_us)} and ended with {code.name.lower()}: "
            f"{_stages(pending, now_us)}{others}"
        )
        self._logged_us = now_us
        self._left_out = 0
        turn.log("warning", "slow_request", message, b"%d" % pending.reply_to.id)


def _stages(pending: PendingRequest, now_us: int) -> str:
    """Where the time went, up to the stage that the request reached. After retries, the stages of
    the last attempt."""
    since_us = pending.since_us
    posted_us = pending.posted_us
    ready_us = pending.ready_us
    if not posted_us:
        return f"{_ms(now_us - since_us)} at the gateway"
    waited = f"{_ms(posted_us - since_us)} at the gateway"
    agreed = "commit" if pending.operation.route == "write" else "leader"
    if ready_us < posted_us:
        return f"{waited}, {_ms(now_us - posted_us)} waiting for the {agreed}"
    return (
        f"{waited}, {_ms(ready_us - posted_us)} waiting for the {agreed}, "
        f"{_ms(now_us - ready_us)} in the state machine"
    )


def _ms(us: int) -> str:
    return f"{us / MS:,.0f} ms"
