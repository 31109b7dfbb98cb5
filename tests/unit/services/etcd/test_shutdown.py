"""A stopping port serves or refuses each short call, and fails none."""

import asyncio
from collections.abc import Awaitable, Callable
from unittest.mock import patch

from dkv._ids import Address
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.errors import OK, UNAVAILABLE
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.settings import PortSettings
from dkv_services.etcd.transport.port import PortServer
from tests.support.etcd import raw
from tests.support.etcd.paced_clients import FakeNode, VirtualTimeLoop
from tests.support.etcd.wired_clients import WiredClient

_NOTICE = 2**31 - 1  # The last stream ID of a GOAWAY frame that refuses nothing.


def in_virtual_time(test: Callable[[PortServer, FakeNode], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        kv = FakeNode()
        node = NodeView(kv, PortSettings("n1", "", Address("", 0), is_open=True))
        await node.initialize()
        await test(PortServer([], None, Dispatcher(node)), kv)

    def run() -> None:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(main())

    return run


async def begin_shutdown(server: PortServer) -> asyncio.Task[None]:
    await asyncio.sleep(0.001)
    task = asyncio.create_task(server.shut_down(timeout_s=1))
    await asyncio.sleep(0.1)
    return task


@in_virtual_time
async def test_calls_that_cross_the_notice_are_served(server: PortServer, kv: FakeNode) -> None:
    client = WiredClient(server.connections)
    running = client.call("KV.Put", key=b"running")
    shutdown = await begin_shutdown(server)
    assert client.read().goaways == [_NOTICE]
    late = client.call("KV.Put", key=b"late")
    assert (await client.status(running), await client.status(late)) == (OK, OK)
    assert kv.written_keys == {b"running", b"late"}
    client.connection.connection_lost(None)
    await asyncio.sleep(0.1)
    assert shutdown.done()


@in_virtual_time
async def test_client_that_misses_the_notice_can_resend_its_call(
    server: PortServer, kv: FakeNode
) -> None:
    client = WiredClient(server.connections)
    request = raw.encode_request("KV.Put", {"key": b"slow"})
    slow = client.begin(raw.header_block("KV.Put"))
    shutdown = await begin_shutdown(server)
    await asyncio.sleep(0.6)
    late = client.call("KV.Put", key=b"late")
    client.send(raw.frame(raw.DATA, raw.END_STREAM, slow, request))
    await shutdown
    assert client.read().goaways == [_NOTICE, slow]
    assert client.statuses[slow] == OK
    assert client.statuses.get(late) in (None, "reset")
    assert kv.written_keys == {b"slow"}


@in_virtual_time
async def test_connection_that_begins_during_the_shutdown_is_sent_away(
    server: PortServer, kv: FakeNode
) -> None:
    WiredClient(server.connections)
    client = WiredClient(server.connections, preface=b"")
    shutdown = await begin_shutdown(server)
    client.send(raw.PREFACE)
    put = client.call("KV.Put", key=b"k")
    assert await client.status(put) == OK
    assert client.goaways == [put]
    await shutdown


@in_virtual_time
async def test_streams_end_at_once_and_long_calls_at_the_timeout(
    server: PortServer, kv: FakeNode
) -> None:
    client = WiredClient(server.connections)
    stream = client.begin(raw.header_block("Lease.LeaseKeepAlive"))
    long_call = client.call("KV.Range", key=b"1000", range_end=b"z", keys_only=True)
    shutdown = await begin_shutdown(server)
    new_stream = client.begin(raw.header_block("Watch.Watch"))
    await asyncio.sleep(0.1)
    assert client.read().statuses == {stream: UNAVAILABLE, new_stream: UNAVAILABLE}
    await shutdown
    assert client.read().statuses[long_call] == UNAVAILABLE


@in_virtual_time
async def test_range_stream_gets_as_much_time_as_a_range(server: PortServer, kv: FakeNode) -> None:
    client = WiredClient(server.connections, preface=raw.PREFACE + raw.ZERO_STREAM_WINDOW)
    stalled = WiredClient(server.connections, preface=raw.PREFACE + raw.ZERO_STREAM_WINDOW)
    two_pages = {"key": b"2", "range_end": b"z"}
    with patch("tests.support.etcd.paced_clients.PAGE_BYTES", 1):
        running = client.call("KV.RangeStream", **two_pages)
        stalled.call("KV.RangeStream", **two_pages)
        shutdown = await begin_shutdown(server)
        late = client.call("KV.RangeStream", **two_pages)
        client.send(raw.OPEN_WINDOWS)
        assert (await client.status(running), await client.status(late)) == (OK, OK)
    await shutdown
    assert asyncio.get_running_loop().time() < 1.1


@in_virtual_time
async def test_http1_call_is_served_and_its_connection_closed(
    server: PortServer, kv: FakeNode
) -> None:
    WiredClient(server.connections)
    client = WiredClient(server.connections, preface=b"")
    shutdown = await begin_shutdown(server)
    client.send(b'POST /v3/kv/put HTTP/1.1\r\nHost: h\r\nContent-Length: 14\r\n\r\n{"key":"aw=="}')
    await shutdown
    assert client.socket.output.startswith(b"HTTP/1.1 200")
    assert b"Connection: close" in client.socket.output
