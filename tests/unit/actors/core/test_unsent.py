"""Tests for the accounting of responses that clients have not read yet.

ZeroMQ does not report the size of a send queue. `UnsentResponses` estimates it by tracking when
ZeroMQ releases an occasional message.
"""

from dkv._limits import KIB, MIB
from dkv_actors.core.unsent import (
    MAX_UNSENT_BYTES,
    MAX_UNSENT_BYTES_PER_CONNECTION,
    TRACKING_INTERVAL_BYTES,
    UnsentResponses,
)
from tests.support.actors.pipes import FakeTracker, Pipe


def test_one_message_per_64_kib_is_tracked() -> None:
    unsent = UnsentResponses()
    unsent.principals[b"c"] = ""
    for number in range(100):
        needs_tracking = unsent.add(b"c", 8 * KIB)
        if needs_tracking:
            unsent.track(b"c", FakeTracker())
        assert needs_tracking == (number % 8 == 7)


def test_small_responses_to_many_connections_are_not_tracked() -> None:
    unsent = UnsentResponses()
    pipes = [Pipe(unsent, b"%d" % number) for number in range(10_000)]
    for pipe in pipes:
        pipe.send(100)
        pipe.take_all()
    assert not any(unsent.add(b"%d" % number, 100) for number in range(10_000))


def test_connection_is_full_until_client_reads() -> None:
    unsent = UnsentResponses()
    slow = Pipe(unsent, b"slow")
    fast = Pipe(unsent, b"fast")
    while not unsent.is_full(b"slow"):
        slow.send(100 * KIB)
        fast.send(100 * KIB)
        fast.take(1)
    assert not unsent.is_full(b"fast")
    tolerance = 2 * TRACKING_INTERVAL_BYTES + 100 * KIB
    assert abs(slow.size - MAX_UNSENT_BYTES_PER_CONNECTION) <= tolerance
    slow.take(2)
    assert not unsent.is_full(b"slow")


def test_small_responses_also_fill_connection() -> None:
    unsent = UnsentResponses()
    pipe = Pipe(unsent, b"c")
    overhead_bytes = 256  # Even an empty message counts as this size.
    for _ in range((MAX_UNSENT_BYTES_PER_CONNECTION + TRACKING_INTERVAL_BYTES) // overhead_bytes):
        pipe.send(0)
    assert unsent.is_full(b"c")


def fill_principal_limit(unsent: UnsentResponses, principal: str) -> list[Pipe]:
    """Open connections with 1 MiB of unsent data each, until the principal reaches a limit."""
    pipes: list[Pipe] = []
    while True:
        client = f"{principal} {len(pipes)}".encode()
        unsent.principals[client] = principal
        if unsent.is_full(client):
            return pipes
        pipes.append(Pipe(unsent, client))
        pipes[-1].send(MIB)


def test_principal_is_limited_to_quarter_of_node_limit() -> None:
    """Once four principals have filled the node, a fifth still gets a small allowance."""
    unsent = UnsentResponses()
    quarter = MAX_UNSENT_BYTES // 4 // MIB
    accepted_mib = [len(fill_principal_limit(unsent, principal)) for principal in "abcde"]
    assert accepted_mib == [quarter] * 4 + [quarter // 16]


def test_most_backlogged_connections_are_evicted_when_principal_far_exceeds_limit() -> None:
    unsent = UnsentResponses()
    pipes = fill_principal_limit(unsent, "anna")
    fill_principal_limit(unsent, "bert")[0].send(30 * MIB)
    pipes[3].send(20 * MIB)
    assert unsent.evict("anna") == []
    pipes[5].send(15 * MIB)
    assert unsent.evict("anna") == [b"anna 3", b"anna 5"]
    assert not unsent.is_full(b"anna 0")


def test_principal_regains_capacity_when_its_connections_drain() -> None:
    unsent = UnsentResponses()
    for pipe in fill_principal_limit(unsent, "anna"):
        pipe.take_all()
    unsent.refresh()
    unsent.principals[b"new"] = "anna"
    assert not unsent.is_full(b"new")


def test_connection_is_blocked_below_its_own_limit_when_principal_is_full() -> None:
    """A full connection still gets small responses, but a blocked connection does not."""
    unsent = UnsentResponses()
    pipes = fill_principal_limit(unsent, "anna")
    assert not unsent.is_blocked(b"anna 0")
    pipes[0].send(MIB)
    assert unsent.is_blocked(b"anna 0")


def test_closed_connection_is_not_full() -> None:
    unsent = UnsentResponses()
    Pipe(unsent, b"c").send(MAX_UNSENT_BYTES_PER_CONNECTION)
    assert unsent.is_full(b"c")
    unsent.drop(b"c")
    assert not unsent.is_full(b"c")
    assert not unsent.add(b"c", MIB)
