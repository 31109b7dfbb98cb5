"""Costs per operation, from two statuses of a node and the number of operations."""

from copy import deepcopy

from dkv_services.check.bench.costs import compute_cost, highest_revision
from tests.unit.services.check.bench.statuses import AFTER, BEFORE


def test_cost_is_counter_delta_per_operation() -> None:
    cost = compute_cost(BEFORE, AFTER, 100)
    assert cost is not None
    assert cost.cpu_us_per_op == {"process": 20, "event_loop": 10, "io": 10}
    # Entries are Raft log entries, commands are the client writes in them, and syncs are fsyncs.
    assert cost.entries == 10
    assert cost.commands_per_entry == 100 / 8
    assert cost.turns_per_entry == {"gateway": 4, "consensus": 2, "log": 2, "state_machine": 0.5}
    assert (cost.syncs_per_entry, cost.us_per_sync) == (2, 200)


def test_restarted_or_unreachable_node_has_no_cost() -> None:
    restarted = deepcopy(AFTER)
    restarted.node.pid = 6
    assert compute_cost(BEFORE, restarted, 100) is None
    assert compute_cost(BEFORE, None, 100) is None
    assert compute_cost(None, AFTER, 100) is None


def test_idle_node_has_no_ratios() -> None:
    idle = compute_cost(BEFORE, BEFORE, 0)
    assert idle is not None
    assert (idle.cpu_us_per_op, idle.turns_per_entry, idle.us_per_sync) == (None, None, None)


def test_the_revision_is_the_highest_of_all_nodes() -> None:
    assert highest_revision({"n1": BEFORE, "n2": AFTER}) == 9
    assert highest_revision({}) == 0
