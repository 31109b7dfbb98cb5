"""Tests for linearizable reads with the ReadIndex protocol.

The leader executes a single get speculatively, while it obtains the read index. The result may be
sent only once that index is known, and only if the state that was read had applied the index.

A `Read` asks the state machine to read once it has applied `index`, so index 0 means at once.
"""

import pytest

from dkv._errors import Code
from dkv._limits import MS
from dkv_actors.core.messages.messages import (
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    Refused,
)
from tests.support.actors.gateway_harness import OK_RESPONSE, GatewayHarness

GET = ("get", b"k")


def start_speculative_read(harness: GatewayHarness) -> int:
    """Send a single get to the leader's gateway, and return its batch number."""
    harness.send(GET)
    index_request, read = harness.actor_messages
    harness.actor_messages.clear()
    assert isinstance(index_request, ReadIndex)
    assert isinstance(read, Read)
    assert (read.batch, read.index) == (index_request.batch, 0)
    return read.batch


def build_read_response(batch: int, applied_index: int) -> ReadResponse:
    return ReadResponse(batch, (0,), (OK_RESPONSE,), applied_index)


@pytest.mark.parametrize("order", [1, -1], ids=["read first", "confirmed first"])
@pytest.mark.parametrize("applied_index", [6, 7, 8])
def test_speculative_result_is_used_only_if_read_index_was_applied(
    order: int, applied_index: int
) -> None:
    harness = GatewayHarness()
    batch = start_speculative_read(harness)
    messages = [build_read_response(batch, applied_index), ReadIndexResponse(batch, 7)]
    first, second = messages[::order]
    harness.handle(first)
    assert (harness.responses, harness.actor_messages) == ([], [])
    harness.handle(second)
    if applied_index < 7:
        retry = harness.take_actor_message()
        assert (harness.responses, retry.index) == ([], 7)
        harness.handle(build_read_response(retry.batch, 7))
    assert (harness.codes(), harness.actor_messages) == (["ok"], [])


def test_speculative_result_is_discarded_after_rejection() -> None:
    harness = GatewayHarness()
    batch = start_speculative_read(harness)
    harness.handle(
        build_read_response(batch, 9), Refused(batch, Code.NOT_LEADER), ReadIndexResponse(batch, 7)
    )
    harness.wait(100 * MS)
    harness.handle(ReadIndexResponse(harness.take_actor_message().batch, 8))
    assert (harness.responses, harness.take_actor_message().index) == ([], 8)


def test_batches_are_pipelined_but_only_one_is_speculative() -> None:
    harness = GatewayHarness()
    start_speculative_read(harness)
    for number in range(100):
        harness.send(GET, client=b"%d" % number)
        assert isinstance(harness.take_actor_message(), ReadIndex)


@pytest.mark.parametrize(
    ("leader", "ops"), [("n2", [GET]), ("n1", [GET, GET]), ("n1", [("list",)])]
)
def test_only_single_get_at_leader_is_speculative(
    leader: str, ops: list[tuple[object, ...]]
) -> None:
    harness = GatewayHarness()
    harness.set_leader(leader, 2)
    harness.send(*ops)
    harness.handle(ReadIndexResponse(harness.take_actor_message().batch, 7))
    assert harness.take_actor_message().index == 7


def test_reads_that_waited_for_leader_share_one_batch() -> None:
    harness = GatewayHarness()
    harness.set_leader("", 2)
    for _ in range(10):
        harness.send(GET)
        harness.handle(Refused(harness.take_actor_message().batch, Code.NO_LEADER))
    harness.set_leader("n2", 3)
    harness.handle(ReadIndexResponse(harness.take_actor_message().batch, 7))
    assert len(harness.take_actor_message().reads) == 10


def test_mass_expiry_of_reads_is_processed_incrementally() -> None:
    harness = GatewayHarness()
    for _ in range(2_000):
        harness.send(GET, ttl_ms=100)
    harness.now_us += 200 * MS
    while in_flight := harness.gateway.status().in_flight:
        assert harness.gateway.deadline <= harness.now_us
        harness.handle()
        assert 0 < in_flight - harness.gateway.status().in_flight <= 500
    assert harness.codes() == ["no_leader"] * 2_000
