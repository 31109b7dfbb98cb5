"""Tests that reads are served fairly, and only as fast as clients receive the responses.

A gateway and a state machine run together without I/O.
"""

from collections import Counter
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from dkv._limits import KIB, MAX_OPERATIONS_PER_MESSAGE, MIB, MS, SECOND
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import named_arguments, operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.messages import (
    CancelReads,
    ClientDisconnected,
    FromClient,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
)
from dkv_actors.core.unsent import MAX_UNSENT_BYTES_PER_CONNECTION
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.pipes import Pipe
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.protocol.outcome import Outcome
from tests.support.stores import MemoryStores

TIMEOUT_MS = 60_000
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 8))]
LARGE_GET = ("get", b"big")
SMALL_GET = ("get", b"small")
# This list scans every key and returns none, because the keys were created after revision 3.
SLOW_LIST = operation("list", start=b"k", end=b"l", revision=3)
# The last response of a turn may exceed this budget.
RESPONSE_BYTES_PER_TURN = MIB
MAX_RESPONSE_BYTES = MIB + KIB
MAX_TURN_BYTES = RESPONSE_BYTES_PER_TURN + MAX_RESPONSE_BYTES


class ReadHarness(GatewayHarness):
    """Connects a gateway to a state machine and to fake client connections.

    Attributes:
        pipes: The send queue of each connection.
        response_counts: The number of responses per connection.
        errors: All errors that were sent to clients.
        peak_turn_bytes: The most response bytes that the state machine produced in one turn.
        turn_count: The number of turns so far.
        results: The latest result for each connection and operation index.
        principal: The principal to which the state machine charges all reads.
        read_index: The log index that linearizable reads must wait for.
    """

    def __init__(self, keys: int = 0, value: bytes = b"") -> None:
        self.pipes: dict[bytes, Pipe] = {}
        self.response_counts: Counter[bytes] = Counter()
        self.errors: list[Outcome] = []
        self.peak_turn_bytes = 0
        self.turn_count = 0
        self.results: dict[tuple[bytes, int | None], Any] = {}
        self.principal = ""
        self.read_index = 1
        replica = create_bootstrapped_replica()
        replica.put(b"big", bytes(MIB))
        replica.put(b"small", b"v")
        for number in range(keys):
            replica.put(b"k%06d" % number, value)
        self._machine = StateMachine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())
        super().__init__()

    @property
    def is_idle(self) -> bool:
        """Whether neither actor holds any state for a read."""
        is_reading = self._machine._reads.queues or self.gateway._reads._executions
        return not is_reading and self.gateway.status().in_flight == 0

    def send_reads(
        self,
        client: bytes,
        op: RawOp,
        count: int = 1,
        *,
        serializable: bool = False,
        ttl_ms: int = TIMEOUT_MS,
    ) -> None:
        """Send the read in `count` separate messages."""
        name, *_arguments = op
        read = operation(name, **{**named_arguments(op), "serializable": serializable})
        for _ in range(count):
            self.send(read, client=client, ttl_ms=ttl_ms)

    def handle(self, *messages: Any) -> None:
        """Give the gateway one turn, and send its replies."""
        super().handle(*messages)
        for client, frame in self.frames:
            self.pipes.setdefault(client, Pipe(self.gateway.unsent, client)).send(len(frame))
        for response in self.responses:
            self.response_counts[response.client] += 1
            self.results[response.client, response.op_index] = response.outcome.result
            if not response.outcome.ok:
                self.errors.append(response.outcome)
        self.frames.clear()
        self.responses.clear()

    def run_turn(self) -> None:
        """Deliver all pending messages, giving each actor one turn."""
        self.turn_count += 1
        self.now_us += 100
        inbox: list[Any] = []
        index_responses = []
        for msg in self.actor_messages:
            if isinstance(msg, Read):
                reads = tuple(replace(read, principal=self.principal) for read in msg.reads)
                inbox.append(replace(msg, reads=reads))
            elif isinstance(msg, CancelReads):
                inbox.append(msg)
            elif isinstance(msg, ReadIndex):
                index_responses.append(ReadIndexResponse(msg.batch, self.read_index))
        self.actor_messages.clear()
        if backpressure := self.gateway.unsent.update_backpressure():
            inbox.append(backpressure)

        outbox = self._machine.handle(inbox, Instant(self.now_us, 1))
        read_responses = [msg for _destination, msg in outbox if isinstance(msg, ReadResponse)]
        size = sum(len(response) for msg in read_responses for response in msg.responses)
        self.peak_turn_bytes = max(self.peak_turn_bytes, size)
        self.handle(*index_responses, *read_responses)

    def run(self, turns: int) -> None:
        for _ in range(turns):
            self.run_turn()


@pytest.mark.ci
@pytest.mark.parametrize("serializable", [False, True])
def test_reads_pause_for_slow_client_and_resume_when_it_drains(serializable: bool) -> None:
    harness = ReadHarness()
    harness.send_reads(b"slow", LARGE_GET, 100, serializable=serializable)
    harness.run(200)
    pipe = harness.pipes[b"slow"]
    assert pipe.size >= MAX_UNSENT_BYTES_PER_CONNECTION
    assert pipe.size <= MAX_UNSENT_BYTES_PER_CONNECTION + MAX_TURN_BYTES
    assert harness.peak_turn_bytes <= MAX_TURN_BYTES
    harness.send_reads(b"other", SMALL_GET, serializable=serializable)
    harness.run(3)
    assert harness.response_counts[b"other"] == 1
    while harness.response_counts[b"slow"] < 100:
        assert harness.turn_count < 10_000
        pipe.take(1)  # The client reads one reply.
        harness.wait(10 * MS)
        harness.run_turn()
    assert harness.errors == []


def test_read_paused_by_backpressure_fails_at_its_deadline() -> None:
    harness = ReadHarness()
    harness.send_reads(b"slow", LARGE_GET, 20, ttl_ms=1_000)
    harness.run(100)
    harness.wait(900 * MS)
    harness.run_turn()
    assert harness.errors == []
    harness.wait(200 * MS)
    harness.run_turn()
    assert harness.response_counts[b"slow"] == 20
    assert len(harness.errors) >= 10
    # `applied` states whether the request took effect.
    assert {(error.code, error.applied) for error in harness.errors} == {("busy", "no")}
    assert "too many large or slow reads" in harness.errors[0].error_message
    assert harness.gateway.status().in_flight == 0


@pytest.mark.ci
def test_unread_rejections_use_bounded_memory() -> None:
    """The rejection of a two-byte operation is more than a hundred bytes long."""
    harness = ReadHarness()
    for _ in range(400):
        harness.send(*[("",)] * MAX_OPERATIONS_PER_MESSAGE, client=b"slow")
    pipe = harness.pipes[b"slow"]
    assert abs(pipe.size - 2 * MAX_UNSENT_BYTES_PER_CONNECTION) < MIB
    assert {error.code for error in harness.errors[-10:]} == {"busy"}
    pipe.take_all()
    harness.errors.clear()
    harness.send_reads(b"slow", SMALL_GET)
    harness.run(3)
    assert harness.errors == []


@pytest.mark.ci
def test_gets_per_turn_are_limited_even_if_results_are_small() -> None:
    harness = ReadHarness()
    gets = [operation("get", key=b"absent", serializable=True)] * MAX_OPERATIONS_PER_MESSAGE
    for number in range(30):
        harness.send(*gets, client=b"%d" % number)
    total = len(gets) * 30
    while harness.response_counts.total() < total:
        count_before = harness.response_counts.total()
        harness.run_turn()
        assert (
            0 < harness.response_counts.total() - count_before <= RESPONSE_BYTES_PER_TURN // 100 + 1
        )
    assert harness.errors == []


@pytest.mark.parametrize("is_expired", [False, True])
def test_thousands_of_simultaneous_reads_are_spread_over_turns(is_expired: bool) -> None:
    """Replying to a get costs the gateway several times as much as executing the get."""
    harness = ReadHarness()
    harness.read_index = 10**6 if is_expired else 1
    message = pack_message(1, [SMALL_GET], ttl_ms=1_000)
    for start in range(0, 2_500, 50):
        # Without certificates, every client is named "insecure".
        harness.handle(*[FromClient(b"%d" % start, "insecure", message)] * 50)
    if is_expired:
        harness.now_us += 900 * MS
    harness.run_turn()
    if is_expired:
        harness.now_us += 200 * MS
    for _ in range(3):
        count_before = harness.response_counts.total()
        harness.run_turn()
        assert 0 < harness.response_counts.total() - count_before <= 1_000
    assert harness.is_idle


@pytest.mark.ci
def test_large_gets_of_one_client_do_not_delay_another() -> None:
    """The first client drains its connection promptly, so backpressure does not slow it down."""
    harness = ReadHarness()
    harness.send_reads(b"fast", LARGE_GET, 1_000)
    for _ in range(100):
        harness.send_reads(b"other", SMALL_GET)
        count_before = harness.response_counts[b"other"]
        harness.run(4)
        harness.pipes[b"fast"].take_all()
        assert harness.response_counts[b"other"] == count_before + 1


@pytest.mark.ci
def test_slow_lists_do_not_delay_other_clients_or_other_operations() -> None:
    harness = ReadHarness(keys=10_000)
    harness.send_reads(b"long", SLOW_LIST, 50)
    harness.run(3)
    harness.send_reads(b"long", SMALL_GET)
    harness.send_reads(b"long", operation("history", key=b"small"))
    harness.send_reads(b"other", operation("list", limit=1))
    harness.run(3)
    assert harness.response_counts[b"other"] == 1
    assert 2 <= harness.response_counts[b"long"] < 10
    harness.run(1_000)
    assert (harness.response_counts[b"long"], harness.errors) == (52, [])


@pytest.mark.ci
def test_slow_lists_are_dropped_after_their_deadline() -> None:
    harness = ReadHarness(keys=10_000)
    harness.send_reads(b"long", SLOW_LIST, 30, ttl_ms=2)
    harness.run(3)
    harness.now_us += 20 * MS
    harness.run(2)
    assert harness.response_counts[b"long"] == 30
    assert [error.applied for error in harness.errors[:25]] == ["no"] * 25
    assert harness.is_idle


def test_backpressure_applies_within_one_message_of_large_gets() -> None:
    harness = ReadHarness()
    harness.send(*[LARGE_GET] * MAX_OPERATIONS_PER_MESSAGE, client=b"slow", ttl_ms=TIMEOUT_MS)
    harness.run(100)
    assert harness.response_counts[b"slow"] == MAX_UNSENT_BYTES_PER_CONNECTION // MIB
    harness.pipes[b"slow"].take_all()
    harness.run(300)
    assert harness.response_counts[b"slow"] == 2 * MAX_UNSENT_BYTES_PER_CONNECTION // MIB


def test_each_read_of_batch_gets_its_own_result() -> None:
    """The reads are served round-robin from several queues, and responses are sent in parts."""
    harness = ReadHarness()
    absent_get = ("get", b"absent")
    short_list = operation("list", limit=1, keys_only=True)
    ops_by_client = {
        b"a": [LARGE_GET, SMALL_GET, LARGE_GET, absent_get],
        b"b": [SMALL_GET, short_list, absent_get],
        b"c": [short_list, LARGE_GET],
    }
    messages = [
        FromClient(client, "insecure", pack_message(1, ops))
        for client, ops in ops_by_client.items()
    ]
    harness.handle(*messages)
    harness.run(10)
    # The first field of a result is the value for a get, and the items for a list.
    first_fields = {key: result and result[0] for key, result in harness.results.items()}
    expected = {
        LARGE_GET: bytes(MIB),
        SMALL_GET: b"v",
        absent_get: None,
        short_list: ((b"big", None, 2, 2, 1),),
    }
    assert first_fields == {
        (client, op_index): expected[op]
        for client, ops in ops_by_client.items()
        for op_index, op in enumerate(ops)
    }


def test_get_after_write_does_not_return_stale_cached_value() -> None:
    replica = create_bootstrapped_replica()
    replica.put(b"a", b"1")
    for value in (b"1", b"2", None, b"3"):
        if value is None:
            replica.execute("delete", key=b"a")
        else:
            replica.put(b"a", value)
        for _ in range(2):
            assert replica.value(b"a") == value


def test_client_with_unread_replies_cannot_tail_log() -> None:
    harness = ReadHarness()
    harness.send_reads(b"slow", LARGE_GET, 20)
    harness.run(100)
    # "tail" lists recent log entries.
    harness.send(("tail",), client=b"slow")
    assert [error.code for error in harness.errors] == ["busy"]


def test_only_linearizable_reads_wait_for_read_index() -> None:
    harness = ReadHarness()
    harness.read_index = 10**6
    for op in (SMALL_GET, SLOW_LIST):
        harness.send_reads(b"c", op, ttl_ms=100)
        harness.run(3)
        harness.send_reads(b"c", op, serializable=True)
    harness.run(3)
    assert (harness.response_counts[b"c"], harness.errors) == (2, [])
    harness.wait(100 * MS)
    harness.run(2)
    assert [error.code for error in harness.errors] == ["no_leader"] * 2
    assert harness.is_idle


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.ci
def test_each_read_gets_exactly_one_response_under_random_scheduling(seed: int) -> None:
    rng = Random(seed)
    harness = ReadHarness(keys=1_000)
    ops = [LARGE_GET, SMALL_GET, SLOW_LIST, ("list", b"b"), ("snapshot",)]
    clients = [b"c%d" % number for number in range(6)]
    request_count = 0
    for _ in range(300):
        for _ in range(rng.randrange(4)):
            count = rng.choice((1, 1, 1, 30))
            serializable = rng.random() < 0.5
            ttl_ms = rng.choice((TIMEOUT_MS, TIMEOUT_MS, 2))
            harness.send_reads(
                rng.choice(clients),
                rng.choice(ops),
                count,
                serializable=serializable,
                ttl_ms=ttl_ms,
            )
            request_count += count
        harness.run_turn()
        if rng.random() < 0.3 and harness.pipes:
            rng.choice([*harness.pipes.values()]).take(rng.randrange(10))
        for pipe in harness.pipes.values():
            assert pipe.size <= MAX_UNSENT_BYTES_PER_CONNECTION + 4 * MAX_TURN_BYTES
    while harness.response_counts.total() < request_count:
        assert harness.now_us < 50 * SECOND
        for pipe in harness.pipes.values():
            pipe.take_all()
        harness.wait(10 * MS)
        harness.run_turn()
    harness.run(10)
    assert harness.response_counts.total() == request_count
    assert {error.applied for error in harness.errors} == {"no"}
    assert harness.is_idle


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.ci
def test_closing_connections_at_random_times_leaks_no_reads(seed: int) -> None:
    rng = Random(seed)
    harness = ReadHarness(keys=20_000)
    ops = [LARGE_GET, SMALL_GET, SLOW_LIST]
    clients = [b"c%d" % number for number in range(20)]
    for client in clients:
        for _ in range(rng.randrange(1, 4)):
            serializable = rng.random() < 0.5
            harness.send_reads(
                client, rng.choice(ops), rng.choice((1, 30)), serializable=serializable
            )
            harness.run(rng.randrange(3))
    for client in clients:
        harness.handle(ClientDisconnected(client))
        harness.run(rng.randrange(3))
    harness.now_us += 100 * MS  # The gateway cleans up closed connections only periodically.
    harness.run(10)
    assert harness.is_idle


@pytest.mark.ci
def test_concurrent_large_lists_use_bounded_memory() -> None:
    """Each list takes several steps, and no client reads replies. A short list still completes."""
    harness = ReadHarness(keys=100, value=bytes(10 * KIB))
    large_list = pack_message(1, [operation("list", start=b"k", limit=100)])
    short_list = pack_message(1, [operation("list", start=b"k", limit=1)])
    harness.handle(*[FromClient(b"%d" % number, "insecure", large_list) for number in range(200)])
    harness.handle(FromClient(b"other", "insecure", short_list))
    # Attribute all connections to one user, so that the per-user memory limit applies.
    harness.principal = "anna"
    principals = harness.gateway.unsent.principals
    principals.update(dict.fromkeys(principals, "anna"))
    harness.run(30)
    assert harness.response_counts[b"other"] == 1
    for _ in range(300):
        harness.wait(10 * MS)
        harness.run_turn()
    assert sum(pipe.size for pipe in harness.pipes.values()) <= 85 * MIB
    while harness.response_counts.total() < 201:
        for pipe in harness.pipes.values():
            pipe.take_all()
        harness.wait(10 * MS)
        harness.run_turn()
    assert (harness.errors, harness.is_idle) == ([], True)


def test_stalled_connection_is_not_polled_in_every_turn() -> None:
    harness = ReadHarness()
    harness.send_reads(b"slow", LARGE_GET, 20)
    harness.run(50)
    # Unsent data is counted in segments. A tracker reports when ZeroMQ has sent its segment.
    segments = harness.gateway.unsent._segments[b"slow"]
    tracker = segments[0].tracker
    polled_turns: list[int] = []

    class SpyTracker:
        @property
        def done(self) -> bool:
            polled_turns.append(harness.turn_count)
            return tracker.done

    segments[0] = segments[0]._replace(tracker=SpyTracker())
    harness.run(100)
    assert len(polled_turns) <= 2
