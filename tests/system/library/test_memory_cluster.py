"""What a test can do with a `MemoryCluster`, and how holders of leases take it."""

import asyncio
from queue import SimpleQueue

import pytest

from dkv.client import Invalid, LeaseLost, Uncertain
from dkv.testing import MemoryCluster
from tests.system.library.conftest import PATIENCE_S


def test_a_key_expires_exactly_after_its_ttl(memory: MemoryCluster) -> None:
    kv = memory.client()
    kv.put("k", "v", ttl=30)
    watch = kv.watch("k")
    memory.advance(29.999)
    lease = next(kv.list("k")).lease
    memory.advance(0.001)
    event = next(watch)
    assert (kv.get("k"), event.kind, event.lease, event.author) == (None, "delete", lease, "")


def test_only_a_disconnected_holder_loses_its_lock(memory: MemoryCluster) -> None:
    one, told = memory.client(), SimpleQueue()
    lock, other = one.lock("l", on_lost=told.put), memory.client().lock("l")
    token = lock.acquire()
    memory.advance(3_600)
    assert (other.acquire(0), lock.token) == (0, token)
    memory.disconnect(one)
    memory.advance(10)
    assert lock.lost.is_set()
    with pytest.raises(LeaseLost):
        lock.check()
    assert other.acquire(0) > token
    assert told.get(timeout=PATIENCE_S) is lock
    memory.reconnect(one)
    other.release()
    assert (lock.lost.is_set(), lock.acquire() > token, lock.lost.is_set()) == (True, True, False)
    assert told.empty()


def test_a_holder_notices_that_its_key_was_deleted(memory: MemoryCluster) -> None:
    async def main() -> None:
        async with memory.async_client() as kv:
            lock = kv.lock("l", ttl=3_600)
            async with lock:
                with pytest.raises(Invalid, match="in use"):
                    await lock.acquire()
                await kv.delete_prefix("l/")
                await asyncio.wait_for(lock.lost.wait(), PATIENCE_S)
            assert [info async for info in kv.leases()] == []
            for of_threading in (True, -1):
                with pytest.raises(Invalid, match="for ever"):
                    await lock.acquire(of_threading)

    asyncio.run(main())


def test_a_write_whose_answers_are_lost_is_executed_once(memory: MemoryCluster) -> None:
    kv = memory.client()
    memory.lose_answers(2)
    assert kv.add("n") == 1
    memory.lose_answers(1_000)
    kv.timeout = 0.5
    with pytest.raises(Uncertain):
        kv.add("n")
    assert memory.client().get("n").value == b"2"


def test_what_needs_members_is_refused_in_words(memory: MemoryCluster) -> None:
    with pytest.raises(Invalid, match="MemoryCluster"):
        memory.client().ask("member_list")
