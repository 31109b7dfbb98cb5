"""Short ways for tests to send transactions and polls."""

from collections.abc import Sequence
from typing import Any

from dkv.packing import pack
from dkv.protocol.schema import RawOp
from tests.support.outcome import Outcome
from tests.support.world import World


def txn(
    *then: RawOp, when: Sequence[RawOp] = (), otherwise: Sequence[RawOp] = (), name: str = "txn"
) -> RawOp:
    return name, pack((when, then, otherwise))


def leased(key: bytes, lease: int) -> RawOp:
    return "put", key, b"v", None, lease


def do(world: World, node: str, op: RawOp, **header: int) -> Outcome:
    return world.reply(world.send(node, op, **header))


def do_all(world: World, node: str, ops: list[RawOp]) -> None:
    """Execute many writes, which must succeed."""
    for at in range(0, len(ops), 128):
        assert do(world, node, txn(*ops[at : at + 128])).ok


def poll(world: World, node: str, **fields: Any) -> int:
    """Send a poll that waits for up to a minute, and return the id of its message."""
    return world.ask(node, "watch", {"ttl_ms": 61_000}, **{"wait_ms": 60_000, **fields})


def keys_of(polled: Outcome) -> list[bytes]:
    assert polled.ok, polled.error
    return [event[0] for event in polled.result[0]]


def follower_of(world: World) -> str:
    return next(name for name in world.names if name != world.leader())
