"""Shorthands for building operations and sending them to a simulated cluster."""

from collections.abc import Sequence
from typing import Any

from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.world import World


def txn(
    *then: RawOp, when: Sequence[RawOp] = (), otherwise: Sequence[RawOp] = (), name: str = "txn"
) -> RawOp:
    """Build a transaction. Pass `name="read_txn"` for the read-only variant."""
    return name, pack((when, then, otherwise))


def leased_put(key: bytes, lease: int) -> RawOp:
    # None means that the put is not conditional on the key's revision.
    return "put", key, b"v", None, lease


def take(lease: int = 1, **options: Any) -> RawOp:
    """Return a `take` that grants a lease, and marks keys under j/ with keys under m/."""
    defaults = {"prefix": b"j/", "markers": b"m/", "value": b"me", "ttl_ms": 2_000}
    return operation("take", lease=lease, **defaults | options)


def execute_op(world: World, node: str, op: RawOp, **header: int) -> Outcome:
    return world.wait_for_outcome(world.send(node, op, **header))


def execute_writes(world: World, node: str, ops: list[RawOp]) -> None:
    """Execute many writes, which must succeed."""
    for start in range(0, len(ops), 128):
        assert execute_op(world, node, txn(*ops[start : start + 128])).ok


def poll(world: World, node: str, **fields: Any) -> int:
    """Send a watch request that long-polls for up to a minute, and return its id."""
    return world.submit(node, "watch", {"ttl_ms": 61_000}, **{"wait_ms": 60_000, **fields})


def event_keys(outcome: Outcome) -> list[bytes]:
    """Return the keys of the events in a watch response."""
    assert outcome.ok, outcome.error
    events, *_position = outcome.result
    return [key for key, *_fields in events]


def pick_follower(world: World) -> str:
    return next(name for name in world.names if name != world.leader())


def session_header(session: int, sequence: int = 1, lowest_sequence: int = 1) -> dict[str, int]:
    """Return the header fields that let a session deduplicate a request.

    Args:
        session: The session id.
        sequence: The sequence number of the request's first write.
        lowest_sequence: The lowest sequence number that the client may still retry.
    """
    return {"session": session, "first_sequence": sequence, "lowest_sequence": lowest_sequence}
