"""The dashboard's HTTP handlers: static files, login, the event stream and the JSON API.

All URLs sent to the browser are relative, so a reverse proxy may serve the dashboard under any
path. An error response is a JSON object with the message in its field "message".
"""

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from urllib.parse import parse_qsl, quote

from aiohttp import web
from aiohttp.http import HttpProcessingError

from dkv._errors import (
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
from dkv._host.clock import now_ms
from dkv._limits import INT_MAX, MAX_VALUE_BYTES
from dkv._protocol import ops
from dkv._protocol.results import LeasesResult
from dkv.client import AsyncClient, Item
from dkv_actors.core.kv.revision_gaps import gaps_from_pairs
from dkv_services.change_filter import ChangeFilter
from dkv_services.dashboard.auth import Auth, HttpError
from dkv_services.dashboard.feed import Feed
from dkv_services.dashboard.history import ChangePosition, read_folder_history, read_key_history
from dkv_services.dashboard.listener import Handler, mark_authenticated
from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.recent_log import EntryFilter
from dkv_services.dashboard.tree import Tree
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_lease_id

MAX_STREAMS = 32
_MAX_BODY_BYTES = MAX_VALUE_BYTES * 3 // 2  # Base64 adds a third to the key and the value.
_MAX_FORM_BYTES = 4 * 1024
_MAX_LOG_ROWS_PER_REQUEST = 1_000
_MAX_INT_DIGITS = 19
_UPDATE_INTERVAL_S = 0.1
_SEND_TIMEOUT_S = 30.0  # A browser that stops reading is disconnected, and reconnects later.
_STATIC_DIRECTORY = Path(__file__).with_name("page")
_CONTENT_TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_SECURITY_HEADERS = {
    "Content-Security-Policy": _CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
# X-Accel-Buffering stops nginx from buffering the events.
_STREAM_HEADERS = _SECURITY_HEADERS | {
    "Content-Type": "text/event-stream",
    "X-Accel-Buffering": "no",
}
_ERROR_STATUSES: tuple[tuple[type[DkvError], HTTPStatus], ...] = (
    (ConditionFailed, HTTPStatus.CONFLICT),
    (Denied, HTTPStatus.FORBIDDEN),
    (Unavailable, HTTPStatus.SERVICE_UNAVAILABLE),
    (Invalid, HTTPStatus.BAD_REQUEST),
    (Rejected, HTTPStatus.CONFLICT),
    (Uncertain, HTTPStatus.GATEWAY_TIMEOUT),
)

_JsonHandler = Callable[[web.BaseRequest], Awaitable[JsonObject]]


class Routes:
    """Authenticates requests and dispatches them to their handlers."""

    def __init__(
        self, model: ClusterModel, kv: AsyncClient, auth: Auth, allow_writes: bool
    ) -> None:
        self._model = model
        self._kv = kv
        self._auth = auth
        self._allow_writes = allow_writes
        self._is_closing = False
        # The public routes reveal nothing about the cluster.
        self._public_routes: dict[tuple[str, str], Handler] = {
            ("GET", "/healthz"): self._get_health,
            ("GET", "/"): self._get_index,
            ("GET", "/enter"): self._get_login_form,
            ("POST", "/enter"): self._check_login,
        }
        for path in _STATIC_DIRECTORY.iterdir():
            if path.suffix in _CONTENT_TYPES.keys() - {".html"}:
                self._public_routes["GET", f"/page/{path.name}"] = self._get_static_file
        self._protected_routes: dict[tuple[str, str], Handler] = {
            ("GET", "/api/stream"): self._stream_updates,
            ("GET", "/api/log"): _json_route(self._get_log),
            ("GET", "/api/entry"): _json_route(self._get_entry),
            ("GET", "/api/key"): _json_route(self._get_key),
            ("GET", "/api/history"): _json_route(self._get_history),
            ("GET", "/api/changes"): _json_route(self._get_changes),
        }
        if allow_writes:
            self._protected_routes["POST", "/api/put"] = _json_route(self._put_key)
            self._protected_routes["POST", "/api/delete"] = _json_route(self._delete_key)
            self._protected_routes["POST", "/api/revert"] = _json_route(self._revert_key)

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle any HTTP request."""
        try:
            response = await self._authorize_and_route(request)(request)
        except HttpError as error:
            response = web.json_response({"message": str(error)}, status=error.status)
        if not response.prepared:  # An event stream has already sent its headers.
            response.headers.update(_SECURITY_HEADERS)
        # An authenticated connection is exempt from the limits on unauthenticated connections.
        # Close it, or a proxy could reuse it for another client that has not authenticated.
        response.force_close()
        return response

    def _authorize_and_route(self, request: web.BaseRequest) -> Handler:
        self._auth.check_host(request)
        method = "GET" if request.method == "HEAD" else request.method
        if handler := self._public_routes.get((method, request.path)):
            return handler
        self._auth.check_credentials(request)
        mark_authenticated(request)
        if handler := self._protected_routes.get((request.method, request.path)):
            return handler
        raise HttpError("page not found", HTTPStatus.NOT_FOUND)

    def close(self) -> None:
        """Make the open event streams finish after their current update."""
        self._is_closing = True

    # Static files and login

    async def _get_health(self, _request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text="ok\n")

    async def _get_index(self, request: web.BaseRequest) -> web.StreamResponse:
        """Serve the frontend, or redirect a login link.

        The redirect moves the secret to the URL fragment, which browsers never send to a server.
        """
        if "secret" not in request.query:
            return _file_response("index.html")
        secret = request.query["secret"]
        return _redirect(
            f"./#secret={quote(secret)}" if self._auth.matches_secret(secret) else "enter#wrong"
        )

    async def _get_login_form(self, _request: web.BaseRequest) -> web.StreamResponse:
        return _file_response("login.html")

    async def _check_login(self, request: web.BaseRequest) -> web.StreamResponse:
        """Check the secret from the login form.

        This creates no session and changes nothing, so it needs no CSRF protection.
        """
        body = await _read_body(request, _MAX_FORM_BYTES)
        form = dict(parse_qsl(body.decode(errors="replace")))
        return _redirect(
            "./" if self._auth.matches_secret(form.get("secret", "")) else "enter#wrong"
        )

    async def _get_static_file(self, request: web.BaseRequest) -> web.StreamResponse:
        return _file_response(request.path.removeprefix("/page/"))

    # Event stream

    async def _stream_updates(self, request: web.BaseRequest) -> web.StreamResponse:
        """Stream updates as server-sent events, no faster than the browser reads them."""
        # A page shows either a folder of the key tree or the filtered log. `Feed` builds its
        # updates.
        subscription = (
            self._create_tree(request) if "tree" in request.query else _parse_filter(request)
        )
        csrf_token = self._auth.csrf_token if self._allow_writes else ""
        shows_jobs = "jobs" in request.query
        feed = Feed(self._model, subscription, csrf_token, shows_jobs=shows_jobs)
        if self._model.open_streams >= MAX_STREAMS:
            message = f"too many dashboard tabs are open (limit {MAX_STREAMS}); close one"
            raise HttpError(message, HTTPStatus.SERVICE_UNAVAILABLE)
        response = web.StreamResponse(headers=_STREAM_HEADERS)
        self._model.open_streams += 1
        self._model.jobs_streams += shows_jobs
        try:
            async with asyncio.TaskGroup() as tasks:
                tree_task = None
                if isinstance(subscription, Tree):
                    tree_task = tasks.create_task(subscription.follow())
                await self._send_updates(feed, request, response)
                if tree_task:
                    tree_task.cancel()
        finally:
            self._model.open_streams -= 1
            self._model.jobs_streams -= shows_jobs
        return response

    async def _send_updates(
        self, feed: Feed, request: web.BaseRequest, response: web.StreamResponse
    ) -> None:
        with suppress(ConnectionError, TimeoutError):  # The browser disconnected or stalled.
            await response.prepare(request)
            while not self._is_closing:
                update = feed.next_update(now_ms())
                if update:
                    text = json.dumps(update, ensure_ascii=False, separators=(",", ":"))
                    async with asyncio.timeout(_SEND_TIMEOUT_S):
                        await response.write(f"data: {text}\n\n".encode())
                await asyncio.sleep(_UPDATE_INTERVAL_S)

    def _create_tree(self, request: web.BaseRequest) -> Tree:
        prefix = _decode_base64(request.query["tree"])
        start = _decode_base64(request.query.get("start", ""))
        return Tree(self._kv, prefix, start)

    # Reads

    async def _get_log(self, request: web.BaseRequest) -> JsonObject:
        """Return the log rows that precede a given row, oldest first.

        A row is one command, identified by its entry's index and its position within that entry.
        """
        index = _parse_int(request, "before")
        position = _parse_int(request, "position")
        limit = min(_parse_int(request, "limit"), _MAX_LOG_ROWS_PER_REQUEST)
        rows = self._model.recent_log.rows_before(index, position, _parse_filter(request), limit)
        end_message = "No older entries are available."
        return {"rows": rows, "end": "" if rows else end_message}

    async def _get_entry(self, request: web.BaseRequest) -> JsonObject:
        """Return when each node received, persisted, committed and applied an entry."""
        entry = self._model.recent_log.find(
            _parse_int(request, "index"), _parse_int(request, "term")
        )
        timings = entry.timings if entry is not None else {}
        return {"nodes": [(name, *timing) for name, timing in sorted(timings.items())]}

    async def _get_key(self, request: web.BaseRequest) -> JsonObject:
        revision = _parse_optional_int(request, "revision")
        item = await self._read_version(_decode_base64(request.query.get("key")), revision)
        if item is None:
            return {"found": False}
        return {
            "found": True,
            "value": b64encode(item.value or b"").decode(),
            "revision": item.mod_revision,
            "lease": await self._describe_lease(item.lease) if item.lease else None,
            "create_revision": item.create_revision,
            "version": item.version,
            "author": item.author,
            "timestamp_ms": item.timestamp_ms,
        }

    async def _read_version(self, key: bytes, revision: int | None) -> Item | None:
        """Read the version of a key that was current at `revision`.

        The history can list a version whose own revision is no longer readable. For example, a
        value written at revision 5 survives a compaction at 10 if it is still current, but a read
        at 5 fails. The same happens inside a revision gap. Such a version is read at the next
        readable revision instead.
        """
        try:
            return await self._kv.get(key, revision=revision)
        except Compacted:
            gaps = gaps_from_pairs((await self._kv.status()).state_machine.revision_gaps)
            start = await self._kv.history_start(key, single_key=True)
            readable_revision = gaps.next_valid(max(revision or 0, start.store_revision))
            item = await self._kv.get(key, revision=readable_revision)
            if item is None or item.mod_revision != revision:
                raise
            return item

    async def _describe_lease(self, lease_id: int) -> JsonObject:
        """Return a lease's id, plus its owner and TTL if the lease exists and may be read."""
        description: JsonObject = {"id": format_lease_id(lease_id)}
        with suppress(Denied):
            response = await self._kv.execute(ops.Leases(lease_id))
            for lease in LeasesResult.from_wire(response.result).leases:
                description |= {"ttl_ms": lease.ttl_ms, "owner": lease.owner}
        return description

    async def _get_history(self, request: web.BaseRequest) -> JsonObject:
        key = _decode_base64(request.query.get("key"))
        token = _decode_base64(request.query.get("token", ""))
        return await read_key_history(self._kv, key, token)

    async def _get_changes(self, request: web.BaseRequest) -> JsonObject:
        """Return a page of a prefix's history. `revision` and `name` come from the last page."""
        query = request.query
        wanted = ChangeFilter(
            prefix=_decode_base64(query.get("prefix", "")),
            author=query.get("author"),
            since_ms=_parse_optional_int(request, "since_ms"),
            until_ms=_parse_optional_int(request, "until_ms"),
        )
        after = None
        if "revision" in query:
            key = wanted.prefix + _decode_base64(query.get("name"))
            after = ChangePosition(_parse_int(request, "revision"), key)
        return await read_folder_history(self._kv, wanted, after)

    # Writes. Each is conditional on the key's `expected` revision, where 0 means "does not exist".

    async def _put_key(self, request: web.BaseRequest) -> JsonObject:
        """Write a value. The key keeps its lease, on which a lock or a service may depend."""
        body = await _read_json(request)
        key = _decode_base64(body.get("key"))
        value = _decode_base64(body.get("value"))
        expected = _parse_expected_revision(body)
        result = await self._kv.put(key, value, expected=expected, ignore_lease=expected != 0)
        return {"revision": result.mod_revision}

    async def _delete_key(self, request: web.BaseRequest) -> JsonObject:
        body = await _read_json(request)
        result = await self._kv.delete(
            _decode_base64(body.get("key")), expected=_parse_expected_revision(body)
        )
        return {"deleted": result.count}

    async def _revert_key(self, request: web.BaseRequest) -> JsonObject:
        """Restore an earlier value.

        An existing key keeps its current lease. A deleted key regains the lease of the restored
        version, so that the key cannot outlive the process that owned it.
        """
        body = await _read_json(request)
        key = _decode_base64(body.get("key"))
        expected = _parse_expected_revision(body)
        revision = body.get("revision")
        if type(revision) is not int or not 0 < revision <= INT_MAX:
            raise HttpError("`revision` must be a positive integer")
        old_item = await self._read_version(key, revision)
        if old_item is None or old_item.value is None:
            raise HttpError(f"the key did not exist at revision {revision}; choose another version")
        lease = None if expected else old_item.lease
        try:
            result = await self._kv.put(
                key, old_item.value, expected=expected, lease=lease, ignore_lease=expected != 0
            )
        except Rejected as error:
            if not lease or error.code not in (Code.DENIED, Code.LEASE_NOT_FOUND):
                raise
            message = f"cannot restore the key with its original lease {format_lease_id(lease)}"
            raise HttpError(f"{message}: {error}", _http_status(error)) from None
        return {"revision": result.mod_revision}


def _json_route(json_handler: _JsonHandler) -> Handler:
    """Wrap a handler to serialize its result, and to convert dkv errors to `HttpError`."""

    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        try:
            return web.json_response(await json_handler(request))
        except ConditionFailed:
            message = (
                "another client modified this key, so your change was not applied. "
                "Copy any edits that you want to keep, then start again from the current value"
            )
            raise HttpError(message, HTTPStatus.CONFLICT) from None
        except DkvError as error:
            raise HttpError(str(error), _http_status(error)) from None

    return handler


def _http_status(error: DkvError) -> HTTPStatus:
    for error_type, status in _ERROR_STATUSES:
        if isinstance(error, error_type):
            return status
    return HTTPStatus.BAD_GATEWAY


def _file_response(name: str) -> web.Response:
    path = _STATIC_DIRECTORY / name
    return web.Response(
        body=path.read_bytes(), content_type=_CONTENT_TYPES[path.suffix], charset="utf-8"
    )


def _redirect(url: str) -> web.Response:
    return web.Response(status=HTTPStatus.SEE_OTHER, headers={"Location": url})


def _parse_filter(request: web.BaseRequest) -> EntryFilter:
    query = request.query
    return EntryFilter(
        prefix=_decode_base64(query.get("prefix", "")),
        author=query.get("author", ""),
        only_key_changes="all" not in query,
    )


def _parse_int(request: web.BaseRequest, name: str) -> int:
    text = request.query.get(name, "")
    if (
        text.isascii()
        and text.isdecimal()
        and len(text) <= _MAX_INT_DIGITS
        and int(text) <= INT_MAX
    ):
        return int(text)
    raise HttpError(f"query parameter `{name}` must be a non-negative integer")


def _parse_optional_int(request: web.BaseRequest, name: str) -> int | None:
    return _parse_int(request, name) if name in request.query else None


def _decode_base64(text: object) -> bytes:
    """Decode standard or URL-safe base64.

    Keys in URLs use the URL-safe alphabet. The standard alphabet would need percent-encoding, which
    could make a long key exceed the size limit of the HTTP request line.
    """
    with suppress(ValueError):
        if isinstance(text, str):
            return b64decode(text, b"-_", validate=True)
    raise HttpError("keys and values must be base64-encoded")


def _parse_expected_revision(body: JsonObject) -> int:
    expected = body.get("expected")
    if type(expected) is not int or not 0 <= expected <= INT_MAX:
        raise HttpError("`expected` must be the key's current revision, or 0 for a new key")
    return expected


async def _read_json(request: web.BaseRequest) -> JsonObject:
    with suppress(ValueError, RecursionError):
        body = json.loads(await _read_body(request, _MAX_BODY_BYTES))
        if isinstance(body, dict):
            return body
    raise HttpError("request body must be a JSON object")


async def _read_body(request: web.BaseRequest, max_bytes: int) -> bytes:
    try:
        return await request.clone(client_max_size=max_bytes).read()
    except web.HTTPRequestEntityTooLarge:
        message = f"request body exceeds the limit of {max_bytes:,} bytes"
        raise HttpError(message, HTTPStatus.REQUEST_ENTITY_TOO_LARGE) from None
    except ConnectionError, HttpProcessingError, web.RequestPayloadError:
        raise HttpError("request body is incomplete or malformed") from None
