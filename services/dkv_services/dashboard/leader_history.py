"""The timeline of Raft leaders since the dashboard started."""

from collections import deque
from collections.abc import Sequence

from dkv_services.dashboard.payloads import LeaderPeriod

MAX_PERIODS = 200


class LeaderHistory:
    """The latest periods in which the term and the leader stayed the same.

    Attributes:
        version: Incremented whenever a period starts.
    """

    def __init__(self) -> None:
        self._periods: deque[LeaderPeriod] = deque(maxlen=MAX_PERIODS)
        self.version = 0

    def update(self, reports: Sequence[tuple[int, str]], now_ms: int) -> None:
        """Start a new period if the term or the leader has changed.

        The highest reported term wins. A term has at most one leader, so one node's report of that
        leader is enough, even if other nodes do not know the leader yet.

        Args:
            reports: The term and leader according to each reachable node. An unknown leader is "".
            now_ms: The current Unix time.
        """
        term = max((node_term for node_term, _leader in reports), default=0)
        leader = next((name for node_term, name in reports if node_term == term and name), "")
        if self._periods:
            current_period = self._periods[-1]
            term = term or current_period["term"]
            if term == current_period["term"] and leader == current_period["leader"]:
                return
            current_period["until"] = now_ms
        elif not term:
            return  # No node has reported a term yet.
        self._periods.append({"term": term, "leader": leader, "since": now_ms, "until": None})
        self.version += 1

    @property
    def periods(self) -> list[LeaderPeriod]:
        """The periods, oldest first."""
        return list(self._periods)
