"""Tests for the fair queue, which gives equal shares to users and to each user's connections.

A flow is the queue of one connection's urgent or regular items. Urgent items, such as lease
renewals, may get ahead of regular items by a total cost of `MAX_URGENT_LEAD`.
"""

from collections import Counter
from typing import NamedTuple

import pytest

from dkv_actors.gateway.fair_queue import MAX_URGENT_LEAD, FairQueue, Flow


class Item(NamedTuple):
    """A queued item: the connection that sent it, and the actual cost of serving it."""

    client: bytes
    cost: int


class QueueHarness:
    """Wraps a `FairQueue` and records the order in which it serves items."""

    def __init__(self) -> None:
        self.served_items: list[Item] = []
        self.queue: FairQueue[Item] = FairQueue(self._serve_item)

    def _serve_item(self, item: Item) -> int:
        self.served_items.append(item)
        return item.cost

    def add(self, client: bytes, user: str, cost: int, count: int = 1, estimate: int = 0) -> None:
        """Queue `count` items. They are urgent if the client is named "urgent".

        `estimate` is the cost that the queue assumes in advance, by default the actual cost.
        """
        flow = Flow(client, is_urgent=client == b"urgent")
        for _ in range(count):
            self.queue.add(flow, user, Item(client, cost), estimate or cost)

    def serve(self, budget: int) -> Counter[bytes]:
        """Serve items until the budget is spent, and return the total cost per connection."""
        self.served_items.clear()
        self.queue.serve(budget)
        costs: Counter[bytes] = Counter()
        for item in self.served_items:
            costs[item.client] += item.cost
        return costs


@pytest.mark.ci
def test_connections_get_equal_shares_regardless_of_item_cost() -> None:
    harness = QueueHarness()
    harness.add(b"small", "anna", cost=1, count=20_000)
    harness.add(b"large", "anna", cost=500, count=40)
    costs = harness.serve(20_000)
    assert abs(costs[b"small"] - costs[b"large"]) <= 1_000


def test_user_gains_nothing_from_many_connections() -> None:
    harness = QueueHarness()
    harness.add(b"one", "bert", cost=10, count=2_000)
    for number in range(150):
        harness.add(b"%d" % number, "anna", cost=10, count=100)
    assert 8_500 <= harness.serve(20_000)[b"one"] <= 11_500


def test_cheap_item_waits_for_few_expensive_items_of_same_user() -> None:
    harness = QueueHarness()
    for number in range(150):
        harness.add(b"%d" % number, "anna", cost=1_024, count=5)
    for _ in range(300):
        harness.add(b"small", "anna", cost=1)
        assert b"small" in harness.serve(2 * 1_024 + 1)


def test_connection_is_charged_actual_cost_of_underestimated_items() -> None:
    harness = QueueHarness()
    harness.add(b"honest", "anna", cost=1, count=10_000)
    harness.add(b"costly", "anna", cost=100, count=10_000, estimate=1)
    assert harness.serve(10_000)[b"costly"] <= 5_100


def test_excess_cost_is_remembered_while_connection_has_no_items() -> None:
    harness = QueueHarness()
    harness.add(b"honest", "anna", cost=1, count=10_000)
    costs: Counter[bytes] = Counter()
    while costs.total() < 10_000:
        if Flow(b"costly", is_urgent=False) not in harness.queue.flows:
            harness.add(b"costly", "anna", cost=100, estimate=1)
        costs += harness.serve(1)
    assert costs[b"costly"] <= 5_100


def test_urgent_items_go_first_without_starving_others() -> None:
    harness = QueueHarness()
    harness.add(b"regular", "anna", cost=8, count=2_000)
    harness.add(b"urgent", "anna", cost=8, count=2_000)
    assert harness.serve(MAX_URGENT_LEAD) == {b"urgent": MAX_URGENT_LEAD}
    assert harness.serve(1_600) == {b"urgent": 800, b"regular": 800}


def test_user_gains_nothing_from_urgent_items() -> None:
    harness = QueueHarness()
    for client, user in ((b"regular", "anna"), (b"urgent", "anna"), (b"other", "bert")):
        harness.add(client, user, cost=10, count=2_000)
    assert harness.serve(20_000)[b"other"] >= 9_900


def test_user_gains_nothing_from_underestimated_items_on_new_connections() -> None:
    harness = QueueHarness()
    harness.add(b"honest", "bert", cost=100, count=100)
    for number in range(100):
        harness.add(b"%d" % number, "anna", cost=1_000, estimate=1)
    assert harness.serve(10_000)[b"honest"] >= 4_000


def test_connection_keeps_item_order_when_its_user_changes() -> None:
    harness = QueueHarness()
    harness.add(b"new", "anonymous", cost=50)
    harness.add(b"new", "anna", cost=1)
    harness.queue.serve(100)
    assert harness.served_items == [Item(b"new", 50), Item(b"new", 1)]


def test_retain_leaves_no_state_for_removed_items() -> None:
    harness = QueueHarness()
    for cost in (1, 2, 3):
        harness.add(b"c1", "anna", cost)
    harness.add(b"c2", "bert", cost=2, count=5)
    harness.queue.retain(lambda item: item.cost != 2)
    harness.queue.serve(100)
    assert harness.served_items == [Item(b"c1", 1), Item(b"c1", 3)]
    assert (harness.queue.flows, harness.queue._users) == ({}, {})
