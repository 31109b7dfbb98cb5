"""Decides whose turn it is when clients ask for more than a node can do at once.

This is hierarchical fair queuing. The users that have something waiting share the node equally, and
the connections of a user share its part. So a flood delays only its sender, a user gains nothing by
many connections, and what costs little hardly waits.

Urgent items, which are lease renewals, go before the other items of the same user. They are charged
to that user like any other, so a sender takes nothing from others by choosing them.
"""

from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush, heapreplace
from typing import Generic, TypeVar

T = TypeVar("T")
K = TypeVar("K")

# The cost by which a user's urgent items may get ahead of its others. Beyond it, both kinds get
# half. Without security all clients are one user, and strict priority would let one starve them.
URGENT_LEAD_MAX = 4_096

Flow = tuple[bytes, bool]  # a connection, and whether these are its urgent items


class _Schedule(Generic[K]):
    """Orders competitors, either users or flows, so that each is served an equal cost.

    A competitor is due when its next item would be finished at an equal share of the speed. The
    clock counts the cost that was served, but never passes a waiting competitor. Otherwise a
    newcomer would wait for all those whose cost was underestimated.
    """

    def __init__(self) -> None:
        self.heap: list[tuple[int, K, int]] = []  # when it is due, who, and the expected cost
        self._clock = 0

    def add(self, key: K, expected: int, debt: int) -> None:
        due = self._clock + (expected + debt) * (len(self.heap) + 1)
        heappush(self.heap, (due, key, expected))

    def charge_first(self, cost: int, next_expected: int | None) -> int:
        """Charge the first competitor for an item, and remove it unless it has a next one.

        Returns:
            The debt with which it leaves: what the item has cost beyond the estimate.
        """
        heap = self.heap
        due, key, expected = heap[0]
        debt = 0
        if next_expected is None:
            heappop(heap)
            debt = max(cost - expected, 0)
        else:
            due += (cost - expected + next_expected) * len(heap)
            heapreplace(heap, (due, key, next_expected))
        self._clock += cost
        if heap and heap[0][0] < self._clock:
            self._clock = heap[0][0]
        return debt

    def keep(self, is_wanted: Callable[[K], bool]) -> None:
        self.heap = [each for each in self.heap if is_wanted(each[1])]
        heapify(self.heap)


class _User:
    """The flows of one user."""

    def __init__(self) -> None:
        self.urgent: _Schedule[Flow] = _Schedule()
        self.regular: _Schedule[Flow] = _Schedule()
        self.urgent_lead = 0

    def next_schedule(self) -> _Schedule[Flow]:
        """Return the schedule to serve next. It is empty only if both are."""
        if not self.regular.heap or (self.urgent.heap and self.urgent_lead < URGENT_LEAD_MAX):
            return self.urgent
        return self.regular


class Queued(Generic[T]):
    """A waiting item, the user who pays for it, and its expected cost."""

    def __init__(self, item: T, name: str, cost: int) -> None:
        self.item = item
        self.name = name
        self.cost = cost


class FairQueue(Generic[T]):
    """The queue. `flows` has the waiting items, and is empty if there are none.

    Args:
        serve: Handles an item whose turn has come, and returns its actual cost. What exceeds the
            expected cost delays the next item of its flow and of its user.
    """

    def __init__(self, serve: Callable[[T], int]) -> None:
        self.flows: dict[Flow, deque[Queued[T]]] = {}
        self._serve = serve
        self._users: dict[str, _User] = {}
        self._schedule: _Schedule[str] = _Schedule()
        # Of those with nothing waiting. Otherwise, sending one item at a time would avoid them.
        self._flow_debts: dict[Flow, int] = {}
        self._user_debts: dict[str, int] = {}

    def add(self, flow: Flow, name: str, item: T, cost: int) -> None:
        """Let an item of the user `name` wait after the others of its flow, at an expected cost."""
        queued = Queued(item, name, cost)
        if flow in self.flows:
            self.flows[flow].append(queued)
        else:
            self.flows[flow] = deque([queued])
            self._schedule_flow(flow, queued)

    def serve(self, budget: int) -> None:
        """Serve items until they have cost at least `budget`, or none is left."""
        while budget > 0 and self.flows:
            _due, name, _expected = self._schedule.heap[0]
            user = self._users[name]
            schedule = user.next_schedule()
            _due, flow, _expected = schedule.heap[0]
            items = self.flows[flow]
            cost = self._serve(items.popleft().item)
            budget -= cost

            has_more = bool(items) and items[0].name == name
            if debt := schedule.charge_first(cost, items[0].cost if has_more else None):
                self._flow_debts[flow] = debt
            if schedule is user.regular:
                user.urgent_lead = max(user.urgent_lead - cost, 0)
            elif user.regular.heap:
                user.urgent_lead += cost

            if following := user.next_schedule().heap:
                _due, _flow, expected = following[0]
                self._schedule.charge_first(cost, expected)
            else:
                self._user_debts[name] = self._schedule.charge_first(cost, None)
                del self._users[name]

            if not items:
                del self.flows[flow]
            elif not has_more:  # the connection has authenticated, so another user pays from here
                self._schedule_flow(flow, items[0])
        if not self.flows:
            self._user_debts.clear()

    def keep(self, is_wanted: Callable[[T], bool]) -> None:
        """Remove all items but those that are wanted. This looks at each item once."""
        for flow, items in list(self.flows.items()):
            self.flows[flow] = deque([each for each in items if is_wanted(each.item)])
            if not self.flows[flow]:
                del self.flows[flow]
        for name, user in list(self._users.items()):
            for schedule in (user.urgent, user.regular):
                schedule.keep(lambda each: each in self.flows)
            if not user.next_schedule().heap:
                del self._users[name]
        self._schedule.keep(lambda each: each in self._users)

    def forget_debts(self, connections: set[bytes]) -> None:
        """Forget what closed connections owe. Their users still owe it."""
        for connection in connections:
            for is_urgent in (False, True):
                self._flow_debts.pop((connection, is_urgent), 0)

    def _schedule_flow(self, flow: Flow, first: Queued[T]) -> None:
        if first.name not in self._users:
            self._users[first.name] = _User()
            self._schedule.add(first.name, first.cost, self._user_debts.pop(first.name, 0))
        user = self._users[first.name]
        _connection, is_urgent = flow
        schedule = user.urgent if is_urgent else user.regular
        schedule.add(flow, first.cost, self._flow_debts.pop(flow, 0))
