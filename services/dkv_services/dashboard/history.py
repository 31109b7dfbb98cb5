"""Read one page of the history of a key or a folder, for the Keys view.

A page ends with "start", which says where the history begins if compaction may have cut the answer.
That is read after the changes, so it covers a compaction that happens in between.
"""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator
from http import HTTPStatus
from operator import attrgetter
from typing import NamedTuple

from dkv._errors import Compacted
from dkv._protocol import ops
from dkv._protocol.results import HistoryResult
from dkv._text.escaping import escape
from dkv.client import AsyncClient, Event, HistoryCut, HistoryStart
from dkv.client._history.cuts import shorten
from dkv.client._results import to_event
from dkv_services.change_filter import ChangeFilter, event_kind
from dkv_services.dashboard.auth import HttpError
from dkv_services.formatting.json_values import JsonObject

MAX_CHANGES_PER_PAGE = 50
# A filter may match nothing for a long time. A page then ends early, and the next one searches on.
MAX_SEARCHED_CHANGES = 10_000
SEARCH_TIMEOUT_S = 10.0
_VERSIONS_PER_PAGE = 20
_MAX_CUTS = 10
_MAX_INLINE_VALUE_BYTES = 64


class ChangePosition(NamedTuple):
    """A change in a folder's history. It needs the key, as one revision can fill many pages."""

    revision: int
    key: bytes


async def read_key_history(kv: AsyncClient, key: bytes, token: bytes) -> JsonObject:
    """Return one page of a key's versions, newest first and without long values."""
    try:
        response = await kv.execute(ops.History(key, _VERSIONS_PER_PAGE, token))
        page = HistoryResult.from_wire(response.result)
    except Compacted:  # The rest was compacted after the previous page.
        page = HistoryResult([], b"")
    return {
        "versions": [_describe_version(to_event(item)) for item in page.versions],
        "token": b64encode(page.token).decode(),
        "start": _describe_start(await kv.history_start(key, single_key=True)),
    }


async def read_folder_history(
    kv: AsyncClient, wanted: ChangeFilter, after: ChangePosition | None
) -> JsonObject:
    """Return one page of the changes under a prefix, newest first and without values.

    Args:
        kv: The client, which needs read access only to the prefix.
        wanted: The prefix, and the conditions for a change.
        after: The last change that the previous page has searched.

    Returns:
        The "changes", the "start", and unless this is the last page, the position for the "next".
        Keys are in base64, without the prefix.

    Raises:
        HttpError: The time ran out before the search had advanced.
    """
    changes: list[JsonObject] = []
    position = after
    searched_count = 0
    has_more = True
    try:
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            async for event in _read_changes(kv, wanted.prefix, after):
                # A change before `since_ms` does not end the search: leaders' clocks may differ.
                is_match = wanted.matches(event)
                is_full = is_match and len(changes) >= MAX_CHANGES_PER_PAGE
                reached = ChangePosition(event.mod_revision, event.key)
                if (is_full or searched_count >= MAX_SEARCHED_CHANGES) and reached != position:
                    break
                if is_match:
                    name = _encode_name(event.key, wanted.prefix)
                    changes.append(_describe_change(event) | {"name": name})
                position = reached
                searched_count += 1
            else:
                has_more = False
    except TimeoutError:
        if position == after:
            message = (
                f"this history could not be read within {SEARCH_TIMEOUT_S:g} s; "
                "choose a longer prefix, or use `dkvctl history --prefix PREFIX`"
            )
            raise HttpError(message, HTTPStatus.GATEWAY_TIMEOUT) from None
    start = await kv.history_start(wanted.prefix)
    is_complete = 0 < start.timestamp_ms < (wanted.since_ms or 0)
    return {
        "changes": changes,
        "next": {"revision": position.revision, "name": _encode_name(position.key, wanted.prefix)}
        if has_more and position
        else None,
        "start": None if is_complete else _describe_start(start),
    }


async def _read_changes(
    kv: AsyncClient, prefix: bytes, after: ChangePosition | None
) -> AsyncIterator[Event]:
    """Yield the changes that follow a position: newest first, and by key within a revision."""
    group: list[Event] = []
    until = after.revision if after else None
    async for event in kv.history_prefix(prefix, until_revision=until, keys_only=True):
        if group and event.mod_revision != group[0].mod_revision:
            for change in sorted(group, key=attrgetter("key")):
                yield change
            group = []
        if not after or event.mod_revision < after.revision or event.key > after.key:
            group.append(event)
    for change in sorted(group, key=attrgetter("key")):
        yield change


def _encode_name(key: bytes, prefix: bytes) -> str:
    # With the prefix, a long key and its folder would not fit into one HTTP request line.
    return b64encode(key.removeprefix(prefix)).decode()


def _describe_change(event: Event) -> JsonObject:
    return {
        "revision": event.mod_revision,
        "kind": event_kind(event).value,
        "author": event.author,
        "timestamp_ms": event.timestamp_ms,
    }


def _describe_version(event: Event) -> JsonObject:
    value = event.value or b""
    is_short = len(value) <= _MAX_INLINE_VALUE_BYTES
    return _describe_change(event) | {
        "size": None if event.value is None else len(value),
        "value": b64encode(value).decode() if is_short else None,
    }


def _describe_start(start: HistoryStart) -> JsonObject | None:
    if not start:
        return None
    cuts = [
        {"name": escape(cut.prefix), "is_key": cut.single_key} | _describe_point(cut)
        for cut in shorten(start.cuts, _MAX_CUTS)
    ]
    return _describe_point(start) | ({"cuts": cuts} if cuts else {})


def _describe_point(point: HistoryStart | HistoryCut) -> JsonObject:
    return {"revision": point.store_revision, "timestamp_ms": point.timestamp_ms}
