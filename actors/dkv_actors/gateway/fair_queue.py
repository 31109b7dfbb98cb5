"""Hierarchical fair queuing, for when clients request more than a node can do at once.

Users with queued items share the node equally, and a user's connections split that user's share.
A flood therefore delays only its sender, extra connections gain nothing, and cheap items hardly
wait. An item's cost is the amount of work that serving it takes, in a unit chosen by the caller.

Urgent items, which are lease renewals, overtake the other items of the same user. They are charged
to that user like any other item, so marking items as urgent takes nothing from other users.
"""

import math
from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple

from msgspec import Struct

# The total cost of urgent items that may be served while the same user's regular items wait. Beyond
# that, the two kinds split the user's share equally. Strict priority would let one client starve
# the others in insecure mode, where all clients count as one user.
MAX_URGENT_LEAD = 4_096


class Flow(NamedTuple):
    """Identifies a FIFO sequence of items: the urgent or the regular items of one connection."""

    client: bytes  # The connection's ZeroMQ routing id.
    is_urgent: bool


class _HeapEntry[K](Struct, order=True):
    finish_time: int
    key: K
    expected_cost: int


class _Schedule[K]:
    """Orders competitors, either users or flows, so that each is served an equal cost.

    The schedule has a virtual clock, which advances by the cost of each item served. With N
    competitors, each gets 1/N of the service, so an item of cost C takes C * N of virtual time. The
    competitor whose next item would finish first is served first.

    Items that cost more than expected could push the clock past the finish times of waiting
    competitors. A newcomer starts at the clock's time, so it would wait behind all of them. The
    clock therefore never advances beyond the earliest finish time.
    """

    def __init__(self) -> None:
        self.heap: list[_HeapEntry[K]] = []
        self._virtual_time = 0

    def add(self, key: K, expected_cost: int, debt: int) -> None:
        # `debt` is the cost by which the competitor's previous item exceeded its estimate.
        finish_time = self._virtual_time + (expected_cost + debt) * (len(self.heap) + 1)
        heappush(self.heap, _HeapEntry(finish_time, key, expected_cost))

    def charge_first(self, cost: int, next_cost: int | None) -> int:
        """Charge the first competitor for an item.

        Args:
            cost: The actual cost of the item.
            next_cost: The expected cost of the competitor's next item. None removes the competitor.

        Returns:
            The debt of a removed competitor: how far the item's cost exceeded the estimate.
        """
        heap = self.heap
        first = heap[0]
        excess_cost = cost - first.expected_cost
        debt = 0
        if next_cost is None:
            heappop(heap)
            debt = max(excess_cost, 0)
        else:
            finish_time = first.finish_time + (excess_cost + next_cost) * len(heap)
            heapreplace(heap, _HeapEntry(finish_time, first.key, next_cost))
        self._virtual_time += cost
        if heap:
            self._virtual_time = min(self._virtual_time, heap[0].finish_time)
        return debt

    def retain(self, predicate: Callable[[K], bool]) -> None:
        self.heap = [entry for entry in self.heap if predicate(entry.key)]
        heapify(self.heap)


class _User:
    """The flows of one user."""

    def __init__(self) -> None:
        self.urgent: _Schedule[Flow] = _Schedule()
        self.regular: _Schedule[Flow] = _Schedule()
        self.urgent_lead = 0

    def next_schedule(self) -> _Schedule[Flow]:
        """Return the schedule to serve next. It is empty only if both schedules are empty."""
        if not self.regular.heap or (self.urgent.heap and self.urgent_lead < MAX_URGENT_LEAD):
            return self.urgent
        return self.regular


class _QueueEntry[T](Struct):
    item: T
    user_name: str
    expected_cost: int


class FairQueue[T]:
    """A queue that is fair between users, and between the connections of each user.

    Args:
        serve: Handles a dequeued item and returns its actual cost. Any excess over the expected
            cost is a debt, which delays the next item of the same flow and of the same user.

    Attributes:
        flows: The queued entries by flow. The dict is empty if nothing is queued.
    """

    def __init__(self, serve: Callable[[T], int]) -> None:
        self.flows: dict[Flow, deque[_QueueEntry[T]]] = {}
        self._serve = serve
        self._users: dict[str, _User] = {}
        self._schedule: _Schedule[str] = _Schedule()
        # Idle flows and users keep their excess cost as a debt. Otherwise a client could avoid
        # paying for it by sending one item at a time.
        self._flow_debts: dict[Flow, int] = {}
        self._user_debts: dict[str, int] = {}

    def add(self, flow: Flow, user_name: str, item: T, expected_cost: int) -> None:
        """Append an item to a flow, at the expense of the given user."""
        entry = _QueueEntry(item, user_name, expected_cost)
        if flow in self.flows:
            self.flows[flow].append(entry)
        else:
            self.flows[flow] = deque([entry])
            self._schedule_flow(flow, entry)

    def items(self) -> list[T]:
        """Return all queued items."""
        return [entry.item for entries in self.flows.values() for entry in entries]

    def serve(self, budget: int, max_cost: float = math.inf) -> int:
        """Serve items until their total cost reaches `budget`, or the queue is empty.

        Args:
            budget: The total cost to serve. The last item may exceed it.
            max_cost: Stop early if the next item is expected to cost more than this.

        Returns:
            The rest of the budget, which is negative if it was exceeded.
        """
        while budget > 0 and self.flows:
            user_name = self._schedule.heap[0].key
            user = self._users[user_name]
            schedule = user.next_schedule()
            flow = schedule.heap[0].key
            entries = self.flows[flow]
            if entries[0].expected_cost > max_cost:
                break
            cost = self._serve(entries.popleft().item)
            budget -= cost

            has_next = bool(entries) and entries[0].user_name == user_name
            if debt := schedule.charge_first(cost, entries[0].expected_cost if has_next else None):
                self._flow_debts[flow] = debt
            if schedule is user.regular:
                user.urgent_lead = max(user.urgent_lead - cost, 0)
            elif user.regular.heap:
                user.urgent_lead += cost

            if next_flows := user.next_schedule().heap:
                self._schedule.charge_first(cost, next_flows[0].expected_cost)
            else:
                self._user_debts[user_name] = self._schedule.charge_first(cost, None)
                del self._users[user_name]

            if not entries:
                del self.flows[flow]
            elif not has_next:
                # The connection has authenticated, so its next items belong to a different user.
                self._schedule_flow(flow, entries[0])
        if not self.flows:
            self._user_debts.clear()
        return budget

    def retain(self, predicate: Callable[[T], bool]) -> None:
        """Remove the items for which `predicate` is false."""
        for flow, entries in list(self.flows.items()):
            self.flows[flow] = deque(entry for entry in entries if predicate(entry.item))
            if not self.flows[flow]:
                del self.flows[flow]
        for user_name, user in list(self._users.items()):
            for schedule in (user.urgent, user.regular):
                schedule.retain(lambda flow: flow in self.flows)
            if not user.next_schedule().heap:
                del self._users[user_name]
        self._schedule.retain(lambda user_name: user_name in self._users)

    def forget_debts(self, clients: set[bytes]) -> None:
        """Forget the debts of closed connections. The debts of their users remain."""
        for client in clients:
            for is_urgent in (False, True):
                self._flow_debts.pop(Flow(client, is_urgent), 0)

    def _schedule_flow(self, flow: Flow, head: _QueueEntry[T]) -> None:
        user_name = head.user_name
        if user_name not in self._users:
            self._users[user_name] = _User()
            self._schedule.add(user_name, head.expected_cost, self._user_debts.pop(user_name, 0))
        user = self._users[user_name]
        schedule = user.urgent if flow.is_urgent else user.regular
        schedule.add(flow, head.expected_cost, self._flow_debts.pop(flow, 0))
