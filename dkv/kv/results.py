"""The results of operations that return more than a single value.

Each result is serialized as an array of its fields, so the field order is part of the client
protocol (docs/protocol.md). A subclass appends optional fields. In paginated results, `token`
requests the next page and is empty on the last page.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec import Raw, Struct


class Result(Struct, array_like=True, gc=False):
    """The base class for results and their rows."""


class DeleteRangeResult(Result):
    """The number of deleted keys, and whether the range still contains keys."""

    count: int
    has_more: bool


class CompactResult(Result):
    """The oldest revision that is still readable."""

    compacted_revision: int


class OpenSessionResult(Result):
    """A new session, and the idle time after which it expires."""

    session_id: int
    ttl_ms: int


class BranchResult(Result):
    """Whether a transaction's compares held, and the results of the branch that was executed."""

    succeeded: bool
    results: list[Any]


class TxnResult(BranchResult):
    """A top-level transaction's result, with the new revision and the number of changed keys."""

    revision: int
    change_count: int


class HashResult(Result):
    """The hexadecimal state hash after the log entry at `index`."""

    index: int
    state_hash: str


class PageResult(Result):
    """One page from the operation `history`, `leases` or `space` (storage use by prefix)."""

    rows: Sequence[object]
    token: bytes


class ListItem(Result):
    """A listed key. `value` is None if the `list` operation asked only for keys."""

    key: bytes
    value: bytes | None
    revision: int
    create_revision: int
    version: int


class FullListItem(ListItem):
    """A listed key with all its metadata. It is used on request, and for every leased key."""

    author: str  # The principal that last wrote the key.
    timestamp_ms: int
    lease: int


class ListResult(Result):
    """One page from the `list` operation.

    `count` is the number of keys on the page, or in the whole range if only a count was requested.
    An item may be serialized already.
    """

    items: list[ListItem | Raw]
    count: int
    token: bytes


class ListResultWithTotal(ListResult):
    """A page with the number of keys on this and all later pages, and the store's revision."""

    total: int
    current_revision: int


class LockQueueResult(NamedTuple):
    """The number of a lock's contenders, and the lease ids of two of them, or 0 for none."""

    length: int
    first: int
    predecessor: int


class LeaseRow(Result):
    """One lease. `keys` may be only a subset of its `key_count` keys."""

    lease: int
    ttl_ms: int
    remaining_ms: int
    owner: str
    key_count: int
    keys: tuple[bytes, ...]


class SpaceRow(Result):
    """The storage used under one prefix by live keys, and by old versions and tombstones."""

    prefix: bytes
    key_count: int = 0
    live_bytes: int = 0
    history_bytes: int = 0


class WatchResult(Result):
    """The result of one watch poll.

    Attributes:
        events: The matching changes, in order.
        cursor: The position at which the next poll continues.
        through: The last revision whose events have all been delivered.
        is_at_revision_end: False if the response was cut off in the middle of a revision.
    """

    events: Sequence[object]
    cursor: bytes
    through: int
    is_at_revision_end: bool


class WatchResultWithAccess(WatchResult):
    """A watch result for a client that also tracks the version of the access rules."""

    access_version: int


class WatchResultWithCredit(WatchResultWithAccess):
    """One of the results for a client that accepts pushes.

    Attributes:
        start_cursor: The position before the events, by which the client detects a lost response.
        has_more: Whether another response to the same request follows.
    """

    start_cursor: bytes
    has_more: bool
