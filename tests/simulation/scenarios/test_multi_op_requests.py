"""Tests requests that contain several operations.

Each operation gets its own result. Within a session, the request is executed as a unit, once.
"""

import pytest

from dkv._limits import KIB, MS
from dkv._protocol.ops import operation
from tests.support.protocol.requests import session_header
from tests.support.protocol.results import parse_list
from tests.support.seeds import seeds
from tests.support.simulator.world import World

WRITES = (
    operation("put", key=b"a", value=b"1"),
    operation("put", key=b"a", value=b"refused", expected=99),
    operation("put", key=b"b", value=b"2"),
    operation("delete", key=b"a"),
    operation("delete", key=b"absent"),
)


@pytest.mark.parametrize("seed", seeds(4))
def test_retried_request_is_executed_exactly_once(seed: int) -> None:
    """The leader crashes after it has received, appended or replicated the request."""
    world = World(seed)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    others = [name for name in world.names if name != leader]
    header = session_header(world.open_session(leader)) | {"ttl_ms": 10_000}
    request_ids = [world.send(name, *WRITES, **header) for name in others]
    world.run(world.rng.randint(0, 5) * MS)
    world.crash(leader)
    request_ids += [world.send(name, *WRITES, **header) for name in others]
    for request_id in request_ids:
        world.wait_for_outcome(request_id)
        outcomes = [world.get_outcome(request_id, op_index) for op_index in range(len(WRITES))]
        # A write's result is its revision, or 0 if it changed nothing.
        assert [(outcome.code, outcome.result) for outcome in outcomes if outcome] == [
            ("ok", 2),
            ("condition_failed", None),
            ("ok", 3),
            ("ok", 4),
            ("ok", 0),
        ]
    assert world.get(others[0], b"b").item.version == 1


@pytest.mark.parametrize("first_sequence", [1, 3, 5, 7])
def test_request_with_overlapping_sequence_numbers_is_rejected_entirely(
    first_sequence: int,
) -> None:
    world = World(seed=5)
    leader = world.serve()
    session = world.open_session(leader)
    assert world.put(leader, b"k", b"", **session_header(session, sequence=2)).ok
    first_request_id = world.send(leader, *WRITES, **session_header(session, sequence=3))
    assert world.wait_for_outcome(first_request_id).ok
    puts = [operation("put", key=b"%d" % n, value=b"") for n in range(3)]
    request_id = world.send(leader, *puts, **session_header(session, sequence=first_sequence))
    rejection = world.wait_for_outcome(request_id)
    # `applied` states whether a failed request took effect.
    assert (rejection.code, rejection.applied) == ("sequence_reused", "no")
    # An operation index of None means that the error applies to the whole request.
    assert (request_id, None) in world.replies
    assert not any(world.get(leader, b"%d" % n).item for n in range(3))


def test_results_keep_their_order_when_response_is_split() -> None:
    world = World(seed=6)
    leader = world.serve()
    values = [b"%d" % n * 200 * KIB for n in range(8)]
    for number, value in enumerate(values):
        assert world.put(leader, b"%d" % number, value).ok
    # The values are too large for a single response frame.
    gets = [operation("get", key=b"%d" % number) for number in range(8)]
    put = operation("put", key=b"k", value=b"v")
    listing = operation("list", limit=1)
    outcomes = world.call_many("n2", put, *gets, operation("members"), listing)
    assert [outcome.item.value for outcome in outcomes[1:9]] == values
    assert outcomes[0].result == 10
    assert outcomes[9].result["node"] == "n2"
    assert parse_list(outcomes[10]).keys == [b"0"]
