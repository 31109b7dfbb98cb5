"""Short ways for tests to send transactions and polls."""

from collections.abc import Sequence
from typing import Any

from dkv.packing import pack
from dkv.protocol.schema import RawOp
from tests.support.outcome import Outcome
from tests.support.simulator.world import World


def txn(
    *then: RawOp, when: Sequence[RawOp] = (), otherwise: Sequence[RawOp] = (), name: str = "txn"
) -> RawOp:
    return name, pack((when, then, otherwise))


def leased_put(key: bytes, lease: int) -> RawOp:
    return "put", key, b"v", None, lease


def execute_op(world: World, node: str, op: RawOp, **header: int) -> Outcome:
    return world.wait_for_outcome(world.send(node, op, **header))


def execute_writes(world: World, node: str, ops: list[RawOp]) -> None:
    """Execute many writes, which must succeed."""
    for at in range(0, len(ops), 128):
        assert execute_op(world, node, txn(*ops[at : at + 128])).ok


def poll(world: World, node: str, **fields: Any) -> int:
    """Send a poll that waits for up to a minute, and return the id of its message."""
    return world.submit(node, "watch", {"ttl_ms": 61_000}, **{"wait_ms": 60_000, **fields})


def event_keys(polled: Outcome) -> list[bytes]:
    assert polled.ok, polled.error
    return [event[0] for event in polled.result[0]]


def pick_follower(world: World) -> str:
    return next(name for name in world.names if name != world.leader())
