"""Decides whose turn it is when clients ask for more than a node can do at once.

This is weighted fair queuing. Each connection has a line. The certificate names that have something
waiting share the node equally, and the lines of a name share its part. So a flood delays only its
sender, a name gains nothing by many connections, and what costs little hardly waits.

The first item of a line is due when it would have been served with the line's part of the node, and
the item that is due first is served first. The queue's clock counts the cost that it has served,
but never passes an item that waits: a newcomer is not put behind all whose cost was underrated.
"""

from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

T = TypeVar("T")


class FairQueue(Generic[T]):
    """`serve` handles an item whose turn has come, and returns what it has cost. `lines` has the
    waiting items of each line with their expected costs. What an item costs beyond that delays the
    line's next item; `debts` keeps it for lines that are empty."""

    def __init__(self, serve: Callable[[T], int]) -> None:
        self.lines: dict[bytes, deque[tuple[T, int]]] = {}
        self.debts: dict[bytes, int] = {}
        self._serve = serve
        self._names: dict[str, int] = {}  # how many lines each has
        self._due: list[tuple[int, bytes, str]] = []  # a heap of (clock, line, name)
        self._clock = 0

    def add(self, line: bytes, name: str, item: T, cost: int) -> None:
        """Let an item wait behind the others of its line. `cost` is what it is expected to cost."""
        if line in self.lines:
            self.lines[line].append((item, cost))
            return
        self.lines[line] = deque([(item, cost)])
        self._names[name] = self._names.get(name, 0) + 1
        self._schedule(line, name, self._clock, cost + self.debts.pop(line, 0))

    def serve(self, budget: int) -> None:
        """Serve items until they have cost at least `budget`, or none is left."""
        while budget > 0 and self._due:
            due, line, name = heappop(self._due)
            items = self.lines[line]
            item, expected = items.popleft()
            cost = self._serve(item)
            debt = max(cost - expected, 0)
            if items:
                self._schedule(line, name, due, items[0][1] + debt)
            else:
                self._close(line, name)
                if debt:
                    self.debts[line] = debt
            self._clock += cost
            if self._due:
                self._clock = min(self._clock, self._due[0][0])
            budget -= cost

    def keep(self, is_wanted: Callable[[T], bool]) -> None:
        """Remove all items but those that are wanted. This looks at each item once."""
        for _due, line, name in self._due:
            self.lines[line] = deque([each for each in self.lines[line] if is_wanted(each[0])])
            if not self.lines[line]:
                self._close(line, name)
        self._due = [each for each in self._due if each[1] in self.lines]
        heapify(self._due)

    def _schedule(self, line: bytes, name: str, start: int, cost: int) -> None:
        heappush(self._due, (start + cost * self._names[name] * len(self._names), line, name))

    def _close(self, line: bytes, name: str) -> None:
        del self.lines[line]
        if others := self._names.pop(name) - 1:
            self._names[name] = others
