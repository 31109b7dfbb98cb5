"""An answer leaves only when its index is known, and the state that gave it had applied that."""

import pytest

from dkv.errors import Code
from dkv.limits import MS
from dkv.messages.messages import Read, ReadIndex, ReadIndexResponse, ReadResponse, Refused
from tests.support.gateway_harness import OK_RESPONSE, GatewayHarness

GET = ("get", b"k")


def read_early(front: GatewayHarness) -> int:
    """Send a lone get to the leader; returns its batch."""
    front.send(GET)
    asked, read = front.actor_messages
    front.actor_messages.clear()
    assert (type(asked), type(read), read.batch, read.index) == (ReadIndex, Read, asked.batch, 0)
    return int(read.batch)


def found(batch: int, applied: int) -> ReadResponse:
    return ReadResponse(batch, (0,), (OK_RESPONSE,), applied)


@pytest.mark.parametrize("order", [1, -1], ids=["read first", "confirmed first"])
@pytest.mark.parametrize("applied", [6, 7, 8])
def test_an_early_answer_counts_if_its_state_had_the_index(order: int, applied: int) -> None:
    front = GatewayHarness()
    batch = read_early(front)
    first, second = [found(batch, applied), ReadIndexResponse(batch, 7)][::order]
    front.handle(first)
    assert (front.responses, front.actor_messages) == ([], [])
    front.handle(second)
    if applied < 7:
        again = front.take_actor_message()
        assert (front.responses, again.index) == ([], 7)
        front.handle(found(again.batch, 7))
    assert (front.codes(), front.actor_messages) == (["ok"], [])


def test_an_early_answer_is_worthless_after_a_refusal() -> None:
    front = GatewayHarness()
    batch = read_early(front)
    front.handle(found(batch, 9), Refused(batch, Code.NOT_LEADER), ReadIndexResponse(batch, 7))
    front.wait(100 * MS)
    front.handle(ReadIndexResponse(front.take_actor_message().batch, 8))
    assert (front.responses, front.take_actor_message().index) == ([], 8)


def test_batches_do_not_wait_for_each_other_and_one_answer_at_most_is_held() -> None:
    front = GatewayHarness()
    read_early(front)
    for number in range(100):
        front.send(GET, client=b"%d" % number)
        assert isinstance(front.take_actor_message(), ReadIndex)


@pytest.mark.parametrize(
    ("leader", "ops"), [("n2", [GET]), ("n1", [GET, GET]), ("n1", [("list",)])]
)
def test_all_but_a_lone_get_at_the_leader_is_read_after_its_confirmation(
    leader: str, ops: list[tuple[object, ...]]
) -> None:
    front = GatewayHarness()
    front.set_leader(leader, 2)
    front.send(*ops)
    front.handle(ReadIndexResponse(front.take_actor_message().batch, 7))
    assert front.take_actor_message().index == 7


def test_reads_that_waited_for_a_leader_share_one_batch() -> None:
    front = GatewayHarness()
    front.set_leader("", 2)
    for _ in range(10):
        front.send(GET)
        front.handle(Refused(front.take_actor_message().batch, Code.NO_LEADER))
    front.set_leader("n2", 3)
    front.handle(ReadIndexResponse(front.take_actor_message().batch, 7))
    assert len(front.take_actor_message().reads) == 10


def test_thousands_of_unconfirmed_reads_that_expire_at_once_take_several_turns() -> None:
    front = GatewayHarness()
    for _ in range(2_000):
        front.send(GET, ttl_ms=100)
    front.now_us += 200 * MS
    while before := front.gateway.status()["in_flight"]:
        assert front.gateway.deadline <= front.now_us
        front.handle()
        assert 0 < before - front.gateway.status()["in_flight"] <= 500
    assert front.codes() == ["no_leader"] * 2_000
