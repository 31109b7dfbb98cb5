"""Decides whose turn it is when clients ask for more than a node can do at once.

This is weighted fair queuing. Each connection is a flow. The certificate names that have something
waiting share the node equally, and the flows of a name share its part. So a flood delays only its
sender, a name gains nothing by many connections, and what costs little hardly waits.

The first item of a flow is due when it would have been served with the flow's part of the node, and
the item that is due first is served first. The queue's clock counts the cost that it has served,
but never passes an item that waits: a newcomer is not put behind all whose cost was underrated.
"""

from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

T = TypeVar("T")


class FairQueue(Generic[T]):
    """`serve` handles an item whose turn has come, and returns what it has cost. `flows` has the
    waiting items of each flow with their expected costs. What an item costs beyond that delays the
    flow's next item; `debts` keeps it for flows that are empty."""

    def __init__(self, serve: Callable[[T], int]) -> None:
        self.flows: dict[bytes, deque[tuple[T, int]]] = {}
        self.debts: dict[bytes, int] = {}
        self._serve = serve
        self._names: dict[str, int] = {}  # how many flows each has
        self._due: list[tuple[int, bytes, str]] = []  # a heap of (clock, flow, name)
        self._clock = 0

    def add(self, flow: bytes, name: str, item: T, cost: int) -> None:
        """Let an item wait behind the others of its flow. `cost` is what it is expected to cost."""
        if flow in self.flows:
            self.flows[flow].append((item, cost))
            return
        self.flows[flow] = deque([(item, cost)])
        self._names[name] = self._names.get(name, 0) + 1
        self._schedule(flow, name, self._clock, cost + self.debts.pop(flow, 0))

    def serve(self, budget: int) -> None:
        """Serve items until they have cost at least `budget`, or none is left."""
        while budget > 0 and self._due:
            due, flow, name = heappop(self._due)
            items = self.flows[flow]
            item, expected = items.popleft()
            cost = self._serve(item)
            debt = max(cost - expected, 0)
            if items:
                self._schedule(flow, name, due, items[0][1] + debt)
            else:
                self._close(flow, name)
                if debt:
                    self.debts[flow] = debt
            self._clock += cost
            if self._due:
                self._clock = min(self._clock, self._due[0][0])
            budget -= cost

    def keep(self, is_wanted: Callable[[T], bool]) -> None:
        """Remove all items but those that are wanted. This looks at each item once."""
        for _due, flow, name in self._due:
            self.flows[flow] = deque([each for each in self.flows[flow] if is_wanted(each[0])])
            if not self.flows[flow]:
                self._close(flow, name)
        self._due = [each for each in self._due if each[1] in self.flows]
        heapify(self._due)

    def _schedule(self, flow: bytes, name: str, start: int, cost: int) -> None:
        heappush(self._due, (start + cost * self._names[name] * len(self._names), flow, name))

    def _close(self, flow: bytes, name: str) -> None:
        del self.flows[flow]
        if others := self._names.pop(name) - 1:
            self._names[name] = others
