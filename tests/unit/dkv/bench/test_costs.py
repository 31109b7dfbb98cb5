"""Costs per operation, from two statuses of a node and the number of operations."""

from copy import deepcopy
from typing import Any

from dkv.bench.costs import cost_of, revision_of

BEFORE: dict[str, Any] = {
    "node": {
        "name": "n1",
        "pid": 5,
        "cpu": {"process_us": 1_000, "event_loop_us": 500},
    },
    "gateway": {"counters": {"turns": 10}},
    "consensus": {"role": "leader", "counters": {"turns": 10}},
    "log": {"syncs": 7, "sync_us": 700, "counters": {"turns": 10, "entries": 5}},
    "machine": {"revision": 3, "counters": {"turns": 10}},
}
AFTER: dict[str, Any] = {
    "node": {
        "name": "n1",
        "pid": 5,
        "cpu": {"process_us": 3_000, "event_loop_us": 1_500},
    },
    "gateway": {"counters": {"turns": 50}},
    "consensus": {"role": "leader", "counters": {"turns": 30}},
    "log": {"syncs": 27, "sync_us": 4_700, "counters": {"turns": 30, "entries": 15}},
    "machine": {"revision": 9, "counters": {"turns": 15, "entries": 8, "commands": 100}},
}


def test_costs_are_the_growth_divided_by_the_operations() -> None:
    cost = cost_of(BEFORE, AFTER, 100)
    assert cost is not None
    assert cost.us == {"process": 20, "event_loop": 10, "io": 10}
    assert cost.entries == 10
    assert cost.commands_per_entry == 100 / 8
    assert cost.turns_per_entry == {"gateway": 4, "consensus": 2, "log": 2, "machine": 0.5}
    assert (cost.syncs_per_entry, cost.us_per_sync) == (2, 200)


def test_a_restarted_or_silent_node_has_no_costs() -> None:
    again = deepcopy(AFTER)
    again["node"]["pid"] = 6
    assert cost_of(BEFORE, again, 100) is None
    assert cost_of(BEFORE, None, 100) is None
    assert cost_of(None, AFTER, 100) is None


def test_facts_that_an_older_node_does_not_report_are_not_guessed() -> None:
    older = [deepcopy(BEFORE), deepcopy(AFTER)]
    for status in older:
        del status["node"]["cpu"], status["log"]["syncs"], status["log"]["sync_us"]
        status["machine"]["counters"] = {"turns": 1}
    cost = cost_of(older[0], older[1], 100)
    assert cost is not None
    assert cost.us is cost.commands_per_entry is cost.syncs_per_entry is cost.us_per_sync is None
    nothing = cost_of(BEFORE, BEFORE, 0)
    assert nothing is not None
    assert nothing.us is nothing.turns_per_entry is nothing.us_per_sync is None


def test_the_revision_is_the_highest_of_all_nodes() -> None:
    assert revision_of({"n1": BEFORE, "n2": AFTER}) == 9
    assert revision_of({}) == 0
