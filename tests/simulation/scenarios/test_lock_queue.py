"""Tests the cost of a lock's handover, and a waiter that loses its key during one.

`world` is a simulated cluster that runs in virtual time.
"""

import asyncio
from cProfile import Profile
from typing import NamedTuple
from unittest.mock import patch

import pytest

from dkv.client import AsyncClient, Do
from dkv.limits import MS, SECOND
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


class Cost(NamedTuple):
    """The function calls in the client and the node together, and the size of the replies."""

    calls: int
    reply_bytes: int


async def enqueue(kv: AsyncClient, count: int) -> None:
    """Add contenders for the lock "job", as other clients would."""
    await asyncio.gather(
        *[
            kv.txn(then=[Do.lease_grant(lease, 600), Do.put(f"job/{lease:x}", "", lease=lease)])
            for lease in range(1, count + 1)
        ]
    )


def measure_handover(waiter_count: int) -> Cost:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna:
        holder = anna.kv.election("job", ttl=600)
        anna.run(holder.campaign("holder"))
        successor = anna.start(anna.kv.election("job", ttl=600).campaign("successor"))
        world.run(100 * MS)
        anna.run(enqueue(anna.kv, waiter_count))
        world.run(2 * SECOND)
        retries = anna.engine.retries
        with (
            patch.object(retries, "received", wraps=retries.received) as received,
            Profile() as profile,
        ):
            anna.run(holder.resign())
            anna.run(successor)
            assert anna.run(holder.leader()).value == b"successor"
            assert not anna.run(holder.campaign("only if free", timeout=0))
            assert not anna.run(holder.campaign("at the end of the queue", timeout=0.05))
    return Cost(
        calls=sum(function.callcount for function in profile.getstats()),
        reply_bytes=sum(len(frame) for (_endpoint, frame), _kwargs in received.call_args_list),
    )


@pytest.mark.ci
def test_handover_cost_does_not_grow_with_queue() -> None:
    measure_handover(4)  # The first use of an operation builds its schema.
    short = measure_handover(4)
    long = measure_handover(1_000)
    # A single call or byte for each waiter would exceed these margins.
    assert long.calls < short.calls + 900
    assert long.reply_bytes < short.reply_bytes + 200


@pytest.mark.parametrize("change", ["deleted", "detached"])
def test_paused_waiter_that_lost_its_key_does_not_get_lock(change: str) -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna, ClientProcess(world, "ben") as ben:
        lock = anna.kv.lock("job")
        anna.run(lock.acquire())
        waiter = ben.start(ben.kv.lock("job", ttl=600).acquire())
        world.run(SECOND)
        ben.loop.block(SECOND)
        anna.run(lock.release())  # The event that wakes Ben is now on its way.
        (item,) = anna.run(anna.kv.page("job/")).items
        anna.run(anna.kv.delete(item.key) if change == "deleted" else anna.kv.put(item.key, ""))
        anna.run(lock.acquire())
        world.run(2 * SECOND)
        assert not waiter.done()
