"""What strangers can hold at the dashboard's port, and what any bytes can cause there."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from dkv.dashboard.listener import STRANGER_BYTES_MAX, STRANGERS_MAX
from tests.unit.dkv.dashboard.served import LINKED, Dashboard, with_dashboard

FOR_EVER_S = 3_600.0
HOST = b"Host: localhost\r\n"
SHOWN = HOST + b"X-Dkv-Secret: %b\r\n" % LINKED.encode()
FORM = b"POST /enter HTTP/1.1\r\n" + HOST
UNFINISHED = (b"", b"GET / HT", FORM, FORM + b"Content-Length: 99\r\n\r\nsecret=")


async def until_ended(connection: asyncio.StreamReader) -> bytes:
    with suppress(ConnectionError):
        return await connection.read()
    return b""


async def open_page(dashboard: Dashboard) -> asyncio.StreamReader:
    page = await dashboard.send(b"GET /api/stream HTTP/1.1\r\n" + SHOWN + b"\r\n")
    await page.readuntil(b"data: ")
    return page


async def assert_live(dashboard: Dashboard, page: asyncio.StreamReader) -> None:
    dashboard.model.sample(0)
    await page.readuntil(b'"samples"')


def test_a_stranger_is_ended_after_its_time_and_a_page_is_not() -> None:
    async def test(dashboard: Dashboard) -> None:
        page = await open_page(dashboard)
        for stranger in [await dashboard.send(data) for data in UNFINISHED]:
            assert await until_ended(stranger) == b""
        await assert_live(dashboard, page)

    with_dashboard(test, stranger_s=1.0)


def test_the_oldest_strangers_leave_for_new_connections() -> None:
    async def test(dashboard: Dashboard) -> None:
        page = await open_page(dashboard)
        strangers = [await dashboard.send(UNFINISHED[i % 4]) for i in range(STRANGERS_MAX + 8)]
        for stranger in strangers[:8]:
            assert await until_ended(stranger) == b""
        assert (await dashboard.get("/api/key?key=aw==")).status == 200
        assert not any(stranger.at_eof() for stranger in strangers[9:])
        await assert_live(dashboard, page)

    with_dashboard(test, stranger_s=FOR_EVER_S)


def test_nothing_waits_for_a_stranger_who_has_left() -> None:
    """Else strangers could hold any memory, in connections that count no more."""

    async def test(dashboard: Dashboard) -> None:
        async def waiting() -> int:
            await (await dashboard.get("/api/key?key=aw==")).read()
            return sum("RequestHandler" in repr(task.get_coro()) for task in asyncio.all_tasks())

        for _ in range(20):
            stranger = await dashboard.send(b"GET / HTTP/1.0\r\nContent-Length: 9\r\n\r\n")
            await stranger.readline()
            dashboard.hang_up()
        assert await waiting() < 10

    with_dashboard(test, stranger_s=FOR_EVER_S)


def test_a_flood_does_not_push_out_a_request_before_it_is_answered() -> None:
    async def test(dashboard: Dashboard) -> None:
        with ExitStack() as stack:  # nothing here awaits, so all wait in the kernel's queue
            user, *_flood = (
                stack.enter_context(socket.create_connection(("127.0.0.1", dashboard.port), 5))
                for _ in range(STRANGERS_MAX + 50)
            )
            user.sendall(b"GET /api/key?key=aw== HTTP/1.1\r\n" + SHOWN + b"\r\n")
            assert b" 200 " in await asyncio.to_thread(user.recv, 99)

    with_dashboard(test, stranger_s=FOR_EVER_S)


def test_a_stranger_is_not_read_beyond_its_bytes() -> None:
    async def test(dashboard: Dashboard) -> None:
        header = b"Long: " + b"a" * 4_000 + b"\r\n"
        for size, status in ((STRANGER_BYTES_MAX, b"200"), (2 * STRANGER_BYTES_MAX, b"")):
            head = b"GET /healthz HTTP/1.1\r\n" + HOST + header * (size // len(header))
            assert (await until_ended(await dashboard.send(head + b"\r\n")))[9:12] == status

    with_dashboard(test, stranger_s=1.0)


def test_a_large_form_is_refused_before_its_end() -> None:
    async def test(dashboard: Dashboard) -> None:
        head = FORM + b"Content-Length: 8000001\r\n\r\n"
        stranger = await dashboard.send(head + b"a" * 10_000)
        assert b" 413 " in await stranger.readline()

    with_dashboard(test, stranger_s=FOR_EVER_S)


def test_the_secret_admits_only_its_own_request() -> None:
    async def test(dashboard: Dashboard) -> None:
        request = b"GET /api/key?key=aw== HTTP/1.1\r\n" + SHOWN + b"\r\n"
        assert (await until_ended(await dashboard.send(request * 2))).count(b" 200 ") == 1

    with_dashboard(test, stranger_s=FOR_EVER_S)


ODD = (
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


def odd_requests(shown: bytes) -> Iterator[bytes]:
    def post(path: bytes, headers: bytes, body: bytes) -> bytes:
        return b"POST %b HTTP/1.0\r\n%bContent-Length: %d\r\n\r\n%b" % (
            path,
            headers,
            len(body),
            body,
        )

    for odd in ODD:
        for target in TARGETS:
            yield b"GET %b HTTP/1.1\r\n%b\r\n" % (target.replace(b"@", odd), shown)
        for path in (b"/enter", b"/api/put"):
            for body in BODIES:
                yield post(path, shown, body.replace(b"@", odd))
            for header in HEADERS:
                line = header.replace(b"@", odd) + b"\r\n"
                yield post(path, line, b"{}")
                yield post(path, line + shown, b"{}")


def test_no_request_is_an_internal_error_or_fills_the_log(caplog: pytest.LogCaptureFixture) -> None:
    async def test(dashboard: Dashboard) -> None:
        shown = SHOWN + b"X-Dkv-Token: %b\r\n" % dashboard.auth.token.encode()
        for request in odd_requests(shown):
            status = (await (await dashboard.send(request)).readline())[9:12]
            assert status not in (b"", b"500"), request[:200]
            assert caplog.text == "", request[:200]
            dashboard.hang_up()

    with_dashboard(test)
