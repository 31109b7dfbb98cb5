"""The dashboard's web server: what it answers, and which requests it refuses."""

import json
from base64 import b64encode
from typing import Any

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from aiohttp import ClientResponse

from dkv.dashboard.recent_log import CommandView, EntryView
from dkv.dashboard.routes import PAGES_MAX
from tests.unit.dkv.dashboard.served import LINKED, SECRET, Dashboard, with_dashboard


def told(key: bytes) -> str:
    return b64encode(key).decode()


# -- who may ask: host names and the secret -------------------------------------------------------
@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:1", 200),
        ("LOCALHOST", 200),
        ("192.0.2.7:8080", 200),
        ("[::1]:8080", 200),
        ("[::1]", 200),
        ("dashboard.example:8080", 200),
        ("evil.example", 421),
        ("evil.example:8080", 421),
        ("dashboard.example.evil.example", 421),
        ("localhost:x", 421),
        ("", 421),
    ],
)
def test_an_unknown_host_name_is_refused(host: str, status: int) -> None:
    async def test(dashboard: Dashboard) -> None:
        answer = await dashboard.get("/", Host=host)
        assert answer.status == status
        if status == 421:
            assert "--host" in (await answer.json())["words"]

    with_dashboard(test)


@pytest.mark.parametrize(
    "path",
    [
        "/api/stream",
        "/api/log",
        "/api/entry",
        "/api/key?key=aw==",
        "/api/history",
        "/x",
    ],
)
def test_nothing_is_sent_without_the_secret(path: str) -> None:
    async def test(dashboard: Dashboard) -> None:
        for headers in ({}, {"X-Dkv-Secret": "wrong"}, {"Cookie": f"dkv-1={LINKED}"}):
            answer = await dashboard.stranger.get(dashboard.url + path, headers=headers)
            assert answer.status == 401
            assert "open the link" in (await answer.json())["words"]

    with_dashboard(test)


def test_the_link_and_the_form_lead_on_by_relative_urls_and_set_no_cookie() -> None:
    async def test(dashboard: Dashboard) -> None:
        ask = dashboard.stranger.request
        url = dashboard.url
        how = {"allow_redirects": False, "headers": {"Origin": "null"}}  # as a browser's form
        for answer, location in (
            (await ask("GET", url, params={"secret": SECRET}, **how), f"./#secret={LINKED}"),
            (await ask("GET", url, params={"secret": "wrong"}, **how), "enter#wrong"),
            (await ask("POST", f"{url}/enter", data={"secret": SECRET}, **how), "./"),
            (await ask("POST", f"{url}/enter", data={"secret": "wrong"}, **how), "enter#wrong"),
        ):
            assert (answer.status, answer.headers["Location"]) == (303, location)
            assert "Set-Cookie" not in answer.headers
        for path in ("/", "/enter"):
            assert '="/' not in await (await ask("GET", url + path)).text()

    with_dashboard(test)


@pytest.mark.parametrize(
    "path", ["/", "/page/main.js", "/api/key?key=aw==", "/none", "/api/stream"]
)
def test_every_answer_forbids_other_sites_to_embed_or_script_the_page(path: str) -> None:
    async def test(dashboard: Dashboard) -> None:
        answer = await dashboard.get(path)
        policy = answer.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert answer.headers["X-Content-Type-Options"] == "nosniff"
        assert answer.headers["Referrer-Policy"] == "no-referrer"
        answer.close()

    with_dashboard(test)


def test_health_needs_no_secret() -> None:
    async def test(dashboard: Dashboard) -> None:
        assert (await dashboard.stranger.get(dashboard.url + "/healthz")).status == 200

    with_dashboard(test)


@pytest.mark.parametrize(
    "path",
    [
        "/page/..%2Fdoor.py",
        "/page/%2e%2e/auth.py",
        "/page/auth.py",
        "/page/",
        "/page/" + "a" * 300 + ".js",
    ],
)
def test_only_the_pages_own_files_are_sent(path: str) -> None:
    async def test(dashboard: Dashboard) -> None:
        answer = await dashboard.browser.get(dashboard.url + path)
        assert answer.status == 404

    with_dashboard(test)


# -- writes --------------------------------------------------------------------------------------
def test_without_allow_writes_there_is_no_path_for_writes() -> None:
    async def test(dashboard: Dashboard) -> None:
        token = {"X-Dkv-Token": dashboard.auth.token}
        for path in ("/api/put", "/api/delete", "/api/revert"):
            answer = await dashboard.post(
                path, {"key": told(b"k"), "value": told(b"w"), "expected": 1}, **token
            )
            assert answer.status == 404
        assert await dashboard.value() == b"v"

    with_dashboard(test, writes=False)


def test_a_write_needs_the_token() -> None:
    async def test(dashboard: Dashboard) -> None:
        body = {"key": told(b"k"), "value": told(b"w"), "expected": 1}
        token = dashboard.auth.token
        for headers in ({}, {"X-Dkv-Token": "wrong"}):
            assert (await dashboard.post("/api/put", body, **headers)).status == 403
        assert await dashboard.value() == b"v"
        own = {"X-Dkv-Token": token}
        assert await (await dashboard.post("/api/put", body, **own)).json() == {"revision": 2}
        assert await dashboard.value() == b"w"

    with_dashboard(test)


def test_a_changed_key_keeps_its_lease_and_a_new_key_has_none() -> None:
    async def test(dashboard: Dashboard) -> None:
        kv = dashboard.kv
        token = {"X-Dkv-Token": dashboard.auth.token}
        revision = (await kv.put("leased", "v", ttl=60)).key_revision
        lease = (await kv.get("leased")).lease
        for key, expected, kept in ((b"leased", revision, lease), (b"new", 0, 0)):
            body = {"key": told(key), "value": told(b"w"), "expected": expected}
            assert (await dashboard.post("/api/put", body, **token)).status == 200
            item = await kv.get(key)
            assert (item.value, item.lease or 0) == (b"w", kept)

    with_dashboard(test)


def test_a_revert_keeps_the_lease_and_a_deleted_key_comes_back_only_with_its_own() -> None:
    async def test(dashboard: Dashboard) -> None:
        kv = dashboard.kv
        token = {"X-Dkv-Token": dashboard.auth.token}

        async def revert(revision: object, expected: int) -> Any:
            body = {"key": told(b"k"), "revision": revision, "expected": expected}
            return await (await dashboard.post("/api/revert", body, **token)).json()

        lease = await kv.grant(600)
        await kv.put("k", "leased", lease=lease)
        assert await revert(1, expected=2) == {"revision": 3}
        assert (await dashboard.value(), (await kv.get("k")).lease) == (b"v", lease)
        await kv.delete("k")
        assert "did not exist" in (await revert(4, expected=0))["words"]
        assert "must be" in (await revert("2", expected=0))["words"]
        await revert(2, expected=0)
        assert (await dashboard.value(), (await kv.get("k")).lease) == (b"leased", lease)
        await kv.revoke(lease)
        assert f"had the lease {lease:x}" in (await revert(2, expected=0))["words"]
        assert await dashboard.value() is None

    with_dashboard(test)


def test_the_oldest_version_in_a_compacted_history_is_shown_and_reverted() -> None:
    async def test(dashboard: Dashboard) -> None:
        kv = dashboard.kv
        token = {"X-Dkv-Token": dashboard.auth.token}
        await kv.put("k", "kept")
        await kv.put("another", "v")
        await kv.compact()
        await kv.put("k", "a mistake")
        history = await (await dashboard.get("/api/history?key=aw==")).json()
        assert [each["revision"] for each in history["versions"]] == [4, 2]
        gone, kept = [
            await (await dashboard.get(f"/api/key?key=aw==&revision={n}")).json() for n in (1, 2)
        ]
        assert "history begins at revision 3" in gone["words"]
        assert kept["value"] == told(b"kept")
        body = {"key": told(b"k"), "revision": 2, "expected": 4}
        assert (await dashboard.post("/api/revert", body, **token)).status == 200
        assert await dashboard.value() == b"kept"

    with_dashboard(test)


def test_a_value_may_have_the_default_limit() -> None:
    async def test(dashboard: Dashboard) -> None:
        token = {"X-Dkv-Token": dashboard.auth.token}
        for mib, status in ((1.5, 200), (8, 413)):
            body = {"key": told(b"k"), "value": told(bytes(int(mib * 2**20))), "expected": 1}
            assert (await dashboard.post("/api/put", body, **token)).status == status
        assert await dashboard.value() == bytes(3 * 2**19)

    with_dashboard(test)


def test_a_write_based_on_an_old_revision_changes_nothing() -> None:
    async def test(dashboard: Dashboard) -> None:
        token = {"X-Dkv-Token": dashboard.auth.token}
        for path in ("/api/put", "/api/delete", "/api/revert"):
            body = {"key": told(b"k"), "value": told(b"w"), "expected": 6, "revision": 1}
            answer = await dashboard.post(path, body, **token)
            assert answer.status == 409
            assert "nothing was done" in (await answer.json())["words"]
        body = {"key": told(b"k"), "expected": 1}
        assert await (await dashboard.post("/api/delete", body, **token)).json() == {"deleted": 1}

    with_dashboard(test)


@pytest.mark.parametrize(
    "body",
    [
        None,
        [],
        "x",
        {},
        {"key": 5},
        {"key": "?"},
        {"key": told(b"k")},
        {"key": told(b"k"), "value": 5, "expected": 7},
        {"key": told(b"k"), "value": "\ud800", "expected": 1},
        {"key": told(b"k"), "value": told(b"w")},
        {"key": told(b"k"), "value": told(b"w"), "expected": -1},
        {"key": told(b"k"), "value": told(b"w"), "expected": True},
        {"key": told(b"k"), "value": told(b"w"), "expected": 1 << 70},
    ],
)
def test_a_malformed_write_is_refused_with_a_sentence(body: object) -> None:
    async def test(dashboard: Dashboard) -> None:
        answer = await dashboard.post("/api/put", body, **{"X-Dkv-Token": dashboard.auth.token})
        assert answer.status == 400
        assert (await answer.json())["words"]

    with_dashboard(test)


# -- on demand -----------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "path",
    [
        "/api/key",
        "/api/key?key=%ff",
        "/api/key?key=a",
        "/api/key?key=a%3Fw==",
        "/api/entry?index=1",
        "/api/log",
        "/api/log?before=x&position=0&limit=9",
        "/api/log?before=9&position=0&limit=" + "9" * 5_000,
        "/api/log?before=9&position=0&limit=-1",
        "/api/log?before=9&position=0&limit=9&prefix=a",
        "/api/stream?prefix=a",
        "/api/stream?tree=a",
    ],
)
def test_a_malformed_query_is_refused_with_a_sentence(path: str) -> None:
    async def test(dashboard: Dashboard) -> None:
        answer = await dashboard.get(path)
        assert answer.status == 400
        assert (await answer.json())["words"]

    with_dashboard(test)


def test_a_value_is_sent_on_request() -> None:
    async def test(dashboard: Dashboard) -> None:
        await dashboard.kv.put("k", bytes(100_000))
        found = await (await dashboard.get("/api/key?key=aw==")).json()
        assert found["value"] == told(bytes(100_000))
        assert (found["revision"], found["version"]) == (2, 2)
        assert await (await dashboard.get("/api/key?key=eA==")).json() == {"found": False}
        answer = await dashboard.get("/api/key?key=aw==&revision=99")
        assert answer.status >= 400
        assert "revision" in (await answer.json())["words"]

    with_dashboard(test)


async def next_news(stream: ClientResponse) -> dict[str, Any]:
    line = b""
    while not line.startswith(b"data: "):
        line = await stream.content.readline()
    news: dict[str, Any] = json.loads(line[6:])
    return news


def add(dashboard: Dashboard, index: int) -> None:
    command = CommandView("put", b"a" if index % 2 else b"\xff", "web", 0, 5, "")
    dashboard.model.recent_log.add(EntryView(index, 1, 1_000, [command]))


def test_a_stream_sends_new_rows_that_pass_its_filter() -> None:
    async def test(dashboard: Dashboard) -> None:
        add(dashboard, 1)
        add(dashboard, 2)
        stream = await dashboard.get(f"/api/stream?prefix={told(b'a')}")
        assert [row[0] for row in (await next_news(stream))["rows"]] == [1]
        add(dashboard, 3)
        assert [row[0] for row in (await next_news(stream))["rows"]] == [3]
        stream.close()
        whole = await (await dashboard.get("/api/log?before=3&position=0&limit=9")).json()
        assert [row[4] for row in whole["rows"]] == ["a", {"base64": "/w=="}]

    with_dashboard(test)


def test_the_token_is_sent_only_if_writes_are_allowed() -> None:
    async def readable(dashboard: Dashboard) -> None:
        stream = await dashboard.get("/api/stream")
        assert (await next_news(stream))["token"] == ""
        stream.close()

    with_dashboard(readable, writes=False)


def test_open_pages_are_limited_and_a_closed_page_makes_room() -> None:
    async def test(dashboard: Dashboard) -> None:
        streams = [await dashboard.get("/api/stream") for _ in range(PAGES_MAX)]
        for stream in streams:
            await next_news(stream)
        refused = await dashboard.get("/api/stream")
        assert refused.status == 503
        assert "close one" in (await refused.json())["words"]
        streams.pop().close()
        index = 0
        while (again := await dashboard.get("/api/stream")).status == 503:
            index += 1
            add(dashboard, index)  # the server notices a closed page when it writes to it
        streams.append(again)
        for stream in streams:
            stream.close()

    with_dashboard(test)
