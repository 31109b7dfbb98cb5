"""The dashboard limits unauthenticated connections and tolerates malformed requests.

/enter is the login page, and "aw==" in a query is the key "k" in base64.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from dkv_services.dashboard.listener import (
    MAX_UNAUTHENTICATED_BYTES,
    MAX_UNAUTHENTICATED_CONNECTIONS,
)
from tests.unit.services.dashboard.harness import QUOTED_SECRET, Dashboard, run_with_dashboard

ONE_HOUR_S = 3_600.0
HOST_HEADER = b"Host: localhost\r\n"
AUTH_HEADERS = HOST_HEADER + b"X-Dkv-Secret: %b\r\n" % QUOTED_SECRET.encode()
LOGIN_REQUEST = b"POST /enter HTTP/1.1\r\n" + HOST_HEADER
INCOMPLETE_REQUESTS = (
    b"",
    b"GET / HT",
    LOGIN_REQUEST,
    LOGIN_REQUEST + b"Content-Length: 99\r\n\r\nsecret=",
)


async def read_until_closed(connection: asyncio.StreamReader) -> bytes:
    with suppress(ConnectionError):
        return await connection.read()
    return b""


async def open_stream(dashboard: Dashboard) -> asyncio.StreamReader:
    stream = await dashboard.send(b"GET /api/stream HTTP/1.1\r\n" + AUTH_HEADERS + b"\r\n")
    await stream.readuntil(b"data: ")
    return stream


async def assert_live(dashboard: Dashboard, stream: asyncio.StreamReader) -> None:
    # A new data point for the dashboard's plots must arrive on the event stream.
    dashboard.model.take_sample(0)
    await stream.readuntil(b'"samples"')


async def skip_until_closed(connection: asyncio.StreamReader) -> bytes:
    """Like `read_until_closed`, but let the event loop's clock run faster meanwhile."""
    loop = asyncio.get_running_loop()
    reading = asyncio.create_task(read_until_closed(connection))
    while not reading.done():
        loop.time = lambda time=loop.time: time() + 1
        await asyncio.sleep(0.001)
    return reading.result()


def test_only_unauthenticated_connections_time_out() -> None:
    async def test(dashboard: Dashboard) -> None:
        stream = await open_stream(dashboard)
        for connection in [await dashboard.send(data) for data in INCOMPLETE_REQUESTS]:
            assert await skip_until_closed(connection) == b""
        await assert_live(dashboard, stream)

    run_with_dashboard(test)


@pytest.mark.ci
def test_oldest_unauthenticated_connections_are_evicted() -> None:
    async def test(dashboard: Dashboard) -> None:
        stream = await open_stream(dashboard)
        connections = [
            await dashboard.send(INCOMPLETE_REQUESTS[i % 4])
            for i in range(MAX_UNAUTHENTICATED_CONNECTIONS + 8)
        ]
        for connection in connections[:8]:
            assert await read_until_closed(connection) == b""
        assert (await dashboard.get("/api/key?key=aw==")).status == 200
        assert not any(connection.at_eof() for connection in connections[9:])
        await assert_live(dashboard, stream)

    run_with_dashboard(test, auth_timeout_s=ONE_HOUR_S)


def test_handlers_are_cancelled_on_disconnect() -> None:
    """Otherwise handlers would hold memory that no longer counts towards the connection limit."""

    async def test(dashboard: Dashboard) -> None:
        async def count_handler_tasks() -> int:
            await (await dashboard.get("/api/key?key=aw==")).read()
            return sum("RequestHandler" in repr(task.get_coro()) for task in asyncio.all_tasks())

        for _ in range(20):
            connection = await dashboard.send(b"GET / HTTP/1.0\r\nContent-Length: 9\r\n\r\n")
            await connection.readline()
            dashboard.close_raw_connections()
        assert await count_handler_tasks() < 10

    run_with_dashboard(test, auth_timeout_s=ONE_HOUR_S)


def test_connection_flood_does_not_evict_valid_request() -> None:
    async def test(dashboard: Dashboard) -> None:
        # The server cannot run until the first await, so all connections queue up in the backlog.
        with ExitStack() as stack:
            user, *_flood = (
                stack.enter_context(socket.create_connection(("127.0.0.1", dashboard.port), 5))
                for _ in range(MAX_UNAUTHENTICATED_CONNECTIONS + 50)
            )
            user.sendall(b"GET /api/key?key=aw== HTTP/1.1\r\n" + AUTH_HEADERS + b"\r\n")
            assert b" 200 " in await asyncio.to_thread(user.recv, 99)

    run_with_dashboard(test, auth_timeout_s=ONE_HOUR_S)


def test_unauthenticated_request_size_is_limited() -> None:
    async def test(dashboard: Dashboard) -> None:
        header = b"Long: " + b"a" * 4_000 + b"\r\n"
        headers = header * (MAX_UNAUTHENTICATED_BYTES // len(header))
        start = b"GET /healthz HTTP/1.1\r\n" + HOST_HEADER
        allowed = await dashboard.send(start + headers + b"\r\n")
        assert b" 200 " in await allowed.readline()
        oversized = await dashboard.send(start + 2 * headers + b"\r\n")
        assert await skip_until_closed(oversized) == b""

    run_with_dashboard(test)


def test_oversized_login_form_is_rejected_early() -> None:
    async def test(dashboard: Dashboard) -> None:
        head = LOGIN_REQUEST + b"Content-Length: 8000001\r\n\r\n"
        connection = await dashboard.send(head + b"a" * 10_000)
        assert b" 413 " in await connection.readline()

    run_with_dashboard(test, auth_timeout_s=ONE_HOUR_S)


def test_authenticated_connection_serves_only_one_request() -> None:
    async def test(dashboard: Dashboard) -> None:
        request = b"GET /api/key?key=aw== HTTP/1.1\r\n" + AUTH_HEADERS + b"\r\n"
        assert (await read_until_closed(await dashboard.send(request * 2))).count(b" 200 ") == 1

    run_with_dashboard(test, auth_timeout_s=ONE_HOUR_S)


# Each of these values replaces the "@" in every template below.
FUZZ_VALUES = (
    b"",
    b"\xff",
    b"%ff%00",
    b"\xed\xa0\x80",
    b'"=;,[',
    b"0",
    b"9" * 18,
    b"AAAA" * 1_500,
    b"xn--",
)
TARGETS = (
    b"/?secret=@",
    b"/page/@.js",
    b"@",
    b"http://@/",
    b"http://a:@/",
    b"/api/key?key=@",
    b"/api/key?key=aw==&revision=@",
    b"/api/history?key=@",
    b"/api/history?key=aw==&token=@",
    b"/api/log?before=@&position=@&limit=@&author=@",
    b"/api/entry?index=@&term=@",
)
HEADERS = (
    b"Cookie: dkv-1=@",
    b"Cookie: @",
    b"X-Dkv-Secret: @",
    b"X-Dkv-Token: @",
    b"Expect: @",
    b"Content-Type: application/x-www-form-urlencoded; charset=@",
    b"Host: @",
    b"Content-Type: multipart/form-data; boundary=@",
    b"Content-Encoding: gzip",
)
BODIES = (b"secret=@", b"[" * 5_000, b'{"key": "@", "value": "@", "expected": 0}')


def generate_fuzzed_requests(auth_headers: bytes) -> Iterator[bytes]:
    def post(path: bytes, headers: bytes, body: bytes) -> bytes:
        return b"POST %b HTTP/1.0\r\n%bContent-Length: %d\r\n\r\n%b" % (
            path,
            headers,
            len(body),
            body,
        )

    for value in FUZZ_VALUES:
        for target in TARGETS:
            yield b"GET %b HTTP/1.1\r\n%b\r\n" % (target.replace(b"@", value), auth_headers)
        for path in (b"/enter", b"/api/put"):
            for body in BODIES:
                yield post(path, auth_headers, body.replace(b"@", value))
            for header in HEADERS:
                line = header.replace(b"@", value) + b"\r\n"
                yield post(path, line, b"{}")
                yield post(path, line + auth_headers, b"{}")


@pytest.mark.ci
def test_fuzzed_requests_cause_no_internal_error_or_log_output(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test(dashboard: Dashboard) -> None:
        auth_headers = AUTH_HEADERS + b"X-Dkv-Token: %b\r\n" % dashboard.auth.csrf_token.encode()
        for request in generate_fuzzed_requests(auth_headers):
            status = (await (await dashboard.send(request)).readline())[9:12]
            assert status not in (b"", b"500"), request[:200]
            assert caplog.text == "", request[:200]
            dashboard.close_raw_connections()

    run_with_dashboard(test)
