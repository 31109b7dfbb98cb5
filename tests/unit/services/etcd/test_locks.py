"""etcd's Lock and Election services on a `MemoryCluster`."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from copy import copy
from typing import Any
from unittest.mock import patch

import pytest
from google.protobuf.message import Message
from msgspec.structs import replace

from dkv._limits import DEFAULT_LIST_LIMIT
from dkv._protocol import ops
from dkv._protocol.results import ListResult
from dkv._protocol.txn import TxnBody
from dkv.client import AsyncClient, Do
from dkv.client._results import Response
from dkv_services.etcd.budgets import RequestKind
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import INVALID_ARGUMENT, UNAVAILABLE, UNKNOWN
from dkv_services.etcd.handlers import leases, locks
from dkv_services.etcd.handlers.watch_feed import WatchFeed, WatchLimits
from dkv_services.etcd.limits import ETCD_MAX_USER_READS
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.handlers import DENIED, NO_LEASE, PortFixture, expect_error, with_port

EXPIRED = (UNKNOWN, "mutex: session is expired")
NOT_LEADER = (UNKNOWN, "election: not leader")


async def acquire(call: EtcdCall, lease: int, value: bytes | None = None) -> Any:
    """Acquire the lock `a`. With a value, campaign in the election `a` instead."""
    if value is None:
        return await locks.lock(call, pb.LockRequest(name=b"a", lease=lease))
    return await locks.campaign(call, pb.CampaignRequest(name=b"a", lease=lease, value=value))


async def contend(call: EtcdCall, lease: int, value: bytes | None = None) -> asyncio.Task[Any]:
    """Grant a lease, and run `acquire` in the background."""
    await leases.grant(call, pb.LeaseGrantRequest(ID=lease, TTL=60))
    return asyncio.create_task(acquire(call, lease, value))


async def list_keys(port: PortFixture) -> list[bytes]:
    return [item.key async for item in port.kv.list("a/")]


def after_each_txn(kv: AsyncClient, hook: Callable[[], Awaitable[None]]) -> None:
    """Make a client run `hook` before it returns the response to a transaction."""
    send = kv.execute

    async def execute(op: ops.Operation | TxnBody, **options: Any) -> Response:
        reply = await send(op, **options)
        if isinstance(op, TxnBody):
            await hook()
        return reply

    kv.execute = execute


async def cancel_and_wait(task: asyncio.Task[Message]) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@with_port
async def test_lock_is_fifo_and_skips_cancelled_waiter(port: PortFixture) -> None:
    call = port.new_call(name="web", write=["a/"])
    assert (await (await contend(call, 0xFF))).key == b"a/ff"
    waiters = []
    for lease in 3, 2, 1:
        waiters.append(await contend(call, lease))
        await port.wait_for_watches(len(waiters))
    await cancel_and_wait(waiters[0])
    assert await list_keys(port) == [b"a/1", b"a/2", b"a/ff"]
    await port.wait_for_watches(2)
    assert not waiters[1].done()

    released = await locks.unlock(call, pb.UnlockRequest(key=b"a/ff"))
    assert await waiters[1] == pb.LockResponse(header=released.header, key=b"a/2")
    assert not waiters[2].done()
    await leases.revoke(call, pb.LeaseRevokeRequest(ID=2))
    assert (await waiters[2]).key == b"a/1"


@pytest.mark.ci
@with_port
async def test_waiter_that_lost_its_key_or_lease_does_not_acquire_lock(port: PortFixture) -> None:
    for changes in (
        [Do.lease_revoke(2)],
        [Do.put("a/2", "")],  # dkv's locks ignore a key that has lost its lease.
        [Do.delete("a/2"), Do.put("a/2", "", lease=2)],
    ):
        await (await contend(port.call, 1))
        waiter = await contend(port.call, 2)
        await port.wait_for_watches(1)
        for change in *changes, Do.lease_revoke(1):
            await port.kv.txn(then=[change])
        assert await expect_error(waiter) == EXPIRED
        assert await list_keys(port) == ([b"a/2"] if len(changes) == 2 else [])
        if await port.kv.lease_info(2):
            await port.kv.lease_revoke(2)


@with_port
async def test_call_cancelled_during_put_deletes_only_a_new_key(port: PortFixture) -> None:
    put_applied = asyncio.Event()
    may_respond = asyncio.Event()

    async def delay_response() -> None:
        put_applied.set()
        await may_respond.wait()

    call = EtcdCall(port.node, port.client())
    after_each_txn(call.kv, delay_response)
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1))
    request = pb.LockRequest(name=b"a", lease=1)
    for is_held in False, True:
        put_applied.clear()
        may_respond.clear()
        task = asyncio.create_task(locks.lock(call, request))
        await put_applied.wait()
        task.cancel()
        await port.kv.get("k")
        retry = asyncio.create_task(locks.lock(port.call, request))
        assert await list_keys(port) == [b"a/1"]
        may_respond.set()
        await asyncio.wait([task, retry])
        item = await port.kv.get("a/1")
        assert item is not None, is_held
        assert item.create_revision == 4  # Created at revision 2, cleaned up at 3, and recreated.
    # No task that deletes the key of a cancelled call is still running.
    assert not port.node.singleton(locks.CleanupTasks)


@with_port
async def test_retry_cancelled_during_put_deletes_the_key_of_a_waiter(port: PortFixture) -> None:
    """The retry has taken over the key, so the first call's cleanup leaves it alone."""

    async def cancel_retry() -> None:
        if not retry.cancelling():
            retry.cancel()

    await (await contend(port.call, 1))
    first = await contend(port.call, 2)
    await port.wait_for_watches(1)
    call = EtcdCall(port.node, port.client())
    after_each_txn(call.kv, cancel_retry)
    retry = asyncio.create_task(acquire(call, 2))
    await asyncio.wait([retry])
    await cancel_and_wait(first)
    assert await list_keys(port) == [b"a/1"]


@pytest.mark.ci
@with_port
async def test_waiter_keeps_queue_position_during_outage(port: PortFixture) -> None:
    async def partition() -> None:
        port.cluster.disconnect(call.kv)
        has_joined.set()

    call = EtcdCall(port.node, port.client(timeout=0.1), timeout=30)
    after_each_txn(call.kv, partition)
    has_joined = asyncio.Event()
    await (await contend(port.call, 1))
    waiter = await contend(call, 2)
    await has_joined.wait()
    for _ in range(2):  # After two timeouts, the waiter's own read has timed out too.
        assert (await expect_error(call.kv.get("k"))).code == UNAVAILABLE
    await port.kv.lease_revoke(1)
    port.cluster.compact()
    port.cluster.reconnect(call.kv)
    assert (await waiter).key == b"a/2"


@pytest.mark.ci
@with_port
async def test_oldest_key_is_found_on_any_page(port: PortFixture) -> None:
    await port.kv.put("a/z", "oldest")
    await asyncio.gather(*[port.kv.put(f"a/x{n}", "") for n in range(DEFAULT_LIST_LIMIT)])
    assert (await locks.leader(port.call, pb.LeaderRequest(name=b"a"))).kv.value == b"oldest"
    await port.kv.delete("a/z")
    await port.kv.put("a/y", "newest")
    assert (await locks.leader(port.call, pb.LeaderRequest(name=b"a"))).kv.key.startswith(b"a/x")
    waiter = await contend(port.call, 1)
    await port.wait_for_watches(1)
    await port.kv.delete_prefix("a/x")
    await port.kv.delete_range("a/y", b"")
    assert (await waiter).key == b"a/1"


@with_port
async def test_handover_does_not_read_the_other_waiters(port: PortFixture) -> None:
    await (await contend(port.call, 1))
    successor = await contend(port.call, 2)
    await port.wait_for_watches(1)
    others = range(3, 60)
    await port.kv.txn(then=[Do.lease_grant(lease, 60) for lease in others])
    await port.kv.txn(then=[Do.put(f"a/{lease:x}", "", lease=lease) for lease in others])
    with patch.object(ListResult, "from_wire", wraps=ListResult.from_wire) as parse_page:
        await locks.unlock(port.call, pb.UnlockRequest(key=b"a/1"))
        await successor
        assert (await locks.leader(port.call, pb.LeaderRequest(name=b"a"))).kv.key == b"a/2"
    pages = [ListResult.from_wire(*call.args) for call in parse_page.call_args_list]
    assert [item.key for page in pages for item in page.items] == [b"a/2"]


@pytest.mark.parametrize(("level", "requests"), [(6, 2), (7, 1)])
def test_free_lock_takes_one_request_from_feature_level_7(level: int, requests: int) -> None:
    @with_port
    async def check(port: PortFixture) -> None:
        port.node._cluster_info = replace(port.node.cluster_info, feature_level=level)
        await port.kv.txn(then=[Do.put(key, "") for key in ("a", "a.", "a0", "a/gone")])
        await port.kv.delete("a/gone")
        call = port.new_call(name="web", write=["a/"])
        await leases.grant(call, pb.LeaseGrantRequest(ID=1, TTL=60))
        with patch.object(call.kv, "execute", wraps=call.kv.execute) as execute:
            response = await acquire(call, 1, b"me")
        assert execute.call_count == requests
        revision = (await port.kv.get("a/1")).create_revision
        assert response.leader == pb.LeaderKey(name=b"a", key=b"a/1", rev=revision, lease=1)
        assert response.header.revision == revision
        assert await acquire(call, 1, b"me") == response  # A repeated call writes nothing.

    check()


@with_port
async def test_free_lock_is_acquired_if_its_revision_is_compacted_before_a_retry(
    port: PortFixture,
) -> None:
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1, TTL=60))
    port.cluster.lose_responses(10**6)
    task = asyncio.create_task(acquire(port.call, 1))
    while not await list_keys(port):
        pass
    other = asyncio.gather(port.kv.put("k", ""), port.kv.put("k", ""))
    while not (item := await port.kv.get("k")) or item.version < 2:
        pass
    port.cluster.compact()
    port.cluster.lose_responses(0)
    await other
    assert (await task).key == b"a/1"


@with_port
async def test_lock_without_lease_gets_60_second_lease(port: PortFixture) -> None:
    key = (await locks.lock(port.call, pb.LockRequest(name=b"a"))).key
    lease = await port.kv.lease_info(int(key[2:], 16))
    assert lease is not None
    assert (lease.ttl, lease.keys) == (60, (key,))


@with_port
async def test_invalid_requests_get_etcd_error_messages(port: PortFixture) -> None:
    call = port.call
    no_key = (INVALID_ARGUMENT, "etcdserver: key is not provided")
    for lease in 7, -1, 2**62:
        assert (
            await expect_error(locks.lock(call, pb.LockRequest(name=b"a", lease=lease))) == NO_LEASE
        )
    assert await expect_error(locks.unlock(call, pb.UnlockRequest())) == no_key
    for handler, request_type in (
        (locks.proclaim, pb.ProclaimRequest),
        (locks.resign, pb.ResignRequest),
    ):
        error = await expect_error(handler(call, request_type()))
        assert error == (UNKNOWN, '"leader" field must be provided')
        assert await expect_error(handler(call, request_type(leader=pb.LeaderKey()))) == no_key
    for rev in -1, 0, 5:
        request = pb.ProclaimRequest(leader=pb.LeaderKey(key=b"a/1", rev=rev))
        assert await expect_error(locks.proclaim(call, request)) == NOT_LEADER
    assert await expect_error(locks.leader(call, pb.LeaderRequest(name=b"a"))) == (
        UNKNOWN,
        "election: no leader",
    )


@with_port
async def test_permissions_are_enforced_before_and_while_waiting(port: PortFixture) -> None:
    call = port.new_call(name="web", write=["b/"])
    await (await contend(port.call, 1))
    assert await expect_error(await contend(call, 2)) == DENIED
    assert await expect_error(locks.unlock(call, pb.UnlockRequest(key=b"a/1"))) == DENIED
    assert await expect_error(anext(locks.observe(call, pb.LeaderRequest(name=b"a")))) == DENIED
    await port.kv.access.grant("web", write="a/")
    waiter = await contend(call, 3)
    await port.wait_for_watches(1)
    await port.kv.access.remove("web", "a/")
    assert await expect_error(waiter) == DENIED


@with_port
async def test_an_observer_sees_each_value_of_each_leader(port: PortFixture) -> None:
    call = port.new_call(name="web", write=["a/"])
    name = pb.LeaderRequest(name=b"a")
    observer = port.new_call(name="observer", read=["a/"])
    async with aclosing(locks.observe(observer, name)) as updates:
        first_update = asyncio.ensure_future(anext(updates))
        await port.wait_for_watches(1)
        first = (await (await contend(call, 1, value=b"one"))).leader
        assert first == pb.LeaderKey(name=b"a", key=b"a/1", rev=2, lease=1)
        assert (await first_update).kv == (await locks.leader(call, name)).kv
        second = await contend(call, 2, value=b"two")
        await port.wait_for_watches(2)
        await locks.proclaim(call, pb.ProclaimRequest(leader=first, value=b"proclaimed"))
        for _ in range(2):  # The second campaign changes nothing.
            assert (await acquire(call, 1, b"again")).leader == first
        await locks.resign(call, pb.ResignRequest(leader=pb.LeaderKey(key=first.key, rev=1)))
        assert not second.done()
        await locks.resign(call, pb.ResignRequest(leader=first))
        assert (await second).leader.key == b"a/2"
        assert (
            await expect_error(locks.proclaim(call, pb.ProclaimRequest(leader=first))) == NOT_LEADER
        )
        pairs = [(await anext(updates)).kv for _ in range(3)]
        values = [(pair.value, pair.lease) for pair in pairs]
        assert values == [(b"proclaimed", 1), (b"again", 1), (b"two", 2)]


@with_port
async def test_an_observer_is_charged_for_the_events_that_it_has_not_read(
    port: PortFixture,
) -> None:
    async with aclosing(locks.observe(port.call, pb.LeaderRequest(name=b"a"))) as updates:
        first = asyncio.ensure_future(anext(updates))
        await port.wait_for_watches(1)
        await port.kv.txn(then=[Do.put("a/1", "small"), Do.put("a/2", bytes(500_000))])
        assert (await first).kv.value == b"small"
        assert port.call.account.used_bytes > 500_000
    assert not port.call.account.used_bytes


@with_port
async def test_an_observer_that_cannot_watch_gets_an_error(port: PortFixture) -> None:
    # The feed distributes events to all watches of the port.
    port.node.singleton(WatchFeed).limits = WatchLimits(watches=0)
    _code, message = await expect_error(
        anext(locks.observe(port.call, pb.LeaderRequest(name=b"a")))
    )
    assert "too many watches" in message


@with_port
async def test_observer_resumes_after_compaction_without_duplicates(port: PortFixture) -> None:
    key = (await (await contend(port.call, 1, value=b"one"))).leader
    async with aclosing(locks.observe(port.call, pb.LeaderRequest(name=b"a"))) as updates:
        assert (await anext(updates)).kv.value == b"one"
        for _ in range(2):
            await port.kv.put("other", "")
        port.cluster.compact()
        next_update = asyncio.ensure_future(anext(updates))
        await port.wait_for_watches(1)
        await locks.proclaim(port.call, pb.ProclaimRequest(leader=key, value=b"two"))
        assert (await next_update).kv.value == b"two"


@with_port
async def test_late_cleanup_does_not_release_lock_of_retried_call(port: PortFixture) -> None:
    """The client gives up on a partitioned node, and retries on another node."""
    for value in None, b"same":
        await (await contend(port.call, 1))
        partitioned_call = port.new_call()
        first = await contend(partitioned_call, 2, value)
        await port.wait_for_watches(1)
        port.cluster.disconnect(partitioned_call.kv)
        await port.kv.lease_revoke(1)
        await acquire(port.call, 2, value)
        first.cancel()
        port.cluster.reconnect(partitioned_call.kv)
        await asyncio.wait([first])
        assert await list_keys(port) == [b"a/2"]
        await port.kv.lease_revoke(2)


@pytest.mark.ci
@with_port
async def test_a_deadline_during_the_put_leaves_no_key(port: PortFixture) -> None:
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1, TTL=60))
    port.node.settings = port.node.settings._replace(election_timeout_s=15)
    call = EtcdCall(port.node, port.node.kv, timeout=0.05)
    port.cluster.lose_responses(10**6)
    task = asyncio.create_task(locks.lock(call, pb.LockRequest(name=b"a", lease=1)))
    while not await list_keys(port):
        pass
    task.cancel()
    # Once this request has timed out, the lock call's deadline has passed too.
    assert (await expect_error(call.execute(ops.Put(key=b"k", value=b"")))).code == UNAVAILABLE
    port.cluster.lose_responses(0)
    await asyncio.wait([task])
    assert await list_keys(port) == []


@with_port
async def test_existing_key_without_lease_does_not_win_election(port: PortFixture) -> None:
    await port.kv.put("a/2", "old")  # dkv's own elections ignore this key, and may have a leader.
    assert await expect_error(await contend(port.call, 2, value=b"new")) == EXPIRED


@with_port
async def test_only_a_limited_number_of_puts_outlive_their_aborted_calls(port: PortFixture) -> None:
    call = EtcdCall(port.node, port.client(), timeout=600)
    await leases.grant(call, pb.LeaseGrantRequest(ID=1, TTL=60))
    port.cluster.disconnect(call.kv)
    requests = [pb.CampaignRequest(name=b"a/%d" % number, lease=1) for number in range(100)]
    campaigns = [asyncio.create_task(locks.campaign(call, request)) for request in requests]
    await asyncio.sleep(0)
    for campaign in campaigns:
        campaign.cancel()
    await asyncio.sleep(0)
    assert sum(not campaign.done() for campaign in campaigns) == ETCD_MAX_USER_READS // 2

    port.cluster.reconnect(call.kv)
    await asyncio.wait(campaigns)
    assert await list_keys(port) == []
    assert (await acquire(call, 1)).key == b"a/1"


@pytest.mark.ci
@with_port
async def test_lock_calls_wait_only_once_behind_their_users_transactions(port: PortFixture) -> None:
    """Later transactions must not overtake a burst of lock calls, which would then time out."""
    call = EtcdCall(port.node, port.client(), timeout=600)
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1, TTL=60))
    limiter = call.limiter(RequestKind.READ_WRITE)
    slot_count = ETCD_MAX_USER_READS // 2
    for _ in range(slot_count):
        await limiter.acquire()
    requests = [pb.LockRequest(name=b"a/%d" % number, lease=1) for number in range(2 * slot_count)]
    acquisitions = asyncio.gather(*(locks.lock(copy(call), request) for request in requests))
    await asyncio.sleep(0)  # Let the calls queue up.
    limiter.release()
    async with limiter:
        assert len(await list_keys(port)) == len(requests)
    await acquisitions


@with_port
async def test_each_concurrent_unlock_reports_its_own_revision(port: PortFixture) -> None:
    await port.kv.put("a", "")
    await port.kv.put("b", "")
    replies = await asyncio.gather(
        *[locks.unlock(port.call, pb.UnlockRequest(key=key)) for key in (b"a", b"missing", b"b")]
    )
    assert [reply.header.revision for reply in replies] == [4, 4, 5]
