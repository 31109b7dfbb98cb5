"""etcd's Lease service on a `MemoryCluster`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from itertools import count
from unittest.mock import patch

import pytest

from dkv import lowlevel
from dkv._limits import MAX_LEASE_ID, SEQUENCE_WINDOW
from dkv._protocol import ops
from dkv._protocol.txn import TxnBody
from dkv.client import Do
from dkv.client._results import Response
from dkv_services.etcd.budgets import RequestKind
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import FAILED_PRECONDITION, INVALID_ARGUMENT, OUT_OF_RANGE, EtcdError
from dkv_services.etcd.handlers import leases
from dkv_services.etcd.limits import ETCD_MAX_RENEWALS, ETCD_MAX_USER_READS, ETCD_MAX_USER_RENEWALS
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.handlers import DENIED, NO_LEASE, PortFixture, expect_error, with_port

INVALID_IDS = 0, -1, -MAX_LEASE_ID


async def requests_for(*ids: int) -> AsyncIterator[pb.LeaseKeepAliveRequest]:
    for lease in ids:
        yield pb.LeaseKeepAliveRequest(ID=lease)


@with_port
async def test_ttl_ranges_from_two_seconds_to_nine_billion(port: PortFixture) -> None:
    for requested_ttl, granted_ttl in (-5, 2), (0, 2), (1, 2), (3, 3), (9 * 10**9, 9 * 10**9):
        reply = await leases.grant(port.call, pb.LeaseGrantRequest(TTL=requested_ttl))
        assert granted_ttl == reply.TTL
    error = await expect_error(leases.grant(port.call, pb.LeaseGrantRequest(TTL=9 * 10**9 + 1)))
    assert error == (OUT_OF_RANGE, "etcdserver: too large lease TTL")


@with_port
async def test_client_chosen_id_must_be_valid_and_unused(port: PortFixture) -> None:
    assert (await leases.grant(port.call, pb.LeaseGrantRequest(ID=MAX_LEASE_ID))).ID == MAX_LEASE_ID
    error = await expect_error(leases.grant(port.call, pb.LeaseGrantRequest(ID=MAX_LEASE_ID)))
    assert error == (FAILED_PRECONDITION, "etcdserver: lease already exists")
    for lease in INVALID_IDS[1:]:
        code, message = await expect_error(leases.grant(port.call, pb.LeaseGrantRequest(ID=lease)))
        assert code == INVALID_ARGUMENT
        assert "2^63-1" in message


@with_port
async def test_generated_ids_increase_and_skip_existing_leases(port: PortFixture) -> None:
    replies = await asyncio.gather(
        *[leases.grant(port.call, pb.LeaseGrantRequest()) for _ in range(100)]
    )
    ids = [reply.ID for reply in replies]
    assert ids == sorted(set(ids))
    future_id = MAX_LEASE_ID - 9
    # Simulate a clock that has jumped back.
    port.node.singleton(leases.LeaseIdGenerator)._last_id = future_id
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=future_id + 1))
    assert future_id + 2 == (await leases.grant(port.call, pb.LeaseGrantRequest())).ID


@with_port
async def test_unknown_lease_gets_same_responses_as_in_etcd(port: PortFixture) -> None:
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=8))
    header = port.node.header((await port.kv.put("k", "v")).mod_revision)
    for lease in 7, *INVALID_IDS:
        assert (
            await expect_error(leases.revoke(port.call, pb.LeaseRevokeRequest(ID=lease)))
            == NO_LEASE
        )
        reply = await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=lease))
        assert reply == pb.LeaseTimeToLiveResponse(header=header, ID=lease, TTL=-1)
        replies = [reply async for reply in leases.keep_alive(port.call, requests_for(lease))]
        assert replies == [pb.LeaseKeepAliveResponse(header=header, ID=lease, TTL=0)]


@with_port
async def test_renewal_resets_ttl(port: PortFixture) -> None:
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1, TTL=60))
    port.cluster.advance(10.5)
    reply = await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=1))
    assert reply.TTL == 49
    assert reply.grantedTTL == 60
    replies = [reply async for reply in leases.keep_alive(port.call, requests_for(2, 1, -1, 1))]
    assert [(reply.ID, reply.TTL) for reply in replies] == [(2, 0), (1, 60), (-1, 0), (1, 60)]
    assert (await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=1))).TTL == 59


@pytest.mark.ci
@with_port
async def test_keys_and_leases_are_listed_beyond_one_page(port: PortFixture) -> None:
    for first in range(1, 1_025, 128):  # The lease with the highest ID expires first.
        await port.kv.txn(
            then=[Do.lease_grant(lease, 2_000 - lease) for lease in range(first, first + 128)]
        )
    keys = [b"%04d" % number + bytes(4_000) for number in range(300)]
    with patch(
        "dkv_actors.core.kv.txn.MAX_IMPLICIT_KEY_BYTES", sum(map(len, keys))
    ):  # As after a restore.
        await asyncio.gather(*[port.kv.put(key, "", lease=1) for key in keys])
    await asyncio.gather(*[port.kv.put(key + b"x", "", lease=2 + n) for n, key in enumerate(keys)])
    for lease in (0, 1):  # Both the list of all leases and lease 1's keys need several pages.
        # dkv's "leases" operation lists one lease's keys, or all leases if the id is 0.
        _rows, next_page_token = (await port.kv.execute(ops.Leases(lease))).result
        assert next_page_token

    statuses = (await leases.list_leases(port.call, pb.LeaseLeasesRequest())).leases
    assert [status.ID for status in statuses] == list(range(1_024, 0, -1))
    assert (
        await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=1, keys=True))
    ).keys == keys
    assert (await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=1))).keys == []
    await asyncio.gather(*map(port.kv.delete, keys[250:]))  # The rest fit into one revision.
    before = (await port.kv.page()).store_revision
    assert (
        await leases.revoke(port.call, pb.LeaseRevokeRequest(ID=1))
    ).header.revision == before + 1
    assert await port.kv.count() == len(keys)


@pytest.mark.ci
@with_port
async def test_renewals_run_concurrently_up_to_stream_limit(port: PortFixture) -> None:
    lease_ids = count(1)
    request_counter = count(1)
    all_requested = asyncio.Event()

    class BarrierCall(EtcdCall):
        async def execute(self, op: ops.Operation | TxnBody) -> Response:
            if next(request_counter) == ETCD_MAX_RENEWALS:
                all_requested.set()
            await all_requested.wait()
            return await super().execute(op)

    async def flood() -> AsyncIterator[pb.LeaseKeepAliveRequest]:
        for lease in lease_ids:
            assert lease < 3 * ETCD_MAX_RENEWALS
            yield pb.LeaseKeepAliveRequest(ID=lease)

    call = BarrierCall(port.node, port.node.kv, timeout=30)
    async with aclosing(leases.keep_alive(call, flood())) as replies:
        assert (await anext(replies)).ID == 1
        await port.kv.get("k")  # Give the port time to read further requests, which it must not.
        assert next(lease_ids) == ETCD_MAX_RENEWALS + 1
        ids = [(await anext(replies)).ID for _ in range(ETCD_MAX_RENEWALS)]
        assert ids == [*range(2, ETCD_MAX_RENEWALS + 1), ETCD_MAX_RENEWALS + 2]


async def count_renewals_read_ahead(call: EtcdCall, stream_count: int) -> list[int]:
    """Flood streams whose responses are not read, and return how many requests each accepts.

    The limits are scaled to 8 renewals per stream and 16 per user.
    """
    counts = [0] * stream_count

    async def flood(stream: int) -> AsyncIterator[pb.LeaseKeepAliveRequest]:
        while True:
            counts[stream] += 1
            yield pb.LeaseKeepAliveRequest(ID=1)

    async with AsyncExitStack() as streams:
        streams.enter_context(
            patch.multiple(leases, ETCD_MAX_RENEWALS=8, ETCD_MAX_USER_RENEWALS=16)
        )
        for stream in range(stream_count):
            replies = leases.keep_alive(call, flood(stream))
            streams.push_async_callback(replies.aclose)
            first_reply = asyncio.ensure_future(anext(replies))
            streams.push_async_callback(asyncio.wait, [first_reply])
            streams.callback(first_reply.cancel)
            # Let the stream read its requests, and let the renewals that do not block finish.
            for _ in range(10):
                await asyncio.sleep(0)
    return counts


@with_port
async def test_streams_of_one_user_share_a_limit_of_running_renewals(port: PortFixture) -> None:
    call = EtcdCall(port.node, port.client(), "greedy", timeout=30)
    port.cluster.disconnect(call.kv)  # Keeps all renewals in flight.
    assert await count_renewals_read_ahead(call, 7) == [8, 4, 2, 1, 1, 1, 1]
    assert await count_renewals_read_ahead(call, 1) == [8], "closed streams release theirs"


@with_port
async def test_unread_responses_do_not_slow_down_the_users_other_streams(port: PortFixture) -> None:
    class InstantCall(EtcdCall):
        async def execute(self, _op: ops.Operation | TxnBody) -> Response:
            return Response(result=0, store_revision=1)

    call = InstantCall(port.node, port.node.kv, "slow reader")
    assert await count_renewals_read_ahead(call, 7) == [8] * 7


@with_port
async def test_one_users_renewal_backlog_does_not_delay_another_user(port: PortFixture) -> None:
    greedy = EtcdCall(port.node, port.node.kv, "greedy")
    for _ in range(ETCD_MAX_USER_RENEWALS):
        await greedy.limiter(RequestKind.RENEWAL).acquire()
    victim = EtcdCall(port.node, port.client(), "victim", timeout=30)
    async with aclosing(leases.keep_alive(victim, requests_for(1))) as replies:
        assert (await anext(replies)).ID == 1


@with_port
async def test_renewals_do_not_wait_for_their_users_other_requests(port: PortFixture) -> None:
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1, TTL=60))
    for kind, size in (
        (RequestKind.READ, ETCD_MAX_USER_READS),
        (RequestKind.WRITE, SEQUENCE_WINDOW),
    ):
        for _ in range(size):
            await port.call.limiter(kind).acquire()
    reader = port.new_call().account
    memory = reader.budget.memory
    await memory.reserve(reader, memory.max_response_bytes)  # Blocks all large reads.
    async with aclosing(leases.keep_alive(port.call, requests_for(1))) as replies:
        assert (await anext(replies)).TTL == 60
        assert port.call.account.used_bytes  # Charged until the client has read the response.


@with_port
async def test_invalid_request_fails_stream_after_earlier_responses(port: PortFixture) -> None:
    async def requests() -> AsyncIterator[pb.LeaseKeepAliveRequest]:
        yield pb.LeaseKeepAliveRequest(ID=1)
        raise EtcdError(INVALID_ARGUMENT, "bad")

    replies = leases.keep_alive(port.call, requests())
    assert (await anext(replies)).ID == 1
    assert await expect_error(anext(replies)) == (INVALID_ARGUMENT, "bad")


@with_port
async def test_empty_lease_belongs_to_its_creator(port: PortFixture) -> None:
    web = port.new_call(name="web", write=["web/"])
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=1))
    await leases.grant(web, pb.LeaseGrantRequest(ID=2))
    assert list((await leases.list_leases(web, pb.LeaseLeasesRequest())).leases) == [
        pb.LeaseStatus(ID=2)
    ]
    assert await expect_error(leases.revoke(web, pb.LeaseRevokeRequest(ID=1))) == DENIED
    replies = leases.keep_alive(web, requests_for(2, 0, 1, 2))
    assert [(await anext(replies)).TTL for _ in range(2)] == [2, 0]
    assert await expect_error(anext(replies)) == DENIED
    await port.kv.access.user_delete("web")
    assert not (await leases.list_leases(web, pb.LeaseLeasesRequest())).leases


@with_port
async def test_concurrent_revokes_succeed_even_if_they_exceed_one_entry(
    port: PortFixture,
) -> None:
    """The port's dkv client batches the revocations. The limit is scaled to 20 keys per lease."""
    ids = range(1, 13)
    for lease in ids:
        await leases.grant(port.call, pb.LeaseGrantRequest(ID=lease, TTL=600))
        await asyncio.gather(*[port.kv.put(f"{lease}/{n}", "", lease=lease) for n in range(20)])
    with patch("dkv_actors.core.kv.entry_budget.MAX_IMPLICIT_KEYS", 20):
        await asyncio.gather(
            *[leases.revoke(port.call, pb.LeaseRevokeRequest(ID=lease)) for lease in ids]
        )
    assert not (await port.kv.page()).items


@with_port
async def test_each_concurrent_revoke_reports_the_revision_of_its_deletion(
    port: PortFixture,
) -> None:
    ids = range(1, 5)
    for lease in ids:
        await leases.grant(port.call, pb.LeaseGrantRequest(ID=lease, TTL=600))
        await port.kv.put(f"k/{lease}", "", lease=lease)
    replies = await asyncio.gather(
        *[leases.revoke(port.call, pb.LeaseRevokeRequest(ID=lease)) for lease in ids]
    )
    async with port.kv.watch(prefix="k/", revision=6) as events:
        deletions = [await anext(events) for _ in ids]
    assert {event.key: event.mod_revision for event in deletions} == {
        b"k/%d" % lease: reply.header.revision for lease, reply in zip(ids, replies, strict=True)
    }


@with_port
async def test_lease_that_is_too_large_for_a_transaction_is_revoked(port: PortFixture) -> None:
    """Only a restore creates such a lease. The limit is scaled to 20 keys."""
    await leases.grant(port.call, pb.LeaseGrantRequest(ID=7, TTL=600))
    await asyncio.gather(*[port.kv.put(f"k/{n}", "", lease=7) for n in range(30)])
    with patch("dkv_actors.core.kv.entry_budget.MAX_IMPLICIT_KEYS", 20):
        await leases.revoke(port.call, pb.LeaseRevokeRequest(ID=7))
    assert (await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=7))).TTL == -1


@with_port
async def test_lease_of_a_take_looks_ordinary_but_its_end_is_a_put(port: PortFixture) -> None:
    kv = port.kv
    await kv.put("j/7", "job")
    take = lowlevel.take(lowlevel.ops.Take(b"j/", b"m/", b"me", 7, 9_000))
    revision = (await kv.txn(then=[take])).store_revision
    reply = await leases.time_to_live(port.call, pb.LeaseTimeToLiveRequest(ID=7, keys=True))
    assert (reply.grantedTTL, list(reply.keys)) == (9, [b"m/7"])
    # The marker has the name of a lock's contender, until it loses its lease.
    lock = port.client().lock("m")
    assert await lock.acquire(0) is None
    await leases.revoke(port.call, pb.LeaseRevokeRequest(ID=7))
    assert await lock.acquire(0)
    async with kv.watch("m/7", revision=revision + 1) as watch:
        event = await watch.next()
    assert event
    assert (event.kind, event.value, event.lease) == ("put", b"", 0)
