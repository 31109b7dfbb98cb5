"""Tests the cost of a lock's handover, and a waiter that loses its key during one."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from cProfile import Profile
from typing import NamedTuple
from unittest.mock import patch

import pytest

from dkv._limits import MS, SECOND
from dkv.client import AsyncClient, AsyncPermit, Do, Item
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
        permit = anna.run(holder.campaign("holder"))
        successor = anna.start(anna.kv.election("job", ttl=600).campaign("successor"))
        world.run(100 * MS)
        anna.run(enqueue(anna.kv, waiter_count))
        world.run(2 * SECOND)
        retries = anna.engine.retries
        with (
            patch.object(retries, "received", wraps=retries.received) as received,
            Profile() as profile,
        ):
            anna.run(permit.release())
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


class Handover(NamedTuple):
    """Anna has the `permit`. Ben's task `waiter` has put `item`, and sent its first poll."""

    world: World
    anna: ClientProcess
    ben: ClientProcess
    permit: AsyncPermit
    waiter: asyncio.Task[AsyncPermit | None]
    item: Item


@contextmanager
def prepare_handover(join_delay_us: int = 0) -> Iterator[Handover]:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna, ClientProcess(world, "ben") as ben:
        permit = anna.run(anna.kv.lock("job", ttl=600).acquire())
        ben.run(ben.kv.put("session", "opened"))
        waiter = ben.start(ben.kv.lock("job", ttl=600).acquire())
        world.pause("n1")
        world.run(join_delay_us)
        world.resume("n1")
        world.run(500 * MS)
        item = max(anna.run(anna.kv.page("job/")).items, key=lambda item: item.create_revision)
        yield Handover(world, anna, ben, permit, waiter, item)


@pytest.mark.parametrize(("join_delay_ms", "reads"), [(0, 0), (60, 0), (200, 1)])
def test_handover_needs_a_read_only_after_a_very_slow_join(join_delay_ms: int, reads: int) -> None:
    with (
        prepare_handover(join_delay_ms * MS) as (_world, anna, ben, permit, waiter, item),
        patch.object(anna.engine, "begin", wraps=anna.engine.begin) as annas_requests,
        patch.object(ben.engine, "begin", wraps=ben.engine.begin) as bens_requests,
    ):
        anna.run(permit.release())
        assert ben.run(waiter).token == item.create_revision
        assert (annas_requests.call_count, bens_requests.call_count) == (1, reads)


@pytest.mark.parametrize("delay", ["blocked", "suspended", "network"])
@pytest.mark.parametrize("change", ["deleted", "detached", "revoked"])
def test_late_response_does_not_grant_lock(change: str, delay: str) -> None:
    with prepare_handover() as (world, anna, ben, permit, waiter, item):
        if delay == "network":
            ben.engine.reply_us = 50 * MS
        else:
            (ben.loop.block if delay == "blocked" else ben.loop.suspend)(50 * MS)
        anna.run(permit.release())  # The response that names Ben is now on its way.
        if change == "revoked":
            anna.run(anna.kv.lease_revoke(item.lease))
        else:
            anna.run(anna.kv.delete(item.key) if change == "deleted" else anna.kv.put(item.key, ""))
        assert anna.run(anna.kv.lock("job").acquire(0))
        world.run(SECOND)
        assert not waiter.done()


def test_reattached_key_does_not_get_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    # Each write resets the age of the key, so the response would usually count as late anyway.
    monkeypatch.setattr("dkv.client._locks.lock_permit._MAX_HANDOVER_DELAY_S", 1)
    with prepare_handover() as (_world, anna, ben, permit, waiter, item):
        anna.run(anna.kv.put(item.key, ""))
        anna.run(anna.kv.put(item.key, "", lease=item.lease))
        anna.run(permit.release())
        assert ben.run(waiter).token > item.create_revision


def test_waiter_that_gives_up_does_not_pass_on_lock() -> None:
    with prepare_handover() as (world, _anna, ben, _permit, waiter, _item):
        last = ben.start(ben.kv.lock("job").acquire())
        world.run(100 * MS)
        waiter.cancel()
        world.run(SECOND)
        assert not last.done()
