"""Reads whole revisions from the node's history, and makes etcd's events of their changes."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from dkv.client import Response
from dkv.etcd.call import Message
from dkv.etcd.services.ranges import pair_of
from dkv.limits import MAX_SUB_REVISIONS
from dkv.protocol.cursor import Cursor, read_cursor

Ask = Callable[..., Awaitable[Response]]  # `Call.ask`, or `AsyncClient.request`
UNKNOWN_ACCESS = 1  # no version of the rights has this number
OBJECT_BYTES = 400  # what an event, a pair or a message counts beside keys and values
_DELETE = 1  # of etcd's `EventType`


class Position(NamedTuple):
    """The end of a revision in a cluster's history. `access` is the version of the rights when the
    node last allowed the reader its range."""

    cluster: bytes
    revision: int
    access: int


class Event(NamedTuple):
    """etcd's `Event`, which all watches share that get it. `size` is in bytes."""

    message: Message
    size: int


class Change(NamedTuple):
    key: bytes
    revision: int
    is_deletion: bool
    events: tuple[Event, Event]  # without `prev_kv`, and with it


class Batch(NamedTuple):
    """All changes of a range up to `position`."""

    changes: list[Change]
    position: Position


class RevisionTooLarge(Exception):
    """The changes of the next revision have more bytes than the reader allows."""


async def read_present(ask: Ask, start: bytes = b"", end: bytes = b"") -> Position:
    """Return the store's position, linearizably. Raises `Denied` unless the range is allowed."""
    answer = await ask("watch", start=start, end=end, access=UNKNOWN_ACCESS)
    _events, cursor, through, _whole, access = answer.result
    return Position(read_cursor(cursor).cluster, through, access)


async def read_changes(
    ask: Ask, after: Position, bytes_max: int, bytes_wanted: int = 0, **arguments: Any
) -> Batch:
    """Return the next whole revisions: those of one answer, or of more until they have
    `bytes_wanted`. `arguments` are those of `watch`. Raises `RevisionTooLarge` and `RequestError`.

    A first read, whose access is unknown, names a revision. So it is refused if that is compacted,
    even if the node still remembers the changes."""
    where: dict[str, Any] = {"revision": after.revision + 1}
    if after.access != UNKNOWN_ACCESS:
        where = {
            "cursor": Cursor(after.cluster, (after.revision + 1) * MAX_SUB_REVISIONS - 1).pack()
        }
    changes: list[Change] = []
    size = 0
    while True:
        answer = await ask("watch", access=after.access, **where, **arguments)
        events, cursor, through, is_whole, access = answer.result
        more = [_change(event) for event in events]
        changes += more
        size += sum([change.events[1].size for change in more])
        if through >= answer.revision or (is_whole and not more):
            break
        if through > after.revision and size >= bytes_wanted:
            break
        if through <= after.revision and size > bytes_max:
            raise RevisionTooLarge
        where = {"cursor": cursor}
    while changes and changes[-1].revision > through:  # the next read begins with them again
        changes.pop()
    return Batch(changes, Position(after.cluster, through, access))


def _change(event: tuple[Any, ...]) -> Change:
    key = event[0]
    value = event[1]
    revision = event[2]
    previous = event[9]
    size = OBJECT_BYTES + len(key) + len(value or b"")
    if value is None:
        plain = Event({"type": _DELETE, "kv": {"key": key, "mod_revision": revision}}, size)
    else:
        plain = Event({"kv": pair_of(event)}, size)
    full = plain
    if previous:
        size += OBJECT_BYTES + len(key) + len(previous[1])
        full = Event({**plain.message, "prev_kv": pair_of(previous)}, size)
    return Change(key, revision, value is None, (plain, full))
