"""How the dispatcher aborts calls."""

import asyncio
import weakref
from collections.abc import Awaitable
from typing import Any
from unittest.mock import patch

import pytest
from google.protobuf.message import Message
from msgspec.structs import replace

from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.dispatcher import CallMetadata, Dispatcher
from dkv_services.etcd.errors import (
    DEADLINE_EXCEEDED,
    OUT_OF_RANGE,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
)
from dkv_services.etcd.handlers.registry import unsupported_method_error
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.transport.response_body import ResponseBody
from tests.support.etcd.handlers import (
    FakeExchange,
    PortFixture,
    expect_error,
    make_connections,
    memory_on,
    with_port,
)


@with_port
async def test_linearizable_read_fails_when_leader_is_lost(port: PortFixture) -> None:
    dispatcher = Dispatcher(port.node)
    connection = make_connections(dispatcher.budgets).open()

    def start(method: str, request: Message) -> asyncio.Task[None]:
        metadata = CallMetadata(memory_on(connection), "", "", None, needs_leader=False)
        return asyncio.create_task(
            dispatcher.serve(METHODS[method], metadata, FakeExchange(request))
        )

    port.cluster.disconnect(port.node.kv)
    read = start("KV.Range", pb.RangeRequest(key=b"k"))
    others = [
        start("KV.Range", pb.RangeRequest(key=b"k", serializable=True)),
        start("KV.Put", pb.PutRequest(key=b"k")),  # May still be applied, so it must not fail.
    ]
    port.node.is_cut_off = True
    abort_task = asyncio.create_task(dispatcher.abort_calls_without_leader())
    assert await expect_error(read) == (UNAVAILABLE, "etcdserver: no leader")
    port.cluster.reconnect(port.node.kv)
    await asyncio.gather(*others)
    abort_task.cancel()
    await asyncio.wait([abort_task])


@with_port
async def test_write_past_its_deadline_gets_a_code_that_clients_do_not_retry(
    port: PortFixture,
) -> None:
    dispatcher = Dispatcher(port.node)
    connection = make_connections(dispatcher.budgets).open()
    port.cluster.disconnect(port.node.kv)
    for method, request, code in (
        ("KV.Put", pb.PutRequest(key=b"k"), UNAVAILABLE),
        ("KV.Range", pb.RangeRequest(key=b"k"), DEADLINE_EXCEEDED),
    ):
        metadata = CallMetadata(memory_on(connection), "", "", 0, needs_leader=False)
        call = dispatcher.serve(METHODS[method], metadata, FakeExchange(request))
        assert (await expect_error(call))[0] == code
    port.cluster.reconnect(port.node.kv)


@with_port
async def test_a_cancelled_call_frees_its_response_without_garbage_collection(
    port: PortFixture,
) -> None:
    bodies = asyncio.Queue[weakref.ref[ResponseBody]]()

    class StalledExchange(FakeExchange):
        async def send(self, body: ResponseBody) -> None:
            bodies.put_nowait(weakref.ref(body))
            await asyncio.Future()

    dispatcher = Dispatcher(port.node)
    metadata = CallMetadata(
        memory_on(make_connections(dispatcher.budgets).open()), "", "", None, needs_leader=False
    )
    exchange = StalledExchange(pb.RangeRequest(key=b"k"))
    call = asyncio.create_task(dispatcher.serve(METHODS["KV.Range"], metadata, exchange))
    body = await bodies.get()
    call.cancel()
    await asyncio.wait([call])
    assert body() is None


@pytest.mark.ci
@with_port
async def test_stream_errors_are_retryable_until_first_leader(port: PortFixture) -> None:
    """The Go client never reopens a stream if the message is exactly etcd's "no leader"."""
    node = port.node
    dispatcher = Dispatcher(node)
    metadata = CallMetadata(
        memory_on(make_connections(dispatcher.budgets).open()), "", "", None, needs_leader=True
    )
    leaderless = replace(node.cluster_info, leader="")

    async def collect_stream_errors() -> set[tuple[int, str]]:
        await node.wait_until_cut_off()
        requests = {
            "Watch.Watch": pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")),
            "Lease.LeaseKeepAlive": pb.LeaseKeepAliveRequest(ID=1),
            "Election.Observe": pb.LeaderRequest(),
        }
        return {
            await expect_error(dispatcher.serve(METHODS[name], metadata, FakeExchange(request)))
            for name, request in requests.items()
        }

    with (
        patch.object(node.kv, "members", return_value=leaderless) as members,
        patch.multiple(
            "dkv_services.etcd.node_view",
            _LEADERLESS_GRACE_S=0.02,
            _POLL_INTERVAL_S=0.01,
            CUT_OFF_S=0,
        ),
    ):
        poll_task = asyncio.create_task(node.poll_forever())
        startup_errors = await collect_stream_errors()
        members.return_value = replace(leaderless, leader="n1")
        while not node.has_leader:
            await asyncio.sleep(0)
        members.return_value = leaderless
        later_errors = await collect_stream_errors()
        poll_task.cancel()
        await asyncio.wait([poll_task])
    assert {code for code, _message in startup_errors} == {UNAVAILABLE}
    assert later_errors == {(UNAVAILABLE, "etcdserver: no leader")}
    assert startup_errors.isdisjoint(later_errors)


@with_port
async def test_public_calls_do_not_protect_their_connection_from_eviction(
    port: PortFixture,
) -> None:
    """A revoked user can still make them, on a connection that is charged to all users' memory."""
    dispatcher = Dispatcher(port.node)
    budgets = dispatcher.budgets
    connection = make_connections(budgets).open()
    connection.assign(budgets.for_user("revoked"))
    method = METHODS["Health.Watch"]
    metadata = CallMetadata(memory_on(connection), "", "", None, needs_leader=False)
    exchange = FakeExchange(method.request())
    calls = [asyncio.create_task(dispatcher.serve(method, metadata, exchange)) for _ in range(10)]
    for _ in calls:
        await exchange.responses.get()
    connection.account.charge(budgets.memory.limit_bytes * 7 // 8)
    other = ResourceAccount(budgets.for_user("other"))
    other.charge(budgets.memory.limit_bytes // 4)
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    assert connection.is_closing()
    assert not other.is_closed


def test_unsupported_method_is_named_with_an_alternative() -> None:
    error = unsupported_method_error("KV.Unknown")
    assert "not supported by dkv: KV.Unknown; see `dkvctl --help`" in str(error)


@with_port
async def test_only_unanswered_requests_count_as_abandoned(port: PortFixture) -> None:
    dispatcher = Dispatcher(port.node)
    metadata = CallMetadata(
        memory_on(make_connections(dispatcher.budgets).open()), "", "", 0.01, False
    )

    def read(key: bytes, **fields: Any) -> Awaitable[None]:
        request = pb.RangeRequest(key=key, serializable=True, **fields)
        return dispatcher.serve(METHODS["KV.Range"], metadata, FakeExchange(request))

    large = {"range_end": b"l" * 10_000}
    with patch("dkv_services.etcd.dispatcher.ETCD_MAX_ABANDONED_BYTES", 10_000):
        port.cluster.disconnect(port.node.kv)
        await expect_error(read(b"k", **large))
        port.cluster.reconnect(port.node.kv)
        metadata.timeout = None
        assert (await expect_error(read(b"k", **large))).code == RESOURCE_EXHAUSTED
        await read(b"small")

        port.node.abandoned_bytes = 0
        for _ in range(2):
            assert (await expect_error(read(b"k", revision=99, **large))).code == OUT_OF_RANGE
