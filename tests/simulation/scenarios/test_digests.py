"""A session knows a retry by its digest. Before feature level 3 a client can make two requests with
the same one, and gets the first one's answer for the second. That must harm nobody else."""

from itertools import product
from typing import Any

import pytest

from dkv.errors import Code
from dkv.letters.address import Local
from dkv.letters.entries import Request, digest_at, digest_of
from dkv.letters.messages import Propose
from dkv.limits import INT_MAX, MS, RETENTION, LogRetention
from dkv.packing import pack, unpack
from dkv.release import THIRD_LEVEL, THIS, TXN_LEVEL, Release
from dkv.wire.frames import Op
from dkv.wire.operations import TABLE
from tests.harness.replica import Replica
from tests.harness.world import World
from tests.simulation.scenarios.asking import follower_of, txn
from tests.simulation.scenarios.test_tail import Reader

OLD = Release(TXN_LEVEL, "0.3.0")
PUT, GET, LIST = ("put", b"k", b"v"), ("get", b"k"), ("list", b"k")
NEVER = (("version", "<", 0, b"k"),)
ALONE: tuple[Op, ...] = (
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
SEVERAL: tuple[tuple[Op, ...], ...] = (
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


def old_world(*names: str, retention: LogRetention = RETENTION) -> World:
    world = World(1, names, retention=retention, traced=False)
    for name in names:
        world.install(name, OLD)
    world.serve()
    return world


def force_collisions(world: World) -> None:
    """Give all requests that gateways propose the same digest."""

    def passes(node: str, actor: Local, letter: Any) -> bool:
        if not isinstance(letter, Propose):
            return True
        requests = tuple(pack(Request(*unpack(x))._replace(digest=7)) for x in letter.requests)
        if requests != letter.requests:
            world.deliver(node, actor, letter._replace(requests=requests))
        return requests == letter.requests

    world.letter_filter = passes


def test_the_answer_to_other_writes_ends_no_node_and_changes_nothing() -> None:
    of_old = [row for row in TABLE.values() if row.level < THIRD_LEVEL]  # digests are short there
    assert {op[0] for op in ALONE} == {row.name for row in of_old if row.numbered}
    world = old_world("n1")
    session, state, tail = world.open_session("n1"), world.nodes["n1"].state, Reader(world, "n1")
    force_collisions(world)
    tail.read()
    codes = set()
    for number, executed in enumerate([(op,) for op in ALONE] + [*SEVERAL]):
        place = {"session": session, "first": 2 * number + 1, "lowest": 2 * number + 1}
        world.outcomes("n1", *executed, **place)
        before = state.revision, state.state_hash
        for other in [(op,) for op in ALONE] + [*SEVERAL]:
            codes |= {told.code for told in world.outcomes("n1", *other, **place)}
        assert (state.revision, state.state_hash) == before
        tail.read()
    assert codes >= {"ok", "sequence_reused", "condition_failed", "unsupported"}
    assert len(tail.commands) > len(ALONE) ** 2
    assert all(0 <= row[3] <= state.revision for row in tail.commands)
    gateway = world.nodes["n1"].actors.gateway  # type: ignore[union-attr]
    assert gateway.facts()["in_flight"] == 0
    assert {name for name, _code in gateway.stats.counts()} - TABLE.keys() == {"unknown"}


def test_tail_shows_the_revision_of_a_retry_and_not_its_sum() -> None:
    world = old_world("n1")
    place = {"session": world.open_session("n1"), "first": 1, "lowest": 1}
    tail = Reader(world, "n1")
    tail.read()
    assert all(world.put("n1", b"k", b"v").ok for _ in range(3))
    for _ in range(2):
        assert world.outcomes("n1", ("add", b"n", 2), **place)[0].result == 2
    tail.read()
    assert [row[3] for row in tail.commands[-2:]] == [4, 4]


@pytest.mark.parametrize(("level", "is_told_apart"), [(TXN_LEVEL, False), (THIS.level, True)])
def test_from_level_3_on_the_digest_has_128_bits(level: int, is_told_apart: bool) -> None:
    one, other = (digest_at(level, digest_of(pack(ops))) for ops in (ONE, OTHER))
    assert (one != other) == is_told_apart
    world = World(1, ("n1",))
    world.install("n1", Release(level, THIS.version))
    world.serve()
    world.outcomes("n1", *ONE, session=world.open_session("n1"), first=1, lowest=1)
    node = world.nodes["n1"]
    assert pack(one) in node.disk.entries[node.state.applied].payload
    assert len(pack(one)) == (2 + 16 if is_told_apart else 9)


def test_a_session_tells_two_requests_with_the_same_short_digest_apart() -> None:
    replica = Replica()
    session = replica.session()
    assert replica.request(*ONE, session=session, first=1)[0].code is Code.OK
    assert replica.request(*OTHER, session=session, first=1)[0].code is Code.SEQUENCE_REUSED


def test_a_write_of_level_2_is_executed_once_although_its_retry_comes_at_level_3() -> None:
    """Retries come to each node while the level rises, after restarts, and after a snapshot."""
    world = old_world("n1", "n2", "n3", retention=LogRetention(4, 8, 4))
    session = world.open_session("n1")
    sent = 0

    def add_and_retry_all() -> None:
        nonlocal sent
        sent += 1
        for node, first in product(world.running(), range(1, sent + 1)):
            place = {"session": session, "first": first, "lowest": 1}
            assert world.outcomes(node, ("add", b"n"), **place)[0].result == first
            assert world.outcomes(node, ("add", b"m"), **place)[0].code == "sequence_reused"

    for name in world.names:
        add_and_retry_all()
        world.reinstall(name, THIS)
        world.run_until(world.is_serving)
    add_and_retry_all()
    world.run_until(lambda: world.levels() == {THIS.level})
    world.run(200 * MS)
    add_and_retry_all()
    late = {"session": session, "first": sent, "lowest": 1}
    node = follower_of(world)
    gateway = world.nodes[node].actors.gateway  # type: ignore[union-attr]
    world.deliver(node, Local.GATEWAY, gateway._turn.led._replace(level=TXN_LEVEL))  # it lags
    assert world.outcomes(node, ("add", b"n"), **late)[0].result == sent
    for name in world.names:
        world.stop(name)
    world.serve()
    add_and_retry_all()
    assert not isinstance(world.join("n4", "n1"), Code)
    world.run_until(world.is_serving)
    add_and_retry_all()
    assert world.nodes["n4"].actors.consensus.counters.facts()["snapshots_installed"]  # type: ignore[union-attr]
