"""Only a client that may write makes an entry, whatever its message holds. And what a writer's
message carries into the log counts as needing space, whatever comes of it."""

import asyncio
from random import Random
from typing import Any

import pytest

from dkv.client import Do, If
from dkv.client.grouping import MAX_GROUP_BYTES
from dkv.errors import Code
from dkv.limits import KIB, MAX_CONDITION_BYTES, MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import DiskSpaceChanged, Durable
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3, Release
from tests.simulation.random.seed_world import SeedWorld
from tests.support.outcome import parse_outcomes
from tests.support.requests import execute_op, pick_follower, txn
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.intruder import INTRUDERS, send_unauthorized_requests
from tests.support.simulator.world import World

OLD = Release(FEATURE_LEVEL_3, "0.4.0")
BULK = bytes(200 * KIB)
DELETE = ("delete", b"k")
UNKNOWN = ("secret", BULK), ("secret",)


def last_index(world: World) -> int:
    return max(int(world.nodes[name].raft.tail.last.index) for name in world.running())


@pytest.mark.parametrize("release", [OLD, CURRENT_RELEASE], ids=["level 3", "this level"])
@pytest.mark.parametrize("seed", seeds(1))
def test_only_a_client_that_may_write_makes_an_entry(seed: int, release: Release) -> None:
    world = SeedWorld(seed, ("n1", "n2", "n3", "n4"), traced=False)
    dice = Random(seed)
    for name in world.names:
        world.install(name, release)
    leader = world.serve()
    removed = pick_follower(world)
    assert not isinstance(world.call_admin(leader, "member_remove", name=removed), Code)
    world.crash(removed)
    world.open_session(leader)
    world.run(SECOND)
    before = last_index(world)
    codes = set[str]()
    for certificate in (*INTRUDERS, f"{removed}:node"):
        for node in world.running():
            replies = send_unauthorized_requests(world, node, certificate, dice, 150)
            assert send_forged_messages(world, dice)
            world.run(100 * MS)
            codes |= {told.code for frame in replies for *_place, told in parse_outcomes(frame)}
            assert last_index(world) == before, (certificate, node)
    assert codes >= {"ok", "denied", "unsupported", "certificate_needed", "not_invited"}
    send_unauthorized_requests(world, leader, "anna:writer", dice, 150)
    world.run_until(lambda: last_index(world) > before)
    assert world.put(leader, b"k", b"v").ok


# -- space -----------------------------------------------------------------------------------------
def compare(size: int) -> RawOp:
    return txn(DELETE, when=(("value", "=", bytes(size), b"k"),))


@pytest.mark.parametrize(
    ("full", "code"), [(Durable(0, is_full=True), "quota"), (DiskSpaceChanged(1), "disk_low")]
)
def test_a_full_cluster_takes_deletes_but_no_other_bulk(full: Any, code: str) -> None:
    world = World(seed=1)
    leader = world.serve()
    node = pick_follower(world)
    place = {"session": world.open_session(node), "lowest": 1}
    for name in world.names:
        world.deliver(name, Local.CONSENSUS, full)
    world.run(10 * MS)
    before = last_index(world)
    for ops in (
        (DELETE, ("secret", BULK)),
        (DELETE, ("delete", BULK)),
        (DELETE, ("txn", BULK)),
        (("put", b"k", BULK, None, "no lease"), DELETE),
        (compare(MAX_CONDITION_BYTES),),
        (compare(MAX_CONDITION_BYTES // 2),) * 2,
        (txn(*[("get", bytes(4 * KIB))] * 40),),
    ):
        assert world.call_many(node, *ops, first=1, **place)[0].code == code
    assert execute_op(world, leader, compare(len(BULK))).code == code
    assert world.call_many(node, *UNKNOWN, first=1, **place)[0].code == "unsupported"
    assert last_index(world) == before
    deletes = [("delete", b"%d" % number * KIB) for number in range(50)]
    assert execute_op(world, node, txn(*deletes)).ok
    assert execute_op(world, node, compare(MAX_CONDITION_BYTES - 100)).ok
    assert all(told.ok for told in world.call_many(node, *deletes, first=1, **place))


@pytest.mark.parametrize(("count", "size"), [(256, 150), (2, MAX_GROUP_BYTES - 100)])
def test_a_full_cluster_takes_conditional_deletes_that_a_client_has_grouped(
    count: int, size: int
) -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "app") as app:
        app.run(app.kv.put("k", "v"))
        world.deliver("n1", Local.CONSENSUS, Durable(0, is_full=True))

        async def clean_up() -> list[Any]:
            when = [If.value("other") == bytes(size)]
            then = [Do.delete("other")]
            calls = [app.kv.txn(when, then) for _ in range(count)]
            return await asyncio.gather(app.kv.delete("k"), *calls)

        assert len(app.run(clean_up())) == count + 1
        assert app.run(app.kv.get("k")) is None


def test_tail_shows_no_text_of_a_sender_as_an_operation_and_no_bulk_as_a_key() -> None:
    world = World(seed=3)
    leader = world.serve()
    session = world.open_session(leader)
    before = last_index(world)
    ops = DELETE, ("secret", b"value"), (b"put", b"k"), ("delete", BULK)
    world.call_many(leader, *ops, session=session, first=1, lowest=1)
    (item,) = world.call(leader, "tail", after=before).result["items"]
    shown = [row[:2] for row in item["commands"]]
    assert shown == [("delete", b"k"), ("unknown", b""), ("unknown", b""), ("delete", b"")]
