"""Tests which requests are admitted to the log.

Only a client with write permission can cause a log entry. When the cluster is out of space, any
large payload is rejected, even if it belongs to an invalid or failing operation.
"""

import asyncio
from random import Random
from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import KIB, MAX_CONDITION_BYTES, MS, SECOND
from dkv._protocol.schema import RawOp
from dkv.client import Do, If
from dkv.client._engine.grouping import MAX_GROUP_BYTES
from dkv_actors.core.messages.messages import DiskPressure
from tests.support.protocol.outcome import parse_outcomes
from tests.support.protocol.requests import execute_op, pick_follower, session_header, txn
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.intruder import INTRUDERS, send_unauthorized_requests
from tests.support.simulator.randomized.seed_world import SeedWorld
from tests.support.simulator.world import World

LARGE_PAYLOAD = bytes(200 * KIB)
DELETE = ("delete", b"k")
# There is no operation named "secret".
UNKNOWN_OPS = ("secret", LARGE_PAYLOAD), ("secret",)


def last_index(world: World) -> int:
    return max(int(world.nodes[name].raft.log.last.index) for name in world.running())


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_only_writers_can_cause_log_entries(seed: int) -> None:
    # Unlike a plain `World`, a `SeedWorld` authenticates its clients.
    world = SeedWorld(seed, ("n1", "n2", "n3", "n4"), traced=False)
    rng = Random(seed)
    leader = world.serve()
    removed_node = pick_follower(world)
    assert not isinstance(world.call_admin(leader, "member_remove", name=removed_node), Code)
    world.crash(removed_node)
    world.open_session(leader)
    world.run(SECOND)
    before = last_index(world)
    codes = set[str]()
    # A fake certificate is "name:role". INTRUDERS are a reader, a node that is not a member, and a
    # client without a certificate.
    for certificate in (*INTRUDERS, f"{removed_node}:node"):
        for node in world.running():
            replies = send_unauthorized_requests(world, node, certificate, rng, 150)
            assert send_forged_messages(world, rng)
            world.run(100 * MS)
            codes |= {outcome.code for frame in replies for *_ids, outcome in parse_outcomes(frame)}
            assert last_index(world) == before, (certificate, node)
    assert codes >= {"ok", "denied", "unsupported", "certificate_required", "member_not_added"}
    send_unauthorized_requests(world, leader, "anna:writer", rng, 150)
    world.run_until(lambda: last_index(world) > before)
    assert world.put(leader, b"k", b"v").ok


# -- Space -----------------------------------------------------------------------------------------
def conditional_delete(size: int) -> RawOp:
    """Return a conditional delete that compares with a value of `size` bytes."""
    return txn(DELETE, when=(("value", "=", bytes(size), b"k"),))


def test_full_cluster_accepts_deletes_but_no_large_payloads() -> None:
    code = "disk_low"
    world = World(seed=1)
    leader = world.serve()
    node = pick_follower(world)
    header = {"session": world.open_session(node), "lowest_sequence": 1}
    for name in world.names:
        world.nodes[name].disk.pressure = DiskPressure.LOW
    world.run(100 * MS)
    before = last_index(world)
    for ops in (
        (DELETE, ("secret", LARGE_PAYLOAD)),
        (DELETE, ("delete", LARGE_PAYLOAD)),
        (DELETE, ("txn", LARGE_PAYLOAD)),
        (("put", b"k", LARGE_PAYLOAD, None, "no lease"), DELETE),
        # A full cluster accepts at most MAX_CONDITION_BYTES of conditions per request.
        (conditional_delete(MAX_CONDITION_BYTES),),
        (conditional_delete(MAX_CONDITION_BYTES // 2),) * 2,
        (txn(*[("get", bytes(4 * KIB))] * 40),),
    ):
        assert world.call_many(node, *ops, first_sequence=1, **header)[0].code == code
    assert execute_op(world, leader, conditional_delete(len(LARGE_PAYLOAD))).code == code
    assert world.call_many(node, *UNKNOWN_OPS, first_sequence=1, **header)[0].code == "unsupported"
    assert last_index(world) == before
    deletes = [("delete", b"%d" % number * KIB) for number in range(50)]
    assert execute_op(world, node, txn(*deletes)).ok
    assert execute_op(world, node, conditional_delete(MAX_CONDITION_BYTES - 100)).ok
    assert all(
        outcome.ok for outcome in world.call_many(node, *deletes, first_sequence=1, **header)
    )


@pytest.mark.parametrize(("count", "size"), [(256, 150), (2, MAX_GROUP_BYTES - 100)])
def test_full_cluster_accepts_batched_conditional_deletes(count: int, size: int) -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "app") as app:
        app.run(app.kv.put("k", "v"))
        world.nodes["n1"].disk.pressure = DiskPressure.LOW
        world.run(100 * MS)

        async def clean_up() -> list[Any]:
            when = [If.value("other") == bytes(size)]
            then = [Do.delete("other")]
            calls = [app.kv.txn(when, then) for _ in range(count)]
            return await asyncio.gather(app.kv.delete("k"), *calls)

        assert len(app.run(clean_up())) == count + 1
        assert app.run(app.kv.get("k")) is None


def test_tail_hides_unknown_operation_names_and_oversized_keys() -> None:
    world = World(seed=3)
    leader = world.serve()
    session = world.open_session(leader)
    before = last_index(world)
    ops = DELETE, ("secret", b"value"), (b"put", b"k"), ("delete", LARGE_PAYLOAD)
    world.call_many(leader, *ops, **session_header(session))
    (item,) = world.call(leader, "tail", after=before).result["items"]
    commands = [(op, key) for op, key, *_ in item["commands"]]
    assert commands == [("delete", b"k"), ("unknown", b""), ("unknown", b""), ("delete", b"")]
