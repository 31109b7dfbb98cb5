"""etcd's Maintenance service on a `MemoryCluster`. Alarms need real nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from threading import Event
from unittest.mock import Mock, patch

import pytest

from dkv_services.etcd.errors import OUT_OF_RANGE, UNIMPLEMENTED
from dkv_services.etcd.handlers import maintenance, snapshot
from dkv_services.etcd.limits import ETCD_MAX_LAG_S
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.handlers import DENIED, PortFixture, expect_error, with_port
from tests.support.waiting import async_wait_until


@with_port
async def test_only_current_revision_has_a_hash(port: PortFixture) -> None:
    empty = await maintenance.hash_kv(port.call, pb.HashKVRequest())
    assert empty.compact_revision == -1
    revision = (await port.kv.put("k", "v")).mod_revision
    port.cluster.compact()
    reply = await maintenance.hash_kv(port.call, pb.HashKVRequest(revision=revision))
    assert (reply.hash_revision, reply.compact_revision) == (revision, revision)
    assert empty.hash != reply.hash == (await maintenance.hash_(port.call, pb.HashRequest())).hash
    assert (
        await expect_error(maintenance.hash_kv(port.call, pb.HashKVRequest(revision=revision + 1)))
    ).code == OUT_OF_RANGE
    code, message = await expect_error(
        maintenance.hash_kv(port.call, pb.HashKVRequest(revision=revision - 1))
    )
    assert code == UNIMPLEMENTED
    assert "dkvctl health" in message


@with_port
async def test_a_restricted_user_gets_the_status_but_no_hash(port: PortFixture) -> None:
    call = port.new_call(name="web", read=["web/"])
    revision = (await port.kv.put("k", "v")).mod_revision
    reply = await maintenance.status(call, pb.StatusRequest())
    assert (reply.header.revision, reply.errors) == (revision, [])
    assert reply.leader == reply.header.member_id
    assert await expect_error(maintenance.hash_kv(call, pb.HashKVRequest())) == DENIED


@with_port
async def test_a_client_cannot_raise_an_alarm(port: PortFixture) -> None:
    request = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE)
    code, message = await expect_error(maintenance.alarm(port.call, request))
    assert code == UNIMPLEMENTED
    assert "dkv --quota" in message
    request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE)
    assert not (await maintenance.alarm(port.call, request)).alarms


@with_port
async def test_failed_snapshot_holds_back_no_history(port: PortFixture) -> None:
    for value in "12":
        await port.kv.put("k", value)
    with patch.object(snapshot._Spool, "write", side_effect=OSError):
        await expect_error(anext(snapshot.snapshot(port.call, pb.SnapshotRequest())))
    port.cluster.compact()
    assert (await port.kv.status()).state_machine.unpurged_versions == 0


@with_port
async def test_snapshot_file_is_closed_despite_cancellation(port: PortFixture) -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    may_continue = Event()
    with pytest.raises(TimeoutError):  # noqa: PT012
        spool = snapshot._Spool(port.node)
        async with asyncio.timeout(None) as timeout, spool.open(port.call.account) as file:
            loop.run_in_executor(None, may_continue.wait)  # Closing has to wait for the thread.
            timeout.reschedule(0)
    may_continue.set()
    assert await asyncio.to_thread(lambda: file.closed)


@pytest.mark.ci
@with_port
async def test_snapshot_waits_for_another_unless_its_client_is_slow(port: PortFixture) -> None:
    first = port.new_call()
    clock = first.account.pool.clock = Mock(return_value=0)
    async with aclosing(snapshot.snapshot(first, pb.SnapshotRequest())) as responses:
        await anext(responses)
        first.account.begin_client_wait()
        second = snapshot.snapshot(port.call, pb.SnapshotRequest())
        first_blob = asyncio.ensure_future(anext(second))
        await async_wait_until(lambda: clock.call_count > 1, "the second snapshot waits")
        assert not first.account.is_closed
        clock.return_value += ETCD_MAX_LAG_S + 1
        await async_wait_until(lambda: first.account.is_closed, "the first is evicted")
        assert not first_blob.done()
    async with aclosing(second):
        assert (await first_blob).blob
