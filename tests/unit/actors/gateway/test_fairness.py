"""Fairness: a flood delays only its own client; others are in the next batch."""

from actors.net.mailbox import Budget
from actors.process.event_loop import AdaptiveBudget
from dkv.limits import (
    FAIR_SHARE_OPERATIONS,
    KIB,
    MS,
    OPERATIONS_PER_MESSAGE_MAX,
    REQUESTS_OF_A_CLIENT_MAX,
    SECOND,
)
from dkv.messages import Applied, FromClient, Propose
from dkv.wire.frames import Op, pack_message
from tests.harness.gateway_harness import DONE, GatewayHarness

PUT, GET, LARGE = ("put", b"k", b"v"), ("get", b"k"), ("put", b"k", bytes(256 * KIB))
FLOOD, GENTLE = b"flood", b"gentle"


def proposed(front: GatewayHarness) -> list[Propose]:
    found = [x for x in front.inside if isinstance(x, Propose)]
    front.inside.clear()
    return found


def applied(front: GatewayHarness, letter: Propose) -> None:
    front.handle(Applied(letter.batch, 9, (DONE,) * len(letter.requests)))


def ask(front: GatewayHarness, op: Op, count: int, client: bytes, ttl_ms: int = 60_000) -> None:
    """Send an operation many times, each in a message of its own, which arrive in one turn."""
    frame = pack_message(1, (op,), ttl_ms=ttl_ms)
    front.handle(*[FromClient(client, "insecure", frame)] * count)


def test_all_requests_of_a_lone_client_share_a_batch() -> None:
    front = GatewayHarness()
    ask(front, PUT, 1, FLOOD)
    (first,) = proposed(front)
    ask(front, PUT, 900, FLOOD)
    assert proposed(front) == []  # one is under way
    applied(front, first)
    assert [len(x.requests) for x in proposed(front)] == [900]


def test_a_flood_delays_itself_and_another_client_is_in_the_next_batch() -> None:
    front = GatewayHarness()
    ask(front, PUT, 1, GENTLE)
    (first,) = proposed(front)
    ask(front, PUT, 2_000, FLOOD)
    ask(front, PUT, 1, GENTLE)
    applied(front, first)
    (second,) = proposed(front)
    assert len(second.requests) == FAIR_SHARE_OPERATIONS + 1
    front.wait(90 * MS)
    assert proposed(front) == []  # the next would queue behind it
    applied(front, second)
    front.told.clear()
    (third,) = proposed(front)
    assert len(third.requests) == FAIR_SHARE_OPERATIONS
    ask(front, PUT, 1, GENTLE)
    applied(front, third)
    (fourth,) = proposed(front)
    applied(front, fourth)
    assert [told.client for told in front.told].count(GENTLE) == 1


def small_and_large(front: GatewayHarness, who: bytes, count: int) -> tuple[Propose, Propose]:
    """Twenty small puts by `who`, then `count` large ones by the flood. Returns both batches."""
    ask(front, PUT, 20, who)
    (small,) = proposed(front)
    for _ in range(count):
        ask(front, LARGE, 1, FLOOD)
    (large,) = proposed(front)
    return small, large


def test_small_commands_do_not_wait_for_the_bytes_of_large_ones() -> None:
    front = GatewayHarness()
    first, large = small_and_large(front, GENTLE, 20)
    assert len(large.requests) == 1  # the others wait for it
    ask(front, PUT, 20, GENTLE)
    assert proposed(front) == []
    applied(front, first)
    (small,) = proposed(front)
    assert len(small.requests) == 20
    applied(front, large)
    (after,) = proposed(front)
    assert after.requests == large.requests


def test_large_commands_of_a_lone_client_share_a_batch() -> None:
    front = GatewayHarness()
    first, large = small_and_large(front, FLOOD, 4)
    applied(front, large)
    (rest,) = proposed(front)
    assert (len(large.requests), len(rest.requests)) == (1, 3)
    applied(front, first)
    assert proposed(front) == []


def test_full_messages_of_many_clients_take_turns() -> None:
    """A client with a small one is always in the next batch."""
    front = GatewayHarness()
    ask(front, PUT, 1, GENTLE)
    under_way = proposed(front)
    crowd = {b"%d" % number for number in range(12)}
    for client in crowd:
        front.send(*[PUT] * OPERATIONS_PER_MESSAGE_MAX, client=client)
    for _ in range(3):
        ask(front, PUT, 1, GENTLE)
        for letter in under_way:
            applied(front, letter)
        under_way = proposed(front)
        assert sum(len(letter.requests) for letter in under_way) == 4 + 1
    for letter in under_way:
        applied(front, letter)
    assert {told.client for told in front.told} == {GENTLE, *crowd}


def test_a_request_that_has_waited_too_long_is_refused_and_not_proposed() -> None:
    front = GatewayHarness()
    ask(front, PUT, 1, GENTLE)
    (first,) = proposed(front)
    ask(front, PUT, 600, FLOOD, ttl_ms=50)
    front.wait(60 * MS)
    applied(front, first)
    assert proposed(front) == []
    assert {told.outcome.code for told in front.told if told.client == FLOOD} == {"no_leader"}


def test_one_connection_cannot_take_all_the_room() -> None:
    front = GatewayHarness()
    ask(front, PUT, REQUESTS_OF_A_CLIENT_MAX + 1, FLOOD)
    (told,) = front.told
    assert (told.client, told.outcome.code, told.outcome.applied) == (FLOOD, "busy", "no")
    assert "this connection" in told.outcome.error["words"]  # type: ignore[index]
    ask(front, PUT, 1, GENTLE)
    assert len(front.told) == 1


def test_a_client_that_was_silent_for_two_seconds_is_not_active() -> None:
    front = GatewayHarness()
    ask(front, PUT, 1, GENTLE)
    for letter in proposed(front):
        applied(front, letter)
    front.now_us += 2 * SECOND + 1
    ask(front, PUT, 1, FLOOD)
    front.now_us += SECOND + 1
    ask(front, PUT, 20, FLOOD)
    for letter in proposed(front):
        applied(front, letter)
    ask(front, PUT, 20, FLOOD)
    (under_way,) = proposed(front)
    ask(front, PUT, 500, FLOOD)
    applied(front, under_way)
    assert [len(x.requests) for x in proposed(front)] == [500]


def test_large_values_count_by_their_bytes() -> None:
    front = GatewayHarness()
    large = ("put", b"k", bytes(50 * KIB))
    ask(front, PUT, 1, GENTLE)
    (first,) = proposed(front)
    for _ in range(10):
        ask(front, large, 10, FLOOD)
    applied(front, first)
    assert [len(x.requests) for x in proposed(front)] == [2]


def test_the_client_budget_shrinks_with_long_turns_and_grows_with_short_ones() -> None:
    budget = AdaptiveBudget(None, Budget(256, 64 * KIB))  # type: ignore[arg-type]
    for _ in range(20):
        budget.turn(50 * MS)
    assert budget.budget == Budget(8, 2 * KIB)
    budget.turn(3 * MS)
    assert budget.budget == Budget(8, 2 * KIB)
    for _ in range(20):
        budget.turn(1 * MS)
    assert budget.budget == Budget(256, 64 * KIB)
