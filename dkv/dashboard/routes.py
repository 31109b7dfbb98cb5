"""The dashboard's URLs: the page's files, its stream, and requests for single keys and entries.

Owns: what each URL answers, which URLs need the secret, the security headers, how many pages may be
open, and how long a page may be stuck. Every URL that a browser is told is relative, so that the
dashboard works below a path of a proxy.
"""

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote

from aiohttp import web
from aiohttp.http import HttpProcessingError

from dkv.client import AsyncClient, Item
from dkv.client.results import Event, parse_event
from dkv.dashboard.auth import Auth, NotServed
from dkv.dashboard.feed import Feed
from dkv.dashboard.listener import Handler, admit
from dkv.dashboard.model import ClusterModel
from dkv.dashboard.recent_log import EntryFilter
from dkv.dashboard.tree import Tree
from dkv.errors import (
    Code,
    Compacted,
    ConditionFailed,
    Denied,
    DkvError,
    Invalid,
    Rejected,
    Unavailable,
    Uncertain,
)
from dkv.formatting.text import format_lease_id
from dkv.host.clock import now_ms
from dkv.kv.revision_gaps import gaps_from_pairs
from dkv.limits import INT_MAX

PAGES_MAX = 32
_BODY_BYTES_MAX = 10 * 1024 * 1024  # values are in base64; the nodes' default limit is 1.5 MiB
_FORM_BYTES_MAX = 4 * 1024
_OLDER_MAX = 1_000
_VERSIONS = 20  # of a key, per request
_DIGITS_MAX = 19
_UPDATE_S = 0.1  # how often a page is sent what has changed
_STUCK_S = 30.0  # a page that reads nothing for so long is disconnected; it reconnects by itself
_FILES = Path(__file__).with_name("page")
_KINDS = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
# The second header keeps nginx from collecting the stream's messages.
_STREAM_HEADERS = _HEADERS | {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
_STATUS_OF: tuple[tuple[type[DkvError], HTTPStatus], ...] = (
    (ConditionFailed, HTTPStatus.CONFLICT),
    (Denied, HTTPStatus.FORBIDDEN),
    (Unavailable, HTTPStatus.SERVICE_UNAVAILABLE),
    (Invalid, HTTPStatus.BAD_REQUEST),
    (Rejected, HTTPStatus.CONFLICT),
    (Uncertain, HTTPStatus.GATEWAY_TIMEOUT),
)

_Facts = Callable[[web.BaseRequest], Awaitable[dict[str, Any]]]


class Routes:
    """The handlers of all URLs. `writes`: whether pages may change keys."""

    def __init__(self, model: ClusterModel, cluster: AsyncClient, auth: Auth, writes: bool) -> None:
        self._model = model
        self._cluster = cluster
        self._auth = auth
        self._writes = writes
        self._closing = False
        # These tell nothing about the cluster, and need no secret.
        self._open: dict[tuple[str, str], Handler] = {
            ("GET", "/healthz"): self._health,
            ("GET", "/"): self._index,
            ("GET", "/enter"): self._form,
            ("POST", "/enter"): self._enter,
        }
        for path in _FILES.iterdir():
            if path.suffix in _KINDS.keys() - {".html"}:
                self._open["GET", f"/page/{path.name}"] = self._file
        self._guarded: dict[tuple[str, str], Handler] = {
            ("GET", "/api/stream"): self._stream,
            ("GET", "/api/log"): _asked(self._log),
            ("GET", "/api/entry"): _asked(self._entry),
            ("GET", "/api/key"): _asked(self._key),
            ("GET", "/api/history"): _asked(self._history),
        }
        if writes:
            self._guarded["POST", "/api/put"] = _asked(self._put)
            self._guarded["POST", "/api/delete"] = _asked(self._delete)
            self._guarded["POST", "/api/revert"] = _asked(self._revert)

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer any request, and end its connection: a proxy might use that for a stranger."""
        try:
            response = await self._handler_of(request)(request)
        except NotServed as error:
            response = web.json_response({"words": str(error)}, status=error.status)
        if not response.prepared:  # a stream has sent its headers
            response.headers.update(_HEADERS)
        response.force_close()
        return response

    def _handler_of(self, request: web.BaseRequest) -> Handler:
        self._auth.check_host(request)
        method = "GET" if request.method == "HEAD" else request.method
        if handler := self._open.get((method, request.path)):
            return handler
        self._auth.check_secret(request)
        admit(request)
        if handler := self._guarded.get((request.method, request.path)):
            return handler
        raise NotServed("there is no such page", HTTPStatus.NOT_FOUND)

    def close(self) -> None:
        """Make open streams end, within `_UPDATE_S`."""
        self._closing = True

    # -- files -----------------------------------------------------------------------------------
    async def _health(self, _request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text="ok\n")

    async def _index(self, request: web.BaseRequest) -> web.StreamResponse:
        """The page. The link hands it the secret in the fragment, which a browser never sends."""
        if "secret" not in request.query:
            return _sent("index.html")
        shown = request.query["secret"]
        return _go_to(f"./#secret={quote(shown)}" if self._auth.is_secret(shown) else "enter#wrong")

    async def _form(self, _request: web.BaseRequest) -> web.StreamResponse:
        return _sent("enter.html")

    async def _enter(self, request: web.BaseRequest) -> web.StreamResponse:
        """Judge what the form has stored. This grants nothing, so any origin may ask."""
        form = dict(parse_qsl((await _read(request, _FORM_BYTES_MAX)).decode(errors="replace")))
        return _go_to("./" if self._auth.is_secret(form.get("secret", "")) else "enter#wrong")

    async def _file(self, request: web.BaseRequest) -> web.StreamResponse:
        return _sent(request.path.removeprefix("/page/"))

    # -- the stream ------------------------------------------------------------------------------
    async def _stream(self, request: web.BaseRequest) -> web.StreamResponse:
        """Send what changes as server-sent events. While a page has not read the last message, no
        new one is made for it."""
        wanted = self._tree(request) if "tree" in request.query else _filter(request)
        feed = Feed(self._model, wanted, self._auth.token if self._writes else "")
        if self._model.pages >= PAGES_MAX:
            message = f"{PAGES_MAX} pages are open, which is the limit: close one"
            raise NotServed(message, HTTPStatus.SERVICE_UNAVAILABLE)
        response = web.StreamResponse(headers=_STREAM_HEADERS)
        self._model.pages += 1
        try:
            async with asyncio.TaskGroup() as tasks:
                following = tasks.create_task(wanted.follow()) if isinstance(wanted, Tree) else None
                await self._send(feed, request, response)
                if following:
                    following.cancel()
        finally:
            self._model.pages -= 1
        return response

    async def _send(
        self, feed: Feed, request: web.BaseRequest, response: web.StreamResponse
    ) -> None:
        with suppress(ConnectionError, TimeoutError):  # the page is gone, or stuck
            await response.prepare(request)
            while not self._closing:
                news = feed.next(now_ms())
                if news:
                    text = json.dumps(news, ensure_ascii=False, separators=(",", ":"))
                    async with asyncio.timeout(_STUCK_S):
                        await response.write(f"data: {text}\n\n".encode())
                await asyncio.sleep(_UPDATE_S)

    def _tree(self, request: web.BaseRequest) -> Tree:
        prefix, start = (_bytes(request.query.get(name, "")) for name in ("tree", "start"))
        return Tree(self._cluster, prefix, start)

    # -- on demand -------------------------------------------------------------------------------
    async def _log(self, request: web.BaseRequest) -> dict[str, Any]:
        """The rows before a given one, the oldest first."""
        index = _number(request, "before")
        position = _number(request, "position")
        limit = min(_number(request, "limit"), _OLDER_MAX)
        rows = self._model.recent_log.before(index, position, _filter(request), limit)
        end = "The dashboard has kept no older entries."
        return {"rows": rows, "end": "" if rows else end}

    async def _entry(self, request: web.BaseRequest) -> dict[str, Any]:
        """When each node received, saved, committed and applied an entry."""
        entry = self._model.recent_log.find(_number(request, "index"), _number(request, "term"))
        sights = entry.sights if entry is not None else {}
        return {"nodes": [(name, *sight) for name, sight in sorted(sights.items())]}

    async def _key(self, request: web.BaseRequest) -> dict[str, Any]:
        revision = _number(request, "revision") if "revision" in request.query else None
        item = await self._item(_bytes(request.query.get("key")), revision)
        if item is None:
            return {"found": False}
        return {
            "found": True,
            "value": b64encode(item.value or b"").decode(),
            "revision": item.key_revision,
            "lease": await self._lease(item.lease) if item.lease else None,
            **{f: getattr(item, f) for f in ("created", "version", "author", "wall")},
        }

    async def _item(self, key: bytes, revision: int | None) -> Item | None:
        """A key as of a revision. The oldest version in its history may be from before the
        compacted revision, or in a revision gap; the nodes give it only as of a later one."""
        try:
            return await self._cluster.get(key, revision=revision)
        except Compacted:
            machine = (await self._cluster.status())["machine"]
            gaps = gaps_from_pairs(machine.get("revision_gaps", ()))
            first = gaps.next_valid(max(revision or 0, machine["compacted"]))
            oldest = await self._cluster.get(key, revision=first)
            if oldest is None or oldest.key_revision != revision:
                raise
            return oldest

    async def _lease(self, lease: int) -> dict[str, Any]:
        """A lease's id; and its owner and TTL, unless it has ended or may not be seen."""
        facts = {"id": format_lease_id(lease)}
        with suppress(Denied):
            rows, *_more = await self._cluster.execute("leases", lease)
            for _id, ttl_ms, _left_ms, owner, *_keys in rows:
                return facts | {"ttl_ms": ttl_ms, "owner": owner}
        return facts

    async def _history(self, request: web.BaseRequest) -> dict[str, Any]:
        """Some versions of a key, the newest first, without their values."""
        key = _bytes(request.query.get("key"))
        token = _bytes(request.query.get("token", ""))
        rows, token, *_more = await self._cluster.execute("history", key, _VERSIONS, token)
        return {
            "versions": [_version(parse_event(row)) for row in rows],
            "token": b64encode(token).decode(),
        }

    # -- writes ----------------------------------------------------------------------------------
    async def _put(self, request: web.BaseRequest) -> dict[str, Any]:
        """Change a value. The key keeps its lease: it may be that of a lock or a service."""
        body = await _body(request)
        key = _bytes(body.get("key"))
        value = _bytes(body.get("value"))
        expected = _expected(body)
        done = await self._cluster.put(key, value, expected=expected, keep_lease=expected != 0)
        return {"revision": done.key_revision}

    async def _delete(self, request: web.BaseRequest) -> dict[str, Any]:
        body = await _body(request)
        done = await self._cluster.delete(_bytes(body.get("key")), expected=_expected(body))
        return {"deleted": done.count}

    async def _revert(self, request: web.BaseRequest) -> dict[str, Any]:
        """Put an earlier value again. The key keeps its lease. A deleted key gets the lease that
        it had then, so that it cannot outlive the program that it stands for."""
        body = await _body(request)
        key = _bytes(body.get("key"))
        expected = _expected(body)
        revision = body.get("revision")
        if type(revision) is not int or not 0 < revision <= INT_MAX:
            raise NotServed("`revision` must be that of the version to put again")
        old = await self._item(key, revision)
        if old is None or old.value is None:
            raise NotServed(f"the key did not exist at revision {revision}: choose another version")
        lease = None if expected else old.lease
        try:
            done = await self._cluster.put(
                key, old.value, expected=expected, lease=lease, keep_lease=expected != 0
            )
        except Rejected as error:
            if not lease or error.code not in (Code.DENIED, Code.NO_SUCH_LEASE):
                raise
            message = f"that version had the lease {format_lease_id(lease)}, and nothing was done"
            raise NotServed(f"{message}: {error}", _status_of(error)) from None
        return {"revision": done.key_revision}


def _version(event: Event) -> dict[str, Any]:
    size = None if event.value is None else len(event.value)
    facts = {name: getattr(event, name) for name in ("revision", "author", "wall")}
    return facts | {"size": size, "lease": format_lease_id(event.lease)}


def _asked(answer: _Facts) -> Handler:
    """An answer in JSON; what goes wrong is a sentence with a status."""

    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        try:
            return web.json_response(await answer(request))
        except ConditionFailed:
            message = (
                "somebody has changed this key meanwhile, so nothing was done: look at it again"
            )
            raise NotServed(message, HTTPStatus.CONFLICT) from None
        except DkvError as error:
            raise NotServed(str(error), _status_of(error)) from None

    return handler


def _status_of(error: DkvError) -> HTTPStatus:
    found: Iterable[HTTPStatus] = (status for kind, status in _STATUS_OF if isinstance(error, kind))
    return next(iter(found), HTTPStatus.BAD_GATEWAY)


def _sent(name: str) -> web.Response:
    path = _FILES / name
    return web.Response(body=path.read_bytes(), content_type=_KINDS[path.suffix], charset="utf-8")


def _go_to(url: str) -> web.Response:
    return web.Response(status=HTTPStatus.SEE_OTHER, headers={"Location": url})


# -- what was asked ------------------------------------------------------------------------------
def _filter(request: web.BaseRequest) -> EntryFilter:
    query = request.query
    return EntryFilter(_bytes(query.get("prefix", "")), query.get("author", ""), "all" not in query)


def _number(request: web.BaseRequest, name: str) -> int:
    text = request.query.get(name, "")
    if text.isascii() and text.isdecimal() and len(text) <= _DIGITS_MAX and int(text) <= INT_MAX:
        return int(text)
    raise NotServed(f"`{name}` must be a number")


def _bytes(text: Any) -> bytes:
    """Read base64. In URLs it has `-` and `_`, so that the longest key fits into a request line."""
    with suppress(ValueError):
        if isinstance(text, str):
            return b64decode(text, b"-_", validate=True)
    raise NotServed("keys and values must be in base64")


def _expected(body: dict[str, Any]) -> int:
    expected = body.get("expected")
    if type(expected) is not int or not 0 <= expected <= INT_MAX:
        raise NotServed("`expected` must be the revision that the page showed (0: no such key)")
    return expected


async def _body(request: web.BaseRequest) -> dict[str, Any]:
    with suppress(ValueError, RecursionError):
        body = json.loads(await _read(request, _BODY_BYTES_MAX))
        if isinstance(body, dict):
            return body
    raise NotServed("the body must be a JSON object")


async def _read(request: web.BaseRequest, bytes_max: int) -> bytes:
    try:
        return await request.clone(client_max_size=bytes_max).read()
    except web.HTTPRequestEntityTooLarge:
        message = f"the body may have {bytes_max:,} bytes"
        raise NotServed(message, HTTPStatus.REQUEST_ENTITY_TOO_LARGE) from None
    except (ConnectionError, HttpProcessingError, web.RequestPayloadError):
        raise NotServed("the body is incomplete or malformed: send it again") from None
