"""Tests collisions of the request digests by which a session recognizes a retry.

A client that finds a collision gets the cached response to a different request, which must not
harm the node or other clients.
"""

from typing import Any

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import INT_MAX
from dkv._packing import unpack
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import Propose
from dkv_actors.core.messages.payloads import Request
from tests.simulation.scenarios.tail_reader import TailReader
from tests.support.actors.replica import Replica
from tests.support.protocol.requests import session_header, txn
from tests.support.simulator.world import World

PUT = ("put", b"k", b"v")
GET = ("get", b"k")
LIST = ("list", b"k")
FALSE_CONDITION = (("version", "<", 0, b"k"),)
SINGLE_OPS: tuple[RawOp, ...] = (
    PUT,
    ("put", b"k", b"v", INT_MAX),
    ("delete", b"k"),
    ("delete_range", b"k", b"l"),
    ("compact",),
    ("add", b"n", -(2**40)),
    ("copy", b"k", b"c"),
    ("lease_grant", 1, 60_000),
    ("lease_revoke", 1),
    txn(PUT),
    txn(("add", b"m", -5)),
    txn(("add", b"o", 2**40)),
    txn(GET),
    txn(LIST),
    txn(PUT, GET),
    txn(txn(GET)),
    txn(GET, when=FALSE_CONDITION),
    txn(PUT, PUT),
)
MULTI_OP_REQUESTS: tuple[tuple[RawOp, ...], ...] = (
    (PUT, PUT),
    (("add", b"n"), txn(PUT)),
    (("lease_revoke", 9), PUT),
    (PUT, ("secret", b"k")),
    ((7,), PUT),
    (("put",), ("txn", b"junk")),
)
# These two requests were found by a birthday search. Their SHA-256 shares the first 56 bits.
COLLIDING_REQUEST_A = ("put", b"a", (12568436425615816).to_bytes(8, "little")), ("put", b"b", b"")
COLLIDING_REQUEST_B = ("x", (35189998503908873).to_bytes(8, "little")), ("x",)


def start_single_node() -> World:
    world = World(1, ("n1",), traced=False)
    world.serve()
    return world


def force_collisions(world: World) -> None:
    """Give all requests that gateways propose the same digest."""

    def should_deliver(node: str, actor: Local, msg: Any) -> bool:
        if not isinstance(msg, Propose):
            return True
        requests = tuple(
            encode(replace(Request(*unpack(packed)), digest=b"same")) for packed in msg.requests
        )
        if requests != msg.requests:
            world.deliver(node, actor, replace(msg, requests=requests))
        return requests == msg.requests

    world.message_filter = should_deliver


@pytest.mark.ci
def test_digest_collision_neither_crashes_node_nor_changes_state() -> None:
    world = start_single_node()
    session = world.open_session("n1")
    state = world.nodes["n1"].state
    tail = TailReader(world, "n1")
    force_collisions(world)
    tail.read()
    codes = set()
    for number, original_ops in enumerate([(op,) for op in SINGLE_OPS] + [*MULTI_OP_REQUESTS]):
        header = session_header(session, sequence=2 * number + 1, lowest_sequence=2 * number + 1)
        world.call_many("n1", *original_ops, **header)
        before = state.revision, state.state_hash
        for colliding_ops in [(op,) for op in SINGLE_OPS] + [*MULTI_OP_REQUESTS]:
            codes |= {outcome.code for outcome in world.call_many("n1", *colliding_ops, **header)}
        assert (state.revision, state.state_hash) == before
        tail.read()
    assert codes >= {"ok", "sequence_reused", "condition_failed", "unsupported"}
    assert len(tail.commands) > len(SINGLE_OPS) ** 2
    assert all(0 <= command.revision <= state.revision for command in tail.commands)
    gateway = world.nodes["n1"].actors.gateway
    assert gateway.status().in_flight == 0
    assert {name for name, _code in gateway.stats.counts()} - OPERATIONS.keys() == {"unknown"}


def test_tail_shows_revision_of_retried_add_rather_than_its_result() -> None:
    world = start_single_node()
    header = session_header(world.open_session("n1"))
    tail = TailReader(world, "n1")
    tail.read()
    assert all(world.put("n1", b"k", b"v").ok for _ in range(3))
    for _ in range(2):
        assert world.call_many("n1", ("add", b"n", 2), **header)[0].result == 2
    tail.read()
    assert [command.revision for command in tail.commands[-2:]] == [5, 5]


def test_session_distinguishes_requests_whose_digests_share_56_bits() -> None:
    replica = Replica()
    session = replica.session()
    assert (
        replica.request(*COLLIDING_REQUEST_A, session=session, first_sequence=1)[0].code is Code.OK
    )
    assert (
        replica.request(*COLLIDING_REQUEST_B, session=session, first_sequence=1)[0].code
        is Code.SEQUENCE_REUSED
    )
