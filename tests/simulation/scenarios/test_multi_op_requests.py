"""Messages of several operations: each is answered at its place, and those of a session are
executed together, once."""

import pytest

from dkv.limits import KIB, MS
from dkv.protocol.ops import operation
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
def test_a_message_sent_again_and_again_is_executed_once_and_whole(seed: int) -> None:
    """The leader crashes after a moment. The message has come to it, or to its log, or to all."""
    world = World(seed)
    leader = world.serve()
    others = [name for name in world.names if name != leader]
    header = {"session": world.open_session(leader), "first": 1, "lowest": 1, "ttl_ms": 10_000}
    asked = [world.send(name, *WRITES, **header) for name in others]
    world.run(world.rng.randint(0, 5) * MS)
    world.crash(leader)
    asked += [world.send(name, *WRITES, **header) for name in others]
    for number in asked:
        world.wait_for_outcome(number)
        told = [world.get_outcome(number, place) for place in range(len(WRITES))]
        assert [(x.code, x.result) for x in told if x] == [
            ("ok", 1),
            ("condition_failed", None),
            ("ok", 2),
            ("ok", 3),
            ("ok", 0),
        ]
    assert world.get(others[0], b"b").item.version == 1


@pytest.mark.parametrize("first", [1, 3, 5, 7])
def test_a_message_that_overlaps_an_executed_one_is_refused_as_a_whole(first: int) -> None:
    world = World(seed=5)
    leader = world.serve()
    session = world.open_session(leader)
    assert world.put(leader, b"k", b"", session=session, first=2, lowest=1).ok
    executed = world.send(leader, *WRITES, session=session, first=3, lowest=1)
    assert world.wait_for_outcome(executed).ok
    puts = [operation("put", key=b"%d" % n, value=b"") for n in range(3)]
    number = world.send(leader, *puts, session=session, first=first, lowest=1)
    refused = world.wait_for_outcome(number)
    assert (refused.code, refused.applied) == ("sequence_reused", "no")
    assert (number, None) in world.replies
    assert not any(world.get(leader, b"%d" % n).item for n in range(3))


def test_each_operation_is_answered_at_its_place_although_the_answers_come_in_pieces() -> None:
    world = World(seed=6)
    leader = world.serve()
    values = [b"%d" % n * 200 * KIB for n in range(8)]
    for number, value in enumerate(values):
        assert world.put(leader, b"%d" % number, value).ok
    gets = [operation("get", key=b"%d" % number) for number in range(8)]  # too large for one answer
    put = operation("put", key=b"k", value=b"v")
    listing = operation("list", limit=1)
    outcomes = world.call_many("n2", put, *gets, operation("members"), listing)
    assert [outcome.item.value for outcome in outcomes[1:9]] == values
    assert outcomes[0].result == 9
    assert outcomes[9].result["node"] == "n2"
    assert outcomes[10].result[0][0][0] == b"0"
