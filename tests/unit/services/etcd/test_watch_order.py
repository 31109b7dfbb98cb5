"""A write does not overtake the watches that its connection has requested, nor hang on them."""

import asyncio
import json
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import pytest

from dkv._limits import KIB
from dkv._protocol import ops
from dkv.client import Code, Unavailable
from dkv_services.etcd.handlers import watch
from dkv_services.etcd.handlers.watch_feed import WatchFeed, WatchLimits
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.settings import PortSettings
from tests.support.etcd import raw
from tests.support.etcd.handlers import PortFixture, with_port
from tests.support.etcd.wired_clients import WiredClient, WiredPort, wired_port
from tests.support.waiting import async_wait_until

CREATE = raw.encode_request("Watch.Watch", {"create_request": {"key": b"k/", "range_end": b"k0"}})
LEADER = {"name": b"k", "key": b"k/7", "rev": 2, "lease": 7}
WRITES: dict[str, dict[str, Any]] = {
    "KV.Put": {"key": b"k/7"},
    "KV.DeleteRange": {"key": b"k/7"},
    "KV.Txn": {"success": [{"request_put": {"key": b"k/7"}}]},
    "Lease.LeaseRevoke": {"ID": 7},
    "Lock.Lock": {"name": b"k/a", "lease": 7},
    "Lock.Unlock": {"key": b"k/7"},
    "Election.Campaign": {"name": b"k/a", "lease": 7},
    "Election.Proclaim": {"leader": LEADER, "value": b"v"},
    "Election.Resign": {"leader": LEADER},
}


@pytest.fixture(autouse=True)
def _without_time_limit() -> Iterator[None]:
    with patch.object(PortSettings, "request_timeout_s", 3_600):
        yield


class Connection:
    """A connection of the user "app". Each watch needs a permit to find its start revision."""

    def __init__(self, etcd: WiredPort, client: WiredClient) -> None:
        self.etcd = etcd
        self.client = client
        self.permits = asyncio.Queue[Exception | None]()

    def watch(self, requests: bytes) -> int:
        headers = raw.header_block("Watch.Watch", token=self.etcd.tokens["app"])
        return self.client.begin(headers, requests)

    def write(self, method: str = "KV.Put", user: str = "app") -> int:
        return self.client.call(method, self.etcd.tokens[user], **WRITES[method])

    async def start_watches(self, count: int) -> None:
        """Let watches start one by one, and give a write the time to overtake each."""
        for _ in range(count):
            await self.etcd.settle()
            self.permits.put_nowait(None)

    async def start_revisions(self, stream: int, count: int) -> list[int]:
        def read() -> list[int] | None:
            data = self.client.read().data[stream]
            revisions = []
            while data:
                end = 5 + int.from_bytes(data[:5])
                response = pb.WatchResponse.FromString(data[5:end])
                revisions += [response.header.revision + 1] * response.created
                data = data[end:]
            return revisions if len(revisions) == count else None

        return await async_wait_until(read, "the watches are created")


@asynccontextmanager
async def connect(port: PortFixture) -> AsyncIterator[Connection]:
    """Yield a connection to a store whose next revision is 3."""
    read_position = watch.read_current_position

    async def read_when_permitted(*args: Any) -> Any:
        if error := await connection.permits.get():
            raise error
        return await read_position(*args)

    async with wired_port(port) as etcd:
        connection = Connection(etcd, await etcd.connect("app"))
        await port.kv.execute(ops.LeaseGrant(lease=7, ttl_ms=600_000))
        assert (await port.kv.put("k/7", "old", lease=7)).mod_revision == 2
        with patch.object(watch, "read_current_position", read_when_permitted):
            yield connection


@pytest.mark.parametrize("method", WRITES)
def test_write_follows_the_watch_of_a_new_stream(method: str) -> None:
    @with_port
    async def scenario(port: PortFixture) -> None:
        async with connect(port) as app:
            stream = app.watch(CREATE)
            write = app.write(method)
            await app.start_watches(1)
            assert await app.client.status(write) == 0
            assert await app.start_revisions(stream, 1) == [3]

    scenario()


@with_port
async def test_write_follows_all_watches_of_open_streams(port: PortFixture) -> None:
    async with connect(port) as app:
        first, second = app.watch(b""), app.watch(CREATE)
        await app.etcd.settle()
        app.client.send(raw.frame(raw.DATA, 0, first, 3 * CREATE))
        app.client.send(raw.frame(raw.DATA, 0, second, 2 * CREATE))
        write = app.write()
        await app.start_watches(6)
        assert await app.client.status(write) == 0
        for stream in first, second:
            assert await app.start_revisions(stream, 3) == [3, 3, 3]


@with_port
async def test_write_follows_json_watches(port: PortFixture) -> None:
    async with connect(port) as app:
        json_call = {":path": "/v3/watch", "content-type": "application/json"}
        headers = raw.header_block("Watch.Watch", token=app.etcd.tokens["app"], **json_call)
        create = json.dumps({"create_request": {"key": b64encode(b"k/7").decode()}}).encode()
        stream = app.client.begin(headers, 2 * create, raw.END_STREAM)
        write = app.write()
        await app.start_watches(2)
        assert await app.client.status(write) == 0
        await async_wait_until(lambda: app.client.read().data[stream].count(b"\n") > 1, "created")
        results = [json.loads(line)["result"] for line in app.client.data[stream].splitlines()]
        assert [row["header"]["revision"] for row in results if "created" in row] == ["2", "2"]


@with_port
async def test_write_does_not_wait_until_a_busy_stream_is_idle(port: PortFixture) -> None:
    async with connect(port) as app:
        stream = app.watch(2 * CREATE)
        write = app.write()
        for _ in range(5):
            await app.start_watches(1)
            app.client.send(raw.frame(raw.DATA, 0, stream, CREATE))
        assert await app.client.status(write) == 0


@with_port
async def test_others_do_not_wait(port: PortFixture) -> None:
    async with connect(port) as app:
        app.watch(CREATE)
        token = app.etcd.tokens["app"]
        assert await app.client.status(app.client.call("KV.Range", token, key=b"k")) == 0
        assert await app.client.status(app.write(user="web")) == 0
        other = await app.etcd.connect("app")
        assert await other.status(other.call("KV.Put", token, key=b"k")) == 0


@pytest.mark.parametrize("body", [b"", CREATE[:3], CREATE[:-1], b"\1" + CREATE[1:]])
def test_write_does_not_wait_for_an_incomplete_or_invalid_request(body: bytes) -> None:
    @with_port
    async def scenario(port: PortFixture) -> None:
        async with connect(port) as app:
            app.watch(body)
            assert await app.client.status(app.write()) == 0

    scenario()


@pytest.mark.parametrize("ending", ["reset", "failure", "time limit"])
def test_write_outlives_a_watch_that_never_starts(ending: str) -> None:
    @with_port
    async def scenario(port: PortFixture) -> None:
        async with connect(port) as app:
            stream = app.watch(2 * CREATE)
            timeout_s = 0.5 if ending == "time limit" else 3_600
            with patch.object(PortSettings, "request_timeout_s", timeout_s):
                headers = {"token": app.etcd.tokens["app"], "grpc-timeout": "60S"}
                body = raw.encode_request("KV.Put", {"key": b"k"})
                block = raw.header_block("KV.Put", **headers)
                write = app.client.begin(block, body, raw.END_STREAM)
                await app.etcd.settle()
            if ending == "reset":
                app.client.send(raw.reset(stream))
            elif ending == "failure":
                app.permits.put_nowait(Unavailable(Code.TIMEOUT, "timed out"))
            assert await app.client.status(write) == 0

    scenario()


@with_port
async def test_write_does_not_wait_for_a_stream_that_is_not_read(port: PortFixture) -> None:
    async with connect(port) as app:
        app.etcd.node.singleton(WatchFeed).limits = WatchLimits(stream_bytes=KIB)
        app.client.send(raw.ZERO_STREAM_WINDOW)
        for _ in range(50):
            app.permits.put_nowait(None)
        stream = app.watch(25 * CREATE)
        for revision in 3, 4:
            app.write()
            while (await port.kv.get("k/7")).mod_revision < revision:
                pass
            app.client.send(raw.frame(raw.DATA, 0, stream, CREATE))
        assert app.permits.qsize() > 25
