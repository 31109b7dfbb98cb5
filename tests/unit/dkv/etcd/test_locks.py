"""etcd's Lock and Election services on a `MemoryCluster`."""

import asyncio
from contextlib import aclosing
from typing import Any

from dkv.client import Do, Response
from dkv.etcd.call import Call, Message
from dkv.etcd.services import leases, locks
from dkv.etcd.services.watch_feed import Feed, WatchLimits
from dkv.limits import DEFAULT_LIST_LIMIT
from tests.support.etcd.handlers import DENIED, NO_LEASE, Calling, error_of, with_port

EXPIRED = (2, "mutex: session is expired")
NOT_LEADER = (2, "election: not leader")


async def contend(call: Call, lease: int, **more: Any) -> asyncio.Task[Message]:
    """Grant a lease, and begin to wait for the lock `a`, or with `value` for that election."""
    await leases.grant(call, {"ID": lease, "TTL": 60})
    handler = locks.campaign if more else locks.lock
    return asyncio.create_task(handler(call, {"name": b"a", "lease": lease, **more}))


async def keys_of(port: Calling) -> list[bytes]:
    return [item.key async for item in port.kv.list("a/")]


async def cancelled(task: asyncio.Task[Message]) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@with_port
async def test_a_lock_goes_by_age_and_past_a_waiter_that_gave_up(port: Calling) -> None:
    call = port.call_of(name="web", write=["a/"])
    assert (await (await contend(call, 0xFF)))["key"] == b"a/ff"
    waiters = []
    for lease in 3, 2, 1:
        waiters.append(await contend(call, lease))
        await port.until_polls(len(waiters))
    await cancelled(waiters[0])
    assert await keys_of(port) == [b"a/1", b"a/2", b"a/ff"]
    await port.until_polls(2)
    assert not waiters[1].done()

    released = await locks.unlock(call, {"key": b"a/ff"})
    assert await waiters[1] == {"header": released["header"], "key": b"a/2"}
    assert not waiters[2].done()
    await leases.revoke(call, {"ID": 2})
    assert (await waiters[2])["key"] == b"a/1"


@with_port
async def test_a_waiter_that_lost_its_place_does_not_get_the_lock(port: Calling) -> None:
    for changes in (
        [Do.revoke(2)],
        [Do.put("a/2", "")],  # dkv's locks do not count a key without its lease
        [Do.delete("a/2"), Do.put("a/2", "", lease=2)],
    ):
        await (await contend(port.call, 1))
        waiter = await contend(port.call, 2)
        await port.until_polls(1)
        for change in *changes, Do.revoke(1):
            await port.kv.txn(then=[change])
        assert await error_of(waiter) == EXPIRED
        assert await keys_of(port) == ([b"a/2"] if len(changes) == 2 else [])
        if await port.kv.lease_info(2):
            await port.kv.revoke(2)


@with_port
async def test_a_call_that_ends_during_its_put_deletes_only_a_new_key(port: Calling) -> None:
    is_put = asyncio.Event()
    may_answer = asyncio.Event()

    class Slow(Call):
        async def ask(self, op: str, **arguments: Any) -> Response:
            answer = await super().ask(op, **arguments)
            is_put.set()
            await may_answer.wait()
            return answer

    await leases.grant(port.call, {"ID": 1})
    request = {"name": b"a", "lease": 1}
    for is_held in False, True:
        is_put.clear()
        may_answer.clear()
        task = asyncio.create_task(locks.lock(Slow(port.node, port.node.kv), request))
        await is_put.wait()
        task.cancel()
        await port.kv.get("k")
        again = asyncio.create_task(locks.lock(port.call, request))
        assert await keys_of(port) == [b"a/1"]
        may_answer.set()
        await asyncio.wait([task, again])
        item = await port.kv.get("a/1")
        assert item is not None, is_held
        assert item.created == 4  # put, withdrawn, and put again
    assert not port.node.part(locks.Withdrawals)


@with_port
async def test_a_waiter_keeps_its_place_during_an_outage(port: Calling) -> None:
    class CutOff(Call):
        async def ask(self, op: str, **arguments: Any) -> Response:
            answer = await super().ask(op, **arguments)
            if op == "txn":
                port.cluster.disconnect(self.kv)
                has_joined.set()
            return answer

    call = CutOff(port.node, port.client(timeout=0.1))
    has_joined = asyncio.Event()
    await (await contend(port.call, 1))
    waiter = await contend(call, 2)
    await has_joined.wait()
    for _ in range(2):  # the waiter's own read has failed by then
        assert (await error_of(call.kv.get("k")))[0] == 14
    await port.kv.revoke(1)
    port.cluster.compact()
    port.cluster.reconnect(call.kv)
    assert (await waiter)["key"] == b"a/2"


@with_port
async def test_the_oldest_key_counts_on_whichever_page_it_is(port: Calling) -> None:
    await port.kv.put("a/z", "oldest")
    await asyncio.gather(*[port.kv.put(f"a/x{n}", "") for n in range(DEFAULT_LIST_LIMIT)])
    assert (await locks.leader(port.call, {"name": b"a"}))["kv"]["value"] == b"oldest"
    await port.kv.delete("a/z")
    await port.kv.put("a/y", "newest")
    assert (await locks.leader(port.call, {"name": b"a"}))["kv"]["key"].startswith(b"a/x")
    waiter = await contend(port.call, 1)
    await port.until_polls(1)
    await port.kv.delete_prefix("a/x")
    await port.kv.delete_range("a/y")
    assert (await waiter)["key"] == b"a/1"


@with_port
async def test_a_lock_without_a_lease_gets_one_of_a_minute(port: Calling) -> None:
    key = (await locks.lock(port.call, {"name": b"a"}))["key"]
    lease = await port.kv.lease_info(int(key[2:], 16))
    assert lease is not None
    assert (lease.ttl, lease.keys) == (60, (key,))


@with_port
async def test_bad_requests_get_the_words_of_etcd(port: Calling) -> None:
    call = port.call
    no_key = (3, "etcdserver: key is not provided")
    for lease in 7, -1, 2**62:
        assert await error_of(locks.lock(call, {"name": b"a", "lease": lease})) == NO_LEASE
    assert await error_of(locks.unlock(call, {})) == no_key
    for handler in locks.proclaim, locks.resign:
        assert await error_of(handler(call, {})) == (2, '"leader" field must be provided')
        assert await error_of(handler(call, {"leader": {}})) == no_key
    for rev in -1, 0, 5:
        request = {"leader": {"key": b"a/1", "rev": rev}}
        assert await error_of(locks.proclaim(call, request)) == NOT_LEADER
    assert await error_of(locks.leader(call, {"name": b"a"})) == (2, "election: no leader")


@with_port
async def test_a_user_needs_a_grant_also_while_it_waits(port: Calling) -> None:
    call = port.call_of(name="web", write=["b/"])
    await (await contend(port.call, 1))
    assert await error_of(await contend(call, 2)) == DENIED
    assert await error_of(locks.unlock(call, {"key": b"a/1"})) == DENIED
    assert await error_of(anext(locks.observe(call, {"name": b"a"}))) == DENIED
    await port.kv.access_grant("web", write="a/")
    waiter = await contend(call, 3)
    await port.until_polls(1)
    await port.kv.access_remove("web", write="a/")
    assert await error_of(waiter) == DENIED


@with_port
async def test_an_observer_sees_each_value_of_each_leader(port: Calling) -> None:
    call = port.call_of(name="web", write=["a/"])
    name = {"name": b"a"}
    async with aclosing(locks.observe(port.call_of(name="eye", read=["a/"]), name)) as seen:
        first_seen = asyncio.ensure_future(anext(seen))
        await port.until_polls(1)
        first = (await (await contend(call, 1, value=b"one")))["leader"]
        assert first == {"name": b"a", "key": b"a/1", "rev": 2, "lease": 1}
        assert (await first_seen)["kv"] == (await locks.leader(call, name))["kv"]
        second = await contend(call, 2, value=b"two")
        await port.until_polls(2)
        await locks.proclaim(call, {"leader": first, "value": b"proclaimed"})
        for _ in range(2):  # the second changes nothing
            again = await locks.campaign(call, {**name, "lease": 1, "value": b"again"})
            assert again["leader"] == first
        await locks.resign(call, {"leader": first | {"rev": 1}})
        assert not second.done()
        await locks.resign(call, {"leader": first})
        assert (await second)["leader"]["key"] == b"a/2"
        assert await error_of(locks.proclaim(call, {"leader": first})) == NOT_LEADER
        pairs = [(await anext(seen))["kv"] for _ in range(3)]
        told = [(pair["value"], pair["lease"]) for pair in pairs]
        assert told == [(b"proclaimed", 1), (b"again", 1), (b"two", 2)]


@with_port
async def test_an_observer_is_charged_for_the_events_that_it_has_not_read(port: Calling) -> None:
    async with aclosing(locks.observe(port.call, {"name": b"a"})) as seen:
        first = asyncio.ensure_future(anext(seen))
        await port.until_polls(1)
        await port.kv.txn(then=[Do.put("a/1", "small"), Do.put("a/2", bytes(500_000))])
        assert (await first)["kv"]["value"] == b"small"
        assert port.call.account.held_bytes > 500_000
    assert not port.call.account.held_bytes


@with_port
async def test_an_observer_that_cannot_watch_gets_an_error(port: Calling) -> None:
    port.node.part(Feed).limits = WatchLimits(watches=0)
    _code, message = await error_of(anext(locks.observe(port.call, {"name": b"a"})))
    assert "too many watches" in message


@with_port
async def test_an_observer_goes_on_after_a_compaction_and_repeats_nothing(port: Calling) -> None:
    key = (await (await contend(port.call, 1, value=b"one")))["leader"]
    async with aclosing(locks.observe(port.call, {"name": b"a"})) as seen:
        assert (await anext(seen))["kv"]["value"] == b"one"
        for _ in range(2):
            await port.kv.put("other", "")
        port.cluster.compact()
        following = asyncio.ensure_future(anext(seen))
        await port.until_polls(1)
        await locks.proclaim(port.call, {"leader": key, "value": b"two"})
        assert (await following)["kv"]["value"] == b"two"


@with_port
async def test_a_call_that_ends_late_leaves_the_lock_to_its_repetition(port: Calling) -> None:
    """The client has given up at a port that is cut off, and has asked another one."""
    for more in {}, {"value": b"same"}:
        await (await contend(port.call, 1))
        cut_off = port.call_of()
        first = await contend(cut_off, 2, **more)
        await port.until_polls(1)
        port.cluster.disconnect(cut_off.kv)
        await port.kv.revoke(1)
        handler = locks.campaign if more else locks.lock
        await handler(port.call, {"name": b"a", "lease": 2, **more})
        first.cancel()
        port.cluster.reconnect(cut_off.kv)
        await asyncio.wait([first])
        assert await keys_of(port) == [b"a/2"]
        await port.kv.revoke(2)


@with_port
async def test_a_deadline_during_the_put_leaves_no_key(port: Calling) -> None:
    await leases.grant(port.call, {"ID": 1, "TTL": 60})
    call = Call(port.node, port.node.kv, timeout=0.05)
    port.cluster.lose_responses(10**6)
    task = asyncio.create_task(locks.lock(call, {"name": b"a", "lease": 1}))
    while not await keys_of(port):
        pass
    task.cancel()
    assert (await error_of(call.ask("put", key=b"k", value=b"")))[0] == 14  # the deadline is over
    port.cluster.lose_responses(0)
    await asyncio.wait([task])
    assert await keys_of(port) == []


@with_port
async def test_an_old_key_without_its_lease_does_not_pass_the_leader(port: Calling) -> None:
    await port.kv.put("a/2", "old")  # dkv's elections do not count it, and may have a leader
    assert await error_of(await contend(port.call, 2, value=b"new")) == EXPIRED
