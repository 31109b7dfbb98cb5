"""Values are read only as fast as clients take them: a gateway and a state machine, without I/O."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from dkv.counters import Counters
from dkv.limits import (
    KIB,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_UNSENT_BYTES_PER_CONNECTION,
    MIB,
    MS,
    SECOND,
)
from dkv.messages.address import Instant
from dkv.messages.messages import (
    CancelReads,
    FromClient,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
)
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import named_arguments, operation
from dkv.protocol.schema import RawOp
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.gateway_harness import GatewayHarness
from tests.support.pipes import Pipe
from tests.support.replica import Replica
from tests.support.sizes import IS_LONG
from tests.support.stores import MemoryStores

TTL_MS = 60_000
SEEDS = range(8 if IS_LONG else 2)
BIG = ("get", b"big")
SMALL = ("get", b"small")
COUNT = operation("list", start=b"k", end=b"l", revision=2)  # it passes every key, and finds none
TURN_BYTES = MIB  # of answers in one turn, beyond the last one
LARGEST = MIB + KIB  # of one answer


class House(GatewayHarness):
    """A gateway, a state machine, and the connections that replies go to."""

    def __init__(self, keys: int = 0, value: bytes = b"") -> None:
        self.pipes: dict[bytes, Pipe] = {}
        self.answered: Counter[bytes] = Counter()  # replies, by connection
        self.errors: list[dict[str, Any]] = []
        self.letters_max = self.turns = 0  # most bytes of answers in one turn
        self.results: dict[tuple[bytes, int | None], Any] = {}  # the last, by connection and place
        self.principal = ""  # The state machine charges all reads to this principal.
        self.index = 1  # that reads need
        replica = Replica()
        replica.put(b"big", bytes(MIB))
        replica.put(b"small", b"v")
        for number in range(keys):
            replica.put(b"k%06d" % number, value)
        self._machine = StateMachine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())
        super().__init__()

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left of any read."""
        is_reading = self._machine._reads.queues or self.gateway._reads._executions
        return not is_reading and self.gateway.status()["in_flight"] == 0

    def ask(
        self, client: bytes, op: RawOp, count: int = 1, *, old: bool = False, ttl_ms: int = TTL_MS
    ) -> None:
        """Ask `count` times; `old`: by serializable reads."""
        asked = operation(op[0], **{**named_arguments(op), "serializable": old})
        for _ in range(count):
            self.send(asked, client=client, ttl_ms=ttl_ms)

    def handle(self, *letters: Any) -> None:
        """Give the gateway one turn, and send its replies."""
        super().handle(*letters)
        for client, frame in self.frames:
            self.pipes.setdefault(client, Pipe(self.gateway.unsent, client)).send(len(frame))
        self.answered.update(told.client for told in self.responses)
        self.errors += [told.outcome.error for told in self.responses if told.outcome.error]
        self.results |= {
            (told.client, told.op_index): told.outcome.result for told in self.responses
        }
        self.frames.clear()
        self.responses.clear()

    def turn(self) -> None:
        """Give each actor one turn; every letter posted so far arrives."""
        self.turns += 1
        self.now_us += 100
        inside = self.actor_messages
        self.actor_messages = []
        lookups = [x for x in inside if isinstance(x, Read | CancelReads)]
        for position, msg in enumerate(lookups):
            if isinstance(msg, Read):
                reads = tuple(read._replace(principal=self.principal) for read in msg.reads)
                lookups[position] = replace(msg, reads=reads)
        if backpressure := self.gateway.unsent.update_backpressure():
            lookups.append(backpressure)
        out = self._machine.handle(lookups, Instant(self.now_us, 1))
        found = [msg for _to, msg in out if isinstance(msg, ReadResponse)]
        size = sum(len(answer) for msg in found for answer in msg.responses)
        self.letters_max = max(self.letters_max, size)
        self.handle(
            *[ReadIndexResponse(x.batch, self.index) for x in inside if isinstance(x, ReadIndex)],
            *found,
        )

    def run(self, turns: int) -> None:
        for _ in range(turns):
            self.turn()


@pytest.mark.parametrize("old", [False, True])
def test_a_client_that_takes_no_replies_gets_the_rest_once_it_does(old: bool) -> None:
    house = House()
    house.ask(b"slow", BIG, 100, old=old)
    house.run(200)
    pipe = house.pipes[b"slow"]
    assert pipe.size >= MAX_UNSENT_BYTES_PER_CONNECTION
    assert pipe.size <= MAX_UNSENT_BYTES_PER_CONNECTION + TURN_BYTES + LARGEST
    assert house.letters_max <= TURN_BYTES + LARGEST
    house.ask(b"other", SMALL, old=old)
    house.run(3)
    assert house.answered[b"other"] == 1
    while house.answered[b"slow"] < 100:
        assert house.turns < 10_000
        pipe.take(1)
        house.wait(10 * MS)
        house.turn()
    assert house.errors == []


def test_a_read_that_waits_for_its_client_ends_at_its_deadline() -> None:
    house = House()
    house.ask(b"slow", BIG, 20, ttl_ms=1_000)
    house.run(100)
    house.wait(900 * MS)
    house.turn()
    assert house.errors == []
    house.wait(200 * MS)
    house.turn()
    assert house.answered[b"slow"] == 20
    assert len(house.errors) >= 10
    assert {(e["code"], e["applied"]) for e in house.errors} == {("busy", "no")}
    assert "other large or long replies" in house.errors[0]["words"]
    assert house.gateway.status()["in_flight"] == 0


@pytest.mark.slow
def test_refusals_that_nobody_reads_do_not_fill_the_memory() -> None:
    """An operation of two bytes is refused with more than a hundred."""
    house = House()
    for _ in range(400):
        house.send(*[("",)] * MAX_OPERATIONS_PER_MESSAGE, client=b"slow")
    pipe = house.pipes[b"slow"]
    assert abs(pipe.size - 2 * MAX_UNSENT_BYTES_PER_CONNECTION) < MIB
    assert {error["code"] for error in house.errors[-10:]} == {"busy"}
    pipe.take_all()
    house.errors.clear()
    house.ask(b"slow", SMALL)
    house.run(3)
    assert house.errors == []


def test_a_state_machine_answers_so_many_gets_per_turn() -> None:
    """Although the results of these are small."""
    house = House()
    gets = [operation("get", key=b"absent", serializable=True)] * MAX_OPERATIONS_PER_MESSAGE
    for number in range(30):
        house.send(*gets, client=b"%d" % number)
    total = len(gets) * 30
    while house.answered.total() < total:
        before = house.answered.total()
        house.turn()
        assert 0 < house.answered.total() - before <= TURN_BYTES // 100 + 1
    assert house.errors == []


@pytest.mark.parametrize("is_late", [False, True])
def test_thousands_of_reads_that_are_due_at_once_take_several_turns(is_late: bool) -> None:
    """The gateway's work for each request is several times that of a get."""
    house = House()
    house.index = 10**6 if is_late else 1
    message = pack_message(1, [SMALL], ttl_ms=1_000)
    for start in range(0, 2_500, 50):
        house.handle(*[FromClient(b"%d" % start, "insecure", message)] * 50)
    house.now_us += is_late * 900 * MS
    house.turn()
    house.now_us += is_late * 200 * MS
    for _ in range(3):
        before = house.answered.total()
        house.turn()
        assert 0 < house.answered.total() - before <= 1_000
    assert house.is_empty


def test_large_values_for_one_client_delay_no_other() -> None:
    """Even if that client takes them as fast as it can, and however many it asks for."""
    house = House()
    house.ask(b"quick", BIG, 1_000)
    for _ in range(100):
        house.ask(b"other", SMALL)
        before = house.answered[b"other"]
        house.run(4)
        house.pipes[b"quick"].take_all()
        assert house.answered[b"other"] == before + 1


def test_many_long_reads_delay_neither_others_nor_other_reads_of_their_connection() -> None:
    house = House(keys=10_000)
    house.ask(b"long", COUNT, 50)
    house.run(3)
    house.ask(b"long", SMALL)
    house.ask(b"long", operation("history", key=b"small"))
    house.ask(b"other", operation("list", limit=1))
    house.run(3)
    assert house.answered[b"other"] == 1
    assert 2 <= house.answered[b"long"] < 10
    house.run(1_000)
    assert (house.answered[b"long"], house.errors) == (52, [])


def test_long_reads_are_forgotten_after_their_deadline() -> None:
    house = House(keys=10_000)
    house.ask(b"long", COUNT, 30, ttl_ms=2)
    house.run(3)
    house.now_us += 20 * MS
    house.run(2)
    assert house.answered[b"long"] == 30
    assert [error["applied"] for error in house.errors[:25]] == ["no"] * 25
    assert house.is_empty


def test_a_message_of_many_large_gets_is_read_only_as_fast_as_it_is_taken() -> None:
    house = House()
    house.send(*[BIG] * MAX_OPERATIONS_PER_MESSAGE, client=b"slow", ttl_ms=TTL_MS)
    house.run(100)
    assert house.answered[b"slow"] == MAX_UNSENT_BYTES_PER_CONNECTION // MIB
    house.pipes[b"slow"].take_all()
    house.run(300)
    assert house.answered[b"slow"] == 2 * MAX_UNSENT_BYTES_PER_CONNECTION // MIB


def test_each_read_of_a_batch_gets_its_own_answer() -> None:
    """Although lines take turns, and answers come in pieces."""
    house = House()
    absent = ("get", b"absent")
    first = operation("list", limit=1, keys_only=True)
    messages = {b"a": [BIG, SMALL, BIG, absent], b"b": [SMALL, first, absent], b"c": [first, BIG]}
    house.handle(*[FromClient(c, "insecure", pack_message(1, ops)) for c, ops in messages.items()])
    house.run(10)
    starts = {BIG: bytes(MIB), SMALL: b"v", absent: None, first: ((b"big", None, 1, 1, 1),)}
    assert {at: result and result[0] for at, result in house.results.items()} == {
        (client, place): starts[op]
        for client, ops in messages.items()
        for place, op in enumerate(ops)
    }


def test_a_get_after_a_put_is_not_answered_from_the_cache() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    for value in (b"1", b"2", None, b"3"):
        if value is None:
            replica.execute("delete", key=b"a")
        else:
            replica.put(b"a", value)
        for _ in range(2):
            assert replica.value(b"a") == value


def test_a_client_with_unread_replies_may_not_tail_the_log() -> None:
    house = House()
    house.ask(b"slow", BIG, 20)
    house.run(100)
    house.send(("tail",), client=b"slow")
    assert [error["code"] for error in house.errors] == ["busy"]


def test_reads_wait_for_their_index_until_their_deadline_and_serializable_ones_do_not() -> None:
    house = House()
    house.index = 10**6
    for op in (SMALL, COUNT):
        house.ask(b"c", op, ttl_ms=100)
        house.run(3)
        house.ask(b"c", op, old=True)
    house.run(3)
    assert (house.answered[b"c"], house.errors) == (2, [])
    house.wait(100 * MS)
    house.run(2)
    assert [error["code"] for error in house.errors] == ["no_leader"] * 2
    assert house.is_empty


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.scalable
@pytest.mark.slow
def test_each_read_is_answered_once_in_any_order_of_events(seed: int) -> None:
    dice = Random(seed)
    house = House(keys=1_000)
    ops = [BIG, SMALL, COUNT, ("list", b"b"), ("snapshot",)]
    clients = [b"c%d" % number for number in range(6)]
    asked = 0
    for _ in range(300):
        for _ in range(dice.randrange(4)):
            count = dice.choice((1, 1, 1, 30))
            old = dice.random() < 0.5
            ttl_ms = dice.choice((TTL_MS, TTL_MS, 2))
            house.ask(dice.choice(clients), dice.choice(ops), count, old=old, ttl_ms=ttl_ms)
            asked += count
        house.turn()
        if dice.random() < 0.3 and house.pipes:
            dice.choice([*house.pipes.values()]).take(dice.randrange(10))
        for pipe in house.pipes.values():
            assert pipe.size <= MAX_UNSENT_BYTES_PER_CONNECTION + 4 * (TURN_BYTES + LARGEST)
    while house.answered.total() < asked:
        assert house.now_us < 50 * SECOND
        for pipe in house.pipes.values():
            pipe.take_all()
        house.wait(10 * MS)
        house.turn()
    house.run(10)
    assert house.answered.total() == asked
    assert {error["applied"] for error in house.errors} == {"no"}
    assert house.is_empty


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.scalable
def test_nothing_stays_of_connections_that_end_at_any_moment(seed: int) -> None:
    dice = Random(seed)
    house = House(keys=20_000)
    ops = [BIG, SMALL, COUNT]
    clients = [b"c%d" % number for number in range(20)]
    for client in clients:
        for _ in range(dice.randrange(1, 4)):
            old = dice.random() < 0.5
            house.ask(client, dice.choice(ops), dice.choice((1, 30)), old=old)
            house.run(dice.randrange(3))
    for client in clients:
        house.gateway.notify_connection_closed(client)
        house.run(dice.randrange(3))
    house.now_us += 100 * MS  # it looks at ended connections ten times a second
    house.run(10)
    assert house.is_empty


def test_pages_that_many_connections_ask_for_at_once_do_not_fill_the_memory() -> None:
    """Each takes several steps, and nobody reads the replies. A short list still gets through."""
    house = House(keys=100, value=bytes(10 * KIB))
    page, short = [pack_message(1, [operation("list", start=b"k", limit=n)]) for n in (100, 1)]
    house.handle(*[FromClient(b"%d" % number, "insecure", page) for number in range(200)])
    house.handle(FromClient(b"other", "insecure", short))
    house.principal = "anna"
    house.gateway.unsent.principals.update(dict.fromkeys(house.gateway.unsent.principals, "anna"))
    house.run(30)
    assert house.answered[b"other"] == 1
    for _ in range(300):
        house.wait(10 * MS)
        house.turn()
    assert sum(pipe.size for pipe in house.pipes.values()) <= 85 * MIB
    while house.answered.total() < 201:
        for pipe in house.pipes.values():
            pipe.take_all()
        house.wait(10 * MS)
        house.turn()
    assert (house.errors, house.is_empty) == ([], True)


def test_connections_that_take_no_replies_cost_nothing_in_most_turns() -> None:
    house = House()
    house.ask(b"slow", BIG, 20)
    house.run(50)
    unsent = house.gateway.unsent
    mark = unsent._segments[b"slow"][0][0]
    looks: list[int] = []

    class Watched:
        @property
        def done(self) -> bool:
            looks.append(house.turns)
            return mark.done

    unsent._segments[b"slow"][0] = (Watched(), *unsent._segments[b"slow"][0][1:])
    house.run(100)
    assert len(looks) <= 2
