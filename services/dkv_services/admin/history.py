"""Answer who changed what and when, and find out whether compaction has cut the answer."""

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from dkv._unix_time import format_timestamp_ms, from_unix_ms
from dkv.client import Client, Compacted, Event, HistoryStart
from dkv.client._history.cuts import compacted_error
from dkv_services.change_filter import ChangeFilter


class HistoryAnswer(NamedTuple):
    """The changes that match a filter.

    Attributes:
        events: The changes, newest first.
        cut_at: The start of the history, if older changes may have matched too.
        error: Set if the filter has asked for those older changes.
    """

    events: list[Event]
    cut_at: HistoryStart | None = None
    error: Compacted | None = None


def read_history(
    client: Client,
    wanted: ChangeFilter,
    *,
    single_key: bool,
    keys_only: bool,
    limit: int | None = None,
) -> HistoryAnswer:
    """Read the newest matching changes.

    Args:
        client: The client.
        wanted: The filter.
        single_key: Take the filter's prefix as the name of a single key.
        keys_only: Omit the values of a prefix.
        limit: The most changes to return.

    Raises:
        Compacted: The filter ends before the history begins.
    """
    name = wanted.prefix
    since = wanted.since_revision or 0
    until = error = None
    if wanted.until_ms is not None:
        until = client.revision_at(name, from_unix_ms(wanted.until_ms), single_key=single_key)
    if wanted.since_ms is not None:
        try:
            before = from_unix_ms(wanted.since_ms - 1)
            since = max(since, client.revision_at(name, before, single_key=single_key))
        except Compacted as too_old:
            error = too_old
    changes: Iterator[Event]
    if single_key:
        changes = takewhile(lambda event: event.mod_revision > since, client.history(name))
    else:
        changes = client.history_prefix(
            name, since_revision=since, until_revision=until, keys_only=keys_only
        )
    events = list(islice(filter(wanted.matches, changes), limit))
    # Ask last, because a compaction may have overtaken the reader.
    start = client.history_start(name, single_key=single_key)
    is_full = len(events) == limit and (
        single_key or events[-1].mod_revision > start.store_revision
    )
    is_covered = since >= start.store_revision and (since or not error)
    if is_full or is_covered:
        return HistoryAnswer(events)
    start = replace(start, cuts=tuple(cut for cut in start.cuts if cut.store_revision > since))
    if wanted.until_ms is not None and (until or 0) < start.store_revision:
        error = compacted_error(format_timestamp_ms(wanted.until_ms), start)
    elif start.timestamp_ms and wanted.since_ms is not None:
        # The start's own time is what the notice has printed, so it is not too old.
        is_too_old = wanted.since_ms < start.timestamp_ms
        error = compacted_error(format_timestamp_ms(wanted.since_ms), start) if is_too_old else None
    elif not error and (since or wanted.since_revision is not None):
        error = compacted_error(f"revision {since}", start)
    return HistoryAnswer(events, start, error)
