"""A session recognizes a retry by its digest. A gateway of dkv 0.4 may write a short one, for which
a client can find collisions. That must harm nobody else."""

from typing import Any

from msgspec.structs import replace

from dkv.errors import Code
from dkv.limits import INT_MAX
from dkv.messages.address import Local
from dkv.messages.entries import Request
from dkv.messages.messages import Propose
from dkv.packing import pack, unpack
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import RawOp
from dkv.release import FEATURE_LEVEL_3
from tests.simulation.scenarios.tail_reader import TailReader
from tests.support.replica import Replica
from tests.support.requests import txn
from tests.support.simulator.world import World

PUT = ("put", b"k", b"v")
GET = ("get", b"k")
LIST = ("list", b"k")
NEVER = (("version", "<", 0, b"k"),)
ALONE: tuple[RawOp, ...] = (
    PUT,
    ("put", b"k", b"v", INT_MAX),
    ("delete", b"k"),
    ("delete_range", b"k", b"l"),
    ("compact",),
    ("add", b"n", -(2**40)),
    ("copy", b"k", b"c"),
    ("grant", 1, 60_000),
    ("revoke", 1),
    txn(PUT),
    txn(("add", b"m", -5)),
    txn(("add", b"o", 2**40)),
    txn(GET),
    txn(LIST),
    txn(PUT, GET),
    txn(txn(GET)),
    txn(GET, when=NEVER),
    txn(PUT, PUT),
)
SEVERAL: tuple[tuple[RawOp, ...], ...] = (
    (PUT, PUT),
    (("add", b"n"), txn(PUT)),
    (("revoke", 9), PUT),
    (PUT, ("secret", b"k")),
    ((7,), PUT),
    (("put",), ("txn", b"junk")),
)
# A birthday search has found these two. Their SHA-256 begins with the same 56 bits.
ONE = ("put", b"a", (12568436425615816).to_bytes(8, "little")), ("put", b"b", b"")
OTHER = ("x", (35189998503908873).to_bytes(8, "little")), ("x",)


def single_node() -> World:
    world = World(1, ("n1",), traced=False)
    world.serve()
    return world


def force_collisions(world: World) -> None:
    """Give all requests that gateways propose the same digest."""

    def passes(node: str, actor: Local, msg: Any) -> bool:
        if not isinstance(msg, Propose):
            return True
        requests = tuple(pack(Request(*unpack(x))._replace(digest=7)) for x in msg.requests)
        if requests != msg.requests:
            world.deliver(node, actor, replace(msg, requests=requests))
        return requests == msg.requests

    world.message_filter = passes


def test_the_answer_to_other_writes_ends_no_node_and_changes_nothing() -> None:
    of_old = [
        row for row in OPERATIONS.values() if row.level < FEATURE_LEVEL_3
    ]  # digests are short there
    assert {op[0] for op in ALONE} == {row.name for row in of_old if row.is_sequenced}
    world = single_node()
    session = world.open_session("n1")
    state = world.nodes["n1"].state
    tail = TailReader(world, "n1")
    force_collisions(world)
    tail.read()
    codes = set()
    for number, executed in enumerate([(op,) for op in ALONE] + [*SEVERAL]):
        place = {"session": session, "first": 2 * number + 1, "lowest": 2 * number + 1}
        world.call_many("n1", *executed, **place)
        before = state.revision, state.state_hash
        for other in [(op,) for op in ALONE] + [*SEVERAL]:
            codes |= {told.code for told in world.call_many("n1", *other, **place)}
        assert (state.revision, state.state_hash) == before
        tail.read()
    assert codes >= {"ok", "sequence_reused", "condition_failed", "unsupported"}
    assert len(tail.commands) > len(ALONE) ** 2
    assert all(0 <= row[3] <= state.revision for row in tail.commands)
    gateway = world.nodes["n1"].actors.gateway  # type: ignore[union-attr]
    assert gateway.status()["in_flight"] == 0
    assert {name for name, _code in gateway.stats.counts()} - OPERATIONS.keys() == {"unknown"}


def test_tail_shows_the_revision_of_a_retry_and_not_its_sum() -> None:
    world = single_node()
    place = {"session": world.open_session("n1"), "first": 1, "lowest": 1}
    tail = TailReader(world, "n1")
    tail.read()
    assert all(world.put("n1", b"k", b"v").ok for _ in range(3))
    for _ in range(2):
        assert world.call_many("n1", ("add", b"n", 2), **place)[0].result == 2
    tail.read()
    assert [row[3] for row in tail.commands[-2:]] == [4, 4]


def test_a_session_tells_two_requests_with_the_same_short_digest_apart() -> None:
    replica = Replica()
    session = replica.session()
    assert replica.request(*ONE, session=session, first=1)[0].code is Code.OK
    assert replica.request(*OTHER, session=session, first=1)[0].code is Code.SEQUENCE_REUSED
