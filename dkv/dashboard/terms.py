"""The past leaders since the dashboard's start, as stretches of one term and one leader each.

Owns: how the reports of several nodes are combined.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

STRETCHES_MAX = 200


class Terms:
    """The newest `STRETCHES_MAX` stretches. `version` grows with each new one."""

    def __init__(self) -> None:
        self._stretches: deque[dict[str, Any]] = deque(maxlen=STRETCHES_MAX)
        self.version = 0

    def update(self, reports: Iterable[tuple[int, str]], now_ms: int) -> None:
        """Take the (term, leader) of every node that answers. The newest term counts, with the
        leader that any node names in it: a term has at most one leader, and some nodes learn of it
        later. A candidate is in a term that has no leader yet."""
        reports = list(reports)
        term = max((t for t, _leader in reports), default=0)
        leader = next((name for t, name in reports if t == term and name), "")
        last = self._stretches[-1] if self._stretches else None
        if last is not None:
            if (term or last["term"], leader) == (last["term"], last["leader"]):
                return
            last["until"] = now_ms
        elif not term:
            return  # nobody has answered yet
        self._stretches.append(
            {"term": term or last["term"] if last else term, "leader": leader}
            | {"since": now_ms, "until": None}
        )
        self.version += 1

    @property
    def stretches(self) -> list[dict[str, Any]]:
        return list(self._stretches)
