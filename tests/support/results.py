"""Named views of the positional results that nodes return (see docs/protocol.md)."""

from typing import Any, NamedTuple

from tests.support.model.interpreter import Item
from tests.support.outcome import Outcome


class ListPage(NamedTuple):
    """The result of `list`. `token` requests the next page, and is empty on the last page."""

    items: list[Item]
    key_count: int
    token: bytes

    @property
    def keys(self) -> list[bytes]:
        """The keys of the items."""
        return [item.key for item in self.items]


class WatchEvent(NamedTuple):
    """A change to a key. `previous` has the fields of the previous `Item`, if requested."""

    key: bytes
    value: bytes | None
    revision: int
    create_revision: int
    version: int
    author: str  # The user who made the change.
    timestamp_ms: int
    lease: int
    sub_revision: int
    previous: tuple[Any, ...] | None


class WatchPage(NamedTuple):
    """The result of one `watch` poll.

    Attributes:
        events: The changes, oldest first.
        cursor: The position from which the next poll continues.
        through_revision: The last revision whose events have all been delivered.
        is_complete: False if the page ends in the middle of a revision.
    """

    events: list[WatchEvent]
    cursor: bytes
    through_revision: int
    is_complete: bool


class TxnResult(NamedTuple):
    """The result of `txn`, with one result per operation of the executed branch."""

    succeeded: bool
    results: tuple[Any, ...]
    revision: int
    change_count: int


class LeaseRow(NamedTuple):
    """One lease in the result of `leases`."""

    id: int
    ttl_ms: int
    remaining_ms: int
    owner: str
    key_count: int
    keys: tuple[bytes, ...]


def parse_list(outcome: Outcome) -> ListPage:
    """Return the page of a successful `list`."""
    assert outcome.ok, outcome.error
    items, key_count, token, *_totals = outcome.result
    return ListPage([Item(*fields) for fields in items], key_count, token)


def parse_watch(outcome: Outcome) -> WatchPage:
    """Return the page of a successful `watch` poll."""
    assert outcome.ok, outcome.error
    events, *position = outcome.result
    return WatchPage([WatchEvent(*fields) for fields in events], *position)


def parse_result_type(returns: str) -> list[tuple[str, str]]:
    """Split a result schema like "[id int, key bin]" into (name, type). A scalar has no name."""
    if returns[0] not in "[{":
        return [("", returns)]
    return [(part.split()[0], part.split()[1]) for part in returns[1:-1].split(", ")]
