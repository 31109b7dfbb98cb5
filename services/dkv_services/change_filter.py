"""Select changes by key, author, kind and time, in a cluster's history or in a backup."""

from enum import StrEnum
from typing import NamedTuple

lazy from dkv.client import Event
lazy from dkv_actors.core.kv.version import Version

type Change = Event | Version


class EventKind(StrEnum):
    """What happened to a key."""

    PUT = "put"
    DELETE = "delete"
    EXPIRE = "expire"  # The key was deleted because its lease expired.
    REVOKE = "revoke"  # The key was deleted because a client revoked its lease.


def event_kind(change: Change) -> EventKind:
    """Return the kind of a change."""
    if change.version:  # The value may have been left out.
        return EventKind.PUT
    if not change.lease:
        return EventKind.DELETE
    return EventKind.REVOKE if change.author else EventKind.EXPIRE


class ChangeFilter(NamedTuple):
    """The conditions that a change must meet. By default, all changes do.

    Attributes:
        prefix: The start of the key.
        author: The principal that made the change.
        events: The accepted `EventKind` values, or none for all.
        since_ms: The earliest Unix time, inclusive.
        until_ms: The latest Unix time, inclusive.
        since_revision: The revision after which to start.
    """

    prefix: bytes = b""
    author: str | None = None
    events: tuple[str, ...] = ()
    since_ms: int | None = None
    until_ms: int | None = None
    since_revision: int | None = None

    def matches(self, change: Change) -> bool:
        """Return whether a change meets all conditions other than `since_revision`."""
        return (
            change.key.startswith(self.prefix)
            and self.author in (None, change.author)
            and (not self.events or event_kind(change) in self.events)
            and self.overlaps(change.timestamp_ms, change.timestamp_ms)
        )

    def overlaps(self, first_ms: float, last_ms: float) -> bool:
        """Return whether any of the Unix times in an inclusive range is accepted."""
        return (self.since_ms is None or self.since_ms <= last_ms) and (
            self.until_ms is None or first_ms <= self.until_ms
        )
