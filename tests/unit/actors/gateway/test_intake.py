"""Whose turn it is at a gateway: a flood delays only its sender, and batches overlap."""

import pytest

from dkv.errors import Code
from dkv.limits import (
    CLIENT_WINDOW_BYTES,
    KIB,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUESTS_PER_CONNECTION,
    MAX_UNSENT_BYTES_PER_CONNECTION,
    MAX_WAITING_BYTES,
    MIB,
    MS,
    SECOND,
)
from dkv.messages.messages import Applied, FromClient, Propose, Refused
from dkv.protocol.frames import pack_message
from dkv.protocol.schema import RawOp
from dkv_actors.gateway.intake import TURN_BUDGET
from dkv_actors.gateway.writes import BATCH_LINGER_US, LIGHT_LOAD_OPERATIONS, MAX_WINDOW, MIN_WINDOW
from tests.support.gateway_harness import OK_RESPONSE, GatewayHarness
from tests.support.pipes import Pipe
from tests.support.requests import txn

PUT = ("put", b"k", b"v")
COPY = ("copy", b"a", b"b")
MEMBERS = ("members",)
LARGE = ("put", b"k", bytes(MIB))
FLOOD = b"flood"
GENTLE = b"gentle"


def messages(
    *ops: RawOp, count: int = 1, client: bytes = FLOOD, user: str = "insecure", ttl_ms: int = 60_000
) -> list[FromClient]:
    return [FromClient(client, user, pack_message(1, ops, ttl_ms=ttl_ms))] * count


def proposed(front: GatewayHarness) -> list[Propose]:
    found = [x for x in front.actor_messages if isinstance(x, Propose)]
    front.actor_messages.clear()
    return found


def count_proposed(front: GatewayHarness) -> int:
    return sum(len(msg.requests) for msg in proposed(front))


def apply(front: GatewayHarness, msg: Propose) -> None:
    front.handle(Applied(msg.batch, (OK_RESPONSE,) * len(msg.requests)))


def secured() -> GatewayHarness:
    front = GatewayHarness(secure=True)
    front.present("anna", "reader", "a")
    front.present("bert", "writer", "b")
    return front


# -- messages --------------------------------------------------------------------------------------
def test_a_turn_reads_messages_within_its_budget_and_the_next_one_follows_at_once() -> None:
    front = GatewayHarness()
    front.handle(*messages(MEMBERS, count=TURN_BUDGET + 5))
    assert (len(front.codes()), front.gateway.deadline) == (TURN_BUDGET, 0)
    front.handle()
    assert len(front.codes()) == 5
    assert front.gateway.deadline > front.now_us


@pytest.mark.parametrize("user", ["a", "guest"])
@pytest.mark.parametrize(
    "ops",
    [[()] * MAX_OPERATIONS_PER_MESSAGE, [("present", b"anna:reader:other")], [MEMBERS]],
    ids=["empty", "present", "cheap"],
)
def test_many_connections_of_others_delay_a_put_by_a_turn(user: str, ops: list[RawOp]) -> None:
    front = secured()
    clients = [b"%d" % number for number in range(300)]
    front.handle(*[messages(*ops, client=each, user=user)[0] for each in clients * 9])
    front.send(PUT, user="b", client=GENTLE)
    front.handle()
    assert count_proposed(front) == 1
    assert front.gateway.deadline == 0, "the flood has ended too early"


@pytest.mark.parametrize("user", ["a", "guest"])
def test_a_turn_reads_few_messages_that_prove_costly(user: str) -> None:
    """A signature is checked for each."""
    front = secured()
    front.handle(*messages(("present", b"anna:reader:other"), count=100, user=user))
    assert len(front.responses) <= 8


@pytest.mark.parametrize("last", [PUT, ("unknown",)], ids=["sound", "unsound"])
@pytest.mark.parametrize("session", [0, 7])
def test_a_turn_reads_few_transactions_of_many_parts(last: RawOp, session: int) -> None:
    """An unsound one is refused, but in a session it goes into the log with its neighbours."""
    front = GatewayHarness()
    ops = [txn(*[("delete", b"%d" % n) for n in range(127)], last), *[PUT] * bool(session)]
    frame = pack_message(1, ops, session=session, first=1, lowest=1)
    front.handle(*[FromClient(FLOOD, "insecure", frame)] * 100)
    assert 0 < count_proposed(front) + len(front.responses) <= 12


def test_a_renewal_passes_the_messages_of_its_own_connection() -> None:
    front = GatewayHarness()
    front.handle(*messages(MEMBERS, count=20 * TURN_BUDGET), *messages(("renew", 7)))
    front.handle()
    assert count_proposed(front) == 1


def test_without_security_many_renewals_wait_for_no_round_of_all_connections() -> None:
    front = GatewayHarness()
    flood = [messages(*[MEMBERS] * 10, client=b"%d" % number)[0] for number in range(100)]
    front.handle(*flood * 20, *messages(*[("renew", 7)] * 200, client=GENTLE))
    for _ in range(3):
        front.handle()
    assert count_proposed(front) == 1


@pytest.mark.parametrize("user", ["a", "guest"])
def test_what_begins_like_a_renewal_gets_no_second_share_of_the_room_to_wait(user: str) -> None:
    front = secured()
    frames = [pack_message(1, [first, LARGE]) for first in (PUT, ("renew", 7))]
    clients = [b"%d" % number for number in range(MAX_WAITING_BYTES // MIB)]
    flood = [FromClient(each, user, frame) for each in clients for frame in frames]
    front.handle(*flood, *messages(LARGE, client=GENTLE, user="b"))
    assert GENTLE not in [told.client for told in front.responses]


def test_a_connection_may_have_its_window_waiting_and_not_much_more() -> None:
    front = GatewayHarness()
    front.handle(*messages(LARGE, count=CLIENT_WINDOW_BYTES // MIB))
    assert front.codes() == []
    front.handle(*messages(LARGE, count=CLIENT_WINDOW_BYTES // MIB))
    assert set(front.codes()) == {"busy"}


def test_a_name_has_half_of_the_room_to_wait_and_a_small_message_needs_none() -> None:
    front = secured()
    clients = [b"%d" % number for number in range(MAX_WAITING_BYTES // MIB)]
    flood = [messages(LARGE, client=each, user="b")[0] for each in clients]
    front.handle(*flood, *messages(LARGE, user="a"), *messages(PUT, client=GENTLE, user="b"))
    refused = [told.client for told in front.responses if told.outcome.code == "busy"]
    assert len(refused) == MAX_WAITING_BYTES // MIB // 2 - 1
    assert {FLOOD, GENTLE}.isdisjoint(refused)


def test_the_waiting_messages_of_an_ended_connection_are_dropped() -> None:
    front = GatewayHarness()
    front.gateway.notify_connection_closed(FLOOD)
    front.handle(*messages(MEMBERS, count=5 * TURN_BUDGET), *messages(("renew", 7)))
    front.wait(SECOND)
    assert (len(front.responses), front.actor_messages) == (TURN_BUDGET, [])
    assert (front.gateway._intake._limiter.total, front.gateway.unsent.principals) == (0, {})


def test_a_connection_that_reads_no_replies_is_refused_unread() -> None:
    front = GatewayHarness()
    pipe = Pipe(front.gateway.unsent, b"c1")
    pipe.send(2 * MAX_UNSENT_BYTES_PER_CONNECTION)
    front.send(MEMBERS, MEMBERS)
    assert front.error() == ("busy", "no")
    pipe.take_all()
    front.send(MEMBERS)
    assert front.codes() == ["ok"]


# -- batches ---------------------------------------------------------------------------------------
def test_with_few_requests_under_way_each_starts_at_once() -> None:
    front = GatewayHarness()
    for _ in range(LIGHT_LOAD_OPERATIONS):
        front.send(PUT)
        assert count_proposed(front) == 1


def test_under_load_a_batch_grows_until_the_last_one_is_applied() -> None:
    front = GatewayHarness()
    front.handle(*messages(PUT, count=20))
    (first,) = proposed(front)
    for _ in range(30):
        front.send(PUT)
    assert proposed(front) == []
    apply(front, first)
    assert [len(msg.requests) for msg in proposed(front)] == [30]


def test_a_batch_does_not_wait_for_a_distant_majority() -> None:
    front = GatewayHarness()
    front.handle(*messages(PUT, count=20))
    proposed(front)
    for number in range(20):
        front.send(PUT, client=b"%d" % number)
        front.wait(BATCH_LINGER_US)
        assert count_proposed(front) == 1


@pytest.mark.parametrize("op", [PUT, COPY, ("put", b"k", bytes(100 * KIB))])
def test_a_write_waits_for_one_batch_of_a_flood_that_fills_the_window(op: RawOp) -> None:
    front = GatewayHarness()
    front.handle(*messages(op, count=3_000 if op is PUT else 200))
    front.wait(10 * MS)
    first = proposed(front)[0]
    front.send(("put", b"gentle", b""), client=GENTLE)
    front.wait(10 * MS)
    assert proposed(front) == []
    front.wait(60 * MS)
    apply(front, first)
    assert any(b"gentle" in request for x in proposed(front) for request in x.requests)


@pytest.mark.parametrize(
    ("commits_ms", "window"), [([1], MIN_WINDOW), ([100], MAX_WINDOW), ([1, 100], MAX_WINDOW)]
)
def test_the_window_follows_the_time_of_a_commit_and_a_backlog_does_not_widen_it(
    commits_ms: list[int], window: int
) -> None:
    front = GatewayHarness()
    for took_ms in commits_ms:
        front.send(PUT)
        front.wait(took_ms * MS)
        apply(front, front.take_actor_message())
    front.handle(*messages(PUT, count=3 * MAX_WINDOW))
    for _ in range(2):
        front.wait(100 * MS)
        under_way = proposed(front)
        assert sum(len(msg.requests) for msg in under_way) == window
        for msg in under_way:
            apply(front, msg)


@pytest.mark.parametrize("ops", [[COPY] * 9, [txn(("revoke", 1))]], ids=["copy", "revoke"])
def test_short_deadlines_do_not_let_a_client_pile_up_heavy_writes(ops: list[RawOp]) -> None:
    front = GatewayHarness()
    for _ in range(20):
        front.send(*ops, ttl_ms=10)
        front.wait(20 * MS)
    assert count_proposed(front) == 8


@pytest.mark.parametrize("end", ["applied", "refused", "new leader", "lost"])
def test_batches_leave_the_window_although_their_clients_have_given_up(end: str) -> None:
    front = GatewayHarness()
    front.send(*[COPY] * 8, ttl_ms=10)
    front.wait(20 * MS)
    under_way = proposed(front)
    front.send(*[COPY] * 9, ttl_ms=60_000)
    assert proposed(front) == []
    if end == "applied":
        front.wait(100 * MS)
        front.handle(*[Applied(msg.batch, ()) for msg in under_way])
    elif end == "refused":
        front.handle(*[Refused(msg.batch, Code.QUOTA) for msg in under_way])
    elif end == "new leader":
        front.set_leader("n2", 2)
    else:
        front.wait(SECOND + 100 * MS)
    assert count_proposed(front) == 8


def test_a_write_that_has_waited_too_long_is_refused_and_not_proposed() -> None:
    front = GatewayHarness()
    front.handle(*messages(PUT, count=MAX_WINDOW + 100, ttl_ms=50))
    front.wait(200 * MS)
    assert count_proposed(front) == MAX_WINDOW
    outcomes = [(told.outcome.code, told.outcome.applied) for told in front.responses]
    assert outcomes.count(("busy", "no")) == 100


@pytest.mark.parametrize(("leader", "code"), [("n1", "busy"), ("", "no_leader")])
@pytest.mark.parametrize("op", [PUT, ("renew", 7)], ids=["put", "renew"])
def test_a_write_that_expires_while_it_gathers_is_told_why(
    op: RawOp, leader: str, code: str
) -> None:
    front = GatewayHarness()
    front.handle(*messages(op, count=LIGHT_LOAD_OPERATIONS + 1))
    front.send(op, client=GENTLE, ttl_ms=1)
    front.set_leader(leader)
    front.wait(100 * MS)
    assert front.codes() == [code]


def test_one_connection_cannot_take_all_the_room() -> None:
    front = GatewayHarness()
    front.handle(*messages(PUT, count=MAX_REQUESTS_PER_CONNECTION + 1))
    front.wait(MS)
    (told,) = front.responses
    assert (told.client, told.outcome.code, told.outcome.applied) == (FLOOD, "busy", "no")
    assert "this connection" in told.outcome.error["words"]  # type: ignore[index]
    front.send(PUT, client=GENTLE)
    assert len(front.responses) == 1
