"""The HTTP/2 server against h2's client, without sockets."""

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from unittest.mock import Mock

import pytest
from h2 import events
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from dkv._limits import KIB, MIB
from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.transport.connection import EtcdConnections
from dkv_services.etcd.transport.grpc_server import serve_grpc
from dkv_services.etcd.transport.http2 import Http2Server, Stream
from dkv_services.etcd.transport.json_http2 import serve_json
from dkv_services.etcd.transport.response_body import ResponseBody
from tests.support.etcd import raw
from tests.support.etcd.handlers import PortFixture, with_port
from tests.support.waiting import async_wait_until


class Client:
    """An HTTP/2 client and the server that it is connected to."""

    def __init__(self, budgets: Budgets, serve: Callable[[Stream], Awaitable[None]]) -> None:
        self.h2 = H2Connection()
        self.h2.initiate_connection()
        self.events: list[events.Event] = []
        self.connection = EtcdConnections(10, budgets, Mock()).open()
        transport = Mock(write=self._receive, is_closing=lambda: False)
        self.connection.connection_made(transport)
        self.server = Http2Server(self.connection, serve)
        self.server.connection_made(self.connection)

    def _receive(self, data: bytes) -> None:
        self.events += self.h2.receive_data(bytes(data))

    def request(
        self,
        method: str = "GET",
        path: str = "/",
        body: bytes | None = b"",
        authority: str = "h",
    ) -> int:
        stream_id = self.h2.get_next_available_stream_id()
        headers = {":method": method, ":path": path, ":scheme": "http", ":authority": authority}
        self.h2.send_headers(stream_id, list(headers.items()))
        if body is not None:
            self.h2.send_data(stream_id, body, end_stream=True)
        return stream_id

    def flush(self) -> None:
        self.server.data_received(self.h2.data_to_send())

    async def wait_for(self, kind: type, count: int = 1) -> list:
        def matching() -> list:
            return [event for event in self.events if isinstance(event, kind)]

        self.flush()
        await async_wait_until(lambda: len(matching()) >= count, f"{kind.__name__} arrives")
        return matching()


async def respond_empty(stream: Stream) -> None:
    await stream.finish(((b":status", b"204"),))


async def respond_with_size_in_path(stream: Stream) -> None:
    body = ResponseBody(ResourceAccount(stream.connection.account.budget))
    body.append(bytes(int(stream.headers[":path"][1:])))
    await stream.send(((b":status", b"200"),), body)
    await stream.finish(((b"grpc-status", b"0"),))


def test_stream_that_is_reset_before_it_starts_is_released_and_not_served() -> None:
    async def scenario() -> None:
        serve = Mock(side_effect=respond_empty)
        client = Client(Budgets(), serve)
        client.h2.reset_stream(client.request(body=b"unread"))
        client.request()
        await client.wait_for(events.StreamEnded)
        assert (serve.call_count, client.connection.account.used_bytes) == (1, 0)

    asyncio.run(scenario())


def test_cancelled_stream_is_freed_without_a_garbage_collection() -> None:
    streams: weakref.WeakSet[Stream] = weakref.WeakSet()

    async def wait_forever(stream: Stream) -> None:
        streams.add(stream)
        deadline = asyncio.timeout(None)  # Refers to the task, like the dispatcher's deadline.
        async with deadline:
            await asyncio.Future()

    async def scenario() -> None:
        client = Client(Budgets(), wait_forever)
        stream_id = client.request()
        client.flush()
        await async_wait_until(lambda: bool(streams), "the call starts")
        client.h2.reset_stream(stream_id)
        client.flush()
        await async_wait_until(lambda: not streams, "the stream is freed")

    gc.disable()
    try:
        asyncio.run(scenario())
    finally:
        gc.enable()


@pytest.mark.parametrize(("size", "is_sent"), [(99, True), (100, False)])
def test_whole_response_needs_room_for_its_trailers(size: int, is_sent: bool) -> None:
    async def respond(stream: Stream) -> None:
        body = ResponseBody(ResourceAccount(stream.connection.account.budget))
        body.append(bytes(size))
        if not stream.try_send_whole(((b":status", b"200"),), body, ((b"grpc-status", b"0"),)):
            await respond_empty(stream)

    async def scenario() -> None:
        client = Client(Budgets(), respond)
        await client.wait_for(events.SettingsAcknowledged)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100})
        client.request()
        await client.wait_for(events.ResponseReceived)
        kinds = {type(event) for event in client.events}
        assert events.StreamEnded in kinds
        assert (events.DataReceived in kinds) == is_sent

    asyncio.run(scenario())


def test_small_response_does_not_wait_for_the_end_of_a_large_one() -> None:
    async def scenario() -> None:
        client = Client(Budgets(), respond_with_size_in_path)
        await client.wait_for(events.SettingsAcknowledged)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: MIB})
        client.request(path=f"/{MIB}")
        small = client.request(path="/1")
        await client.wait_for(events.ResponseReceived, 2)
        frames = await client.wait_for(events.DataReceived)
        for _ in range(2):
            client.h2.increment_flow_control_window(KIB)
            frames = await client.wait_for(events.DataReceived, len(frames) + 1)
        assert small in [frame.stream_id for frame in frames]

    asyncio.run(scenario())


@pytest.mark.parametrize("seed", range(10))
def test_responses_are_complete_however_the_windows_open(seed: int) -> None:
    """All sizes are multiples of one unit, so windows often close just before the trailers."""
    random = Random(seed)
    unit = 65_535 // 15

    def size() -> int:
        return unit * random.randint(1, 4)

    async def scenario() -> None:
        client = Client(Budgets(), respond_with_size_in_path)
        await client.wait_for(events.SettingsAcknowledged)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        sizes = [size() for _ in range(12)]
        missing = {client.request(path=f"/{length}"): length for length in sizes}
        for _ in range(1_000):
            match random.randrange(4):
                case 0:
                    client.h2.increment_flow_control_window(unit)
                case 1:
                    random.choice((client.server.pause_writing, client.server.resume_writing))()
                case _:
                    client.h2.increment_flow_control_window(size(), random.choice(list(missing)))
            client.flush()
            await asyncio.sleep(0)
            for event in client.events:
                if isinstance(event, events.DataReceived):
                    missing[event.stream_id] -= len(event.data)
                elif isinstance(event, events.TrailersReceived):
                    assert missing.pop(event.stream_id) == 0
            client.events.clear()
            if not missing:
                break
        assert not missing

    asyncio.run(scenario())


def test_streams_are_not_limited() -> None:
    async def scenario() -> None:
        [event] = await Client(Budgets(), respond_empty).wait_for(events.RemoteSettingsChanged)
        assert SettingCodes.MAX_CONCURRENT_STREAMS not in event.changed_settings

    asyncio.run(scenario())


def test_stream_tables_stay_charged_for_their_peak_size() -> None:
    """Otherwise, each idle connection could keep hundreds of kilobytes outside of any limit."""
    burst = 100

    async def scenario() -> None:
        client = Client(Budgets(), respond_empty)
        charges = []
        for total in (burst, 2 * burst):
            for _ in range(burst):
                client.request()
            await client.wait_for(events.StreamEnded, total)
            charges.append(client.connection.account.used_bytes)
        assert charges[0] == charges[1] > 0

    asyncio.run(scenario())


def test_priorities_of_idle_streams_are_charged() -> None:
    async def scenario() -> None:
        client = Client(Budgets(), respond_empty)
        await client.wait_for(events.SettingsAcknowledged)
        before = client.connection.account.used_bytes
        client.server.data_received(raw.frame(raw.PRIORITY_UPDATE, payload=b"\0\0\0\1u=1"))
        assert client.connection.account.used_bytes > before

    asyncio.run(scenario())


@pytest.mark.parametrize("authority", ["http://127.0.0.1:2379", "#initially=[127.0.0.1:2379]"])
def test_invalid_authority_of_old_go_clients_is_logged(
    authority: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    logger = Mock()
    monkeypatch.setattr("dkv_services.etcd.transport.http2.throttled_logger", logger)

    async def scenario() -> None:
        client = Client(Budgets(), respond_empty)
        client.request(authority=authority)
        [reset] = await client.wait_for(events.StreamReset)
        assert reset.error_code == ErrorCodes.PROTOCOL_ERROR

    asyncio.run(scenario())
    assert "upgrade it" in logger.warning.call_args.args[0]


def test_stream_is_cancelled_if_it_is_reset_while_its_handler_times_out() -> None:
    async def scenario() -> None:
        tasks = []

        async def poll(stream: Stream) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    try:
                        await asyncio.Future()
                    finally:
                        client.h2.reset_stream(stream.id)
                        client.flush()
                        await asyncio.sleep(0)  # Cleanup, which must not be interrupted.
            tasks.append(asyncio.current_task())
            await asyncio.Future()

        client = Client(Budgets(), poll)
        client.request()
        client.flush()
        [task] = await async_wait_until(lambda: tasks, "the handler has cleaned up")
        await async_wait_until(task.done, "the handler is cancelled")

    asyncio.run(scenario())


def test_client_may_disable_the_header_table() -> None:
    """Nginx does. A client fails unless the next header block confirms the new size."""

    async def scenario() -> None:
        client = Client(Budgets(), respond_empty)
        await client.wait_for(events.SettingsAcknowledged)
        client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
        client.request()
        await client.wait_for(events.StreamEnded)
        assert client.h2.decoder.header_table_size == 0

    asyncio.run(scenario())


@with_port
async def test_unread_json_responses_are_reset_and_released(port: PortFixture) -> None:
    dispatcher = Dispatcher(port.node)
    budgets = dispatcher.budgets
    client = Client(budgets, partial(serve_json, dispatcher))
    await client.wait_for(events.SettingsAcknowledged)
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1})
    client.request("GET", "/version")
    client.request("POST", "/v3/kv/range", b"malformed")
    client.request("POST", "/v3/kv/range", b'{"key": "aw=="}')
    await client.wait_for(events.DataReceived, 3)
    for account in list(budgets.unauthenticated.memory.client_waits):
        account.evict("")
    resets = await client.wait_for(events.StreamReset, 3)
    assert {reset.error_code for reset in resets} == {ErrorCodes.INTERNAL_ERROR}
    assert budgets.memory.used_bytes + budgets.unauthenticated.memory.used_bytes == 0


@with_port
async def test_response_waits_for_a_request_body_that_it_does_not_need(port: PortFixture) -> None:
    dispatcher = Dispatcher(port.node)
    client = Client(dispatcher.budgets, partial(serve_json, dispatcher))
    incomplete = client.request("GET", "/version", body=None)
    complete = client.request("GET", "/version")
    await client.wait_for(events.StreamEnded)
    client.h2.send_data(incomplete, b"{}", end_stream=True)
    ends = await client.wait_for(events.StreamEnded, 2)
    assert [end.stream_id for end in ends] == [complete, incomplete]


@with_port
async def test_response_to_head_has_no_body(port: PortFixture) -> None:
    dispatcher = Dispatcher(port.node)
    client = Client(dispatcher.budgets, partial(serve_json, dispatcher))
    client.request("HEAD", "/version")
    [response] = await client.wait_for(events.ResponseReceived)
    assert dict(response.headers)[b":status"] == b"200"
    assert response.stream_ended


@with_port
async def test_data_after_a_unary_request_is_discarded(port: PortFixture) -> None:
    dispatcher = Dispatcher(port.node)
    client = Client(dispatcher.budgets, partial(serve_grpc, dispatcher))
    await client.wait_for(events.SettingsAcknowledged)
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    stream_id = client.h2.get_next_available_stream_id()
    body = raw.encode_request("KV.Range", {"key": b"k"})
    headers = [(":method", "POST"), (":path", "/etcdserverpb.KV/Range"), (":scheme", "http")]
    client.h2.send_headers(
        stream_id, [*headers, (":authority", "h"), ("content-type", "application/grpc")]
    )
    client.h2.send_data(stream_id, body)
    await client.wait_for(events.ResponseReceived)
    memory = client.connection.account.pool
    before = memory.used_bytes
    client.server.data_received(raw.frame(raw.DATA, 0, stream_id, bytes(16 * KIB)))
    assert memory.used_bytes <= before
    client.server.connection_lost(None)
    await async_wait_until(lambda: len(asyncio.all_tasks()) == 1, "the call ends")
