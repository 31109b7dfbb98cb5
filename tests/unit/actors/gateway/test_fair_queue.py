"""The fair queue: equal parts for names, equal parts of these for their lines, and debts."""

from collections import Counter

from dkv_actors.gateway.fair_queue import MAX_URGENT_LEAD, FairQueue, Flow


class Table:
    """A queue whose items are (line, true cost), and the order in which it has served them."""

    def __init__(self) -> None:
        self.served: list[tuple[bytes, int]] = []
        self.queue: FairQueue[tuple[bytes, int]] = FairQueue(self._serve)

    def _serve(self, item: tuple[bytes, int]) -> int:
        self.served.append(item)
        return item[1]

    def add(self, line: bytes, name: str, cost: int, count: int = 1, expected: int = 0) -> None:
        for _ in range(count):
            self.queue.add(Flow(line, line == b"urgent"), name, (line, cost), expected or cost)

    def costs(self, budget: int) -> Counter[bytes]:
        """Serve so much, and return what each line has got."""
        self.served.clear()
        self.queue.serve(budget)
        got: Counter[bytes] = Counter()
        for line, cost in self.served:
            got[line] += cost
        return got


def test_lines_get_the_same_whatever_their_items_cost() -> None:
    table = Table()
    table.add(b"small", "anna", 1, 20_000)
    table.add(b"large", "anna", 500, 40)
    got = table.costs(20_000)
    assert abs(got[b"small"] - got[b"large"]) <= 1_000


def test_a_name_gains_nothing_by_many_lines() -> None:
    table = Table()
    table.add(b"one", "bert", 10, 2_000)
    for number in range(150):
        table.add(b"%d" % number, "anna", 10, 100)
    assert 8_500 <= table.costs(20_000)[b"one"] <= 11_500


def test_what_costs_little_waits_for_few_large_items_of_its_own_name() -> None:
    table = Table()
    for number in range(150):
        table.add(b"%d" % number, "anna", 1_024, 5)
    for _ in range(300):
        table.add(b"small", "anna", 1)
        assert b"small" in table.costs(2 * 1_024 + 1)


def test_what_proves_costly_delays_its_line() -> None:
    table = Table()
    table.add(b"honest", "anna", 1, 10_000)
    table.add(b"costly", "anna", 100, 10_000, expected=1)
    assert table.costs(10_000)[b"costly"] <= 5_100


def test_a_line_keeps_its_debt_while_it_is_empty() -> None:
    table = Table()
    table.add(b"honest", "anna", 1, 10_000)
    got: Counter[bytes] = Counter()
    while got.total() < 10_000:
        if (b"costly", False) not in table.queue.flows:
            table.add(b"costly", "anna", 100, expected=1)
        got += table.costs(1)
    assert got[b"costly"] <= 5_100


def test_urgent_items_go_first_but_do_not_starve_the_others() -> None:
    table = Table()
    table.add(b"regular", "anna", 8, 2_000)
    table.add(b"urgent", "anna", 8, 2_000)
    assert table.costs(MAX_URGENT_LEAD) == {b"urgent": MAX_URGENT_LEAD}
    assert table.costs(1_600) == {b"urgent": 800, b"regular": 800}


def test_a_user_gains_nothing_by_urgent_items() -> None:
    table = Table()
    for line, name in ((b"regular", "anna"), (b"urgent", "anna"), (b"other", "bert")):
        table.add(line, name, 10, 2_000)
    assert table.costs(20_000)[b"other"] >= 9_900


def test_a_user_gains_nothing_by_underestimated_items_on_new_connections() -> None:
    table = Table()
    table.add(b"honest", "bert", 100, 100)
    for number in range(100):
        table.add(b"%d" % number, "anna", 1_000, expected=1)
    assert table.costs(10_000)[b"honest"] >= 4_000


def test_a_connection_keeps_its_order_when_its_user_changes() -> None:
    table = Table()
    table.add(b"new", "guests", 50)
    table.add(b"new", "anna", 1)
    table.queue.serve(100)
    assert table.served == [(b"new", 50), (b"new", 1)]


def test_items_that_are_removed_leave_nothing_behind() -> None:
    table = Table()
    for cost in (1, 2, 3):
        table.add(b"stays", "anna", cost)
    table.add(b"goes", "bert", 2, 5)
    table.queue.retain(lambda item: item[1] != 2)
    table.queue.serve(100)
    assert table.served == [(b"stays", 1), (b"stays", 3)]
    assert (table.queue.flows, table.queue._users) == ({}, {})
