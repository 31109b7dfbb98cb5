"""Build the operation for each client method, and parse its result.

The builders return a `CallSpec`, which either client can execute. Their arguments are documented on
the methods of the same name in `_async_methods.py`. docs/protocol.md specifies the results. A newer
node may append fields to a result, so the parsers ignore extra fields.
"""

import inspect
from collections.abc import Callable, Iterable
from enum import Enum
from functools import partial
from numbers import Real
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import astuple, replace

from dkv._errors import Code, ConditionFailed, Invalid
from dkv._ids import personal_role
from dkv._limits import MAX_LEASE_TTL_MS
from dkv._prefixes import RawPrefix, check_not_empty, check_prefix, granted_ranges, removed_ranges
from dkv._protocol import ops
from dkv._protocol.access import AccessList
from dkv._protocol.ranges import KeyRange, end_of_prefix
from dkv._protocol.results import (
    BriefListResult,
    CompactResult,
    HistoryResult,
    Item,
    LeasesResult,
    LeaseStatus,
    ListResult,
    SpaceResult,
    SpaceRow,
    item_from_get,
)
from dkv._protocol.schema import RawOp
from dkv._protocol.status import ClusterInfo, NodeStatus
from dkv._release import BOOTSTRAP_LEVEL
from dkv._text.escaping import quote_key
from dkv._text.redaction import redact
from dkv.client._engine.early_read import EarlyRead
from dkv.client._engine.grouping import ACCESS, UNBATCHED, CallResult
from dkv.client._engine.page_options import PageOptions
from dkv.client._results import (
    Deleted,
    Event,
    LeaseInfo,
    Page,
    Written,
    to_event,
)

Key = str | bytes
Prefixes = Key | Iterable[Key]

LINEARIZABLE = "linearizable"
SERIALIZABLE = "serializable"
CONSISTENCY_LEVELS = (LINEARIZABLE, SERIALIZABLE)
_MAX_TIMEOUT_S = 1e9


class HasId(Protocol):
    """A `Lease` or an `AsyncLease`."""

    @property
    def id(self) -> int:
        """The lease id."""


class ListOptions(PageOptions, total=False):
    """The options of `Client.list` and `Client.count`."""

    consistency: str | None


class RowPage[T](NamedTuple):
    """One page of a paginated result, and the token for the next page (empty on the last page)."""

    rows: list[T]
    token: bytes


class CallSpec[T](Struct, frozen=True):
    """An operation to send, and how to parse its result.

    Attributes:
        op: The operation in wire format.
        parse: Converts the node's response to the method's return value.
        endpoint: The id of the only endpoint to use, or None for any.
        kind: Which calls may share its message (`grouping.py`). By default, `op` decides.
        wait_us: How long the node may hold a long poll. This extends the timeout.
        timeout: The timeout in seconds, or None for the client's default.
        barrier: Marks the writes that a `LoopDriver` must not let it overtake, or 0 for none.
        early: The same read, if it has been sent already.
    """

    op: RawOp
    parse: Callable[[CallResult], T]
    endpoint: int | None = None
    kind: str | None = None
    wait_us: int = 0
    timeout: float | None = None
    barrier: int = 0
    early: EarlyRead | None = None

    def with_timeout(self, timeout: float) -> CallSpec[T]:
        """Return a copy with its own timeout in seconds. Raise `Invalid` if it is out of range."""
        if isinstance(timeout, bool) or not 0 < as_seconds("timeout", timeout) <= _MAX_TIMEOUT_S:
            message = (
                f"`timeout` must be greater than 0 and at most 1e9 seconds, not {timeout!r}; pass "
                "None for the client's timeout"
            )
            raise Invalid(Code.BAD_REQUEST, message)
        return replace(self, timeout=timeout)


# -- arguments -----------------------------------------------------------------------------------
def encode(op: ops.Operation, last_field: str | None = None) -> RawOp:
    """Return an operation in wire format, omitting any arguments after `last_field`.

    Unlike `Operation.to_wire`, this does not compare each argument with its default, unless the
    operation has gained arguments, which a cluster at a lower feature level would reject.
    """
    arguments = astuple(op)
    if last_field is not None:
        arguments = arguments[: op.__struct_fields__.index(last_field) + 1]
    elif arguments and op.kind.arguments[-1].level > BOOTSTRAP_LEVEL:
        return op.to_wire()
    return (op.kind.name, *arguments)


def nullable[T](value: T | None) -> T:
    """Allow None for an operation's argument. It is sent as nil, which selects the default."""
    return value  # type: ignore[return-value]


def as_bytes(text: Key) -> bytes:
    """Encode text as UTF-8 and pass bytes through. Raise `TypeError` for other types."""
    if isinstance(text, str):
        return text.encode()
    if type(text) is bytes:
        return text
    if isinstance(text, RawPrefix):
        return bytes(text)
    raise TypeError(f"keys and values must be str or bytes, not {type(text).__name__}")


def as_name(text: Key) -> bytes:
    """Like `as_bytes`, but keep a `RawPrefix`."""
    return text if isinstance(text, RawPrefix) else as_bytes(text)


def as_prefix(text: Key, alternative: str = "") -> bytes:
    """Like `as_bytes`, but refuse a bare name, as `check_prefix` does."""
    return check_prefix(as_name(text), alternative)


def as_seconds(name: str, value: Any) -> float:
    """Convert the argument `name` to a float. Raise `TypeError` if it is not a number."""
    if isinstance(value, (float, Real)):  # Checking for the abstract class is slow.
        return float(value)
    raise TypeError(f"`{name}` must be a number of seconds, not {redact(repr(value))}")


def check_callback(name: str, callback: object) -> None:
    """Raise `TypeError` unless the argument `name` is a plain function."""
    if not callable(callback):
        raise TypeError(f"`{name}` must be callable, not {callback!r}")
    if inspect.iscoroutinefunction(callback):
        raise TypeError(f"`{name}` is not awaited, so pass a plain function, not {callback!r}")


def check_on_lost(on_lost: object) -> None:
    """Raise `TypeError` for an invalid callback now, rather than when a lease is lost."""
    if on_lost is not None:
        check_callback("on_lost", on_lost)


def check_revision(revision: object, name: str = "revision") -> None:
    """Require a positive integer, because a node would interpret 0 as the latest revision."""
    if not isinstance(revision, int):
        advice = "; `revision_at` converts a time" if hasattr(revision, "tzinfo") else ""
        raise TypeError(f"`{name}` must be an int, not {revision!r}{advice}")
    if revision < 1:
        raise Invalid(Code.BAD_REQUEST, f"`{name}` must be at least 1, not {revision}")


class _Omitted:
    def __repr__(self) -> str:
        return "OMITTED"


# The default of an argument whose omission must be told from an accidental None. It is typed as
# `Any` to keep its class out of the public signatures.
OMITTED: Any = _Omitted()


class Deletion(Enum):
    """The type of `DELETE`."""

    DELETE = "DELETE"

    def __repr__(self) -> str:
        return "dkv.DELETE"


DELETE: Final = Deletion.DELETE


def check_expected(expected: int) -> int | None:
    """Return the revision `expected`, or None if it is OMITTED. Raise `TypeError` if invalid."""
    if expected is OMITTED:
        return None
    if type(expected) is int:
        return expected
    actual = "None" if expected is None else f"a value of type {type(expected).__name__}"
    raise TypeError(
        f"`expected` must be the key's `mod_revision`, not {actual}; pass 0 if the key must not "
        "exist, or omit `expected` to check nothing"
    )


def lease_id(lease: HasId | int) -> int:
    """Return the id of a lease that is given as an object or as an id."""
    value = getattr(lease, "id", lease)
    if isinstance(value, int):
        return value
    raise TypeError(
        f"`lease` must be a Lease or an integer lease ID, not {lease!r}; convert a hexadecimal ID "
        "with int(text, 16)"
    )


def ttl_ms(ttl: float) -> int:
    """Convert a TTL from seconds to milliseconds. Raise `Invalid` if it is out of range."""
    if not 0 < as_seconds("ttl", ttl) <= MAX_LEASE_TTL_MS / 1_000:
        raise Invalid(
            Code.BAD_REQUEST, f"TTL must be greater than 0 and at most 9e9 seconds, not {ttl!r}"
        )
    return round(ttl * 1_000)


def serializable_flag(consistency: str) -> bool:
    """Return a read's `serializable` argument, which is left nil for a linearizable read."""
    if consistency not in CONSISTENCY_LEVELS:
        choices = " or ".join(CONSISTENCY_LEVELS)
        message = f"`consistency` must be {choices}, not {redact(repr(consistency))}"
        raise Invalid(Code.BAD_REQUEST, message)
    return nullable(True if consistency == SERIALIZABLE else None)


def lease_error(item: Item, alternative: str) -> ConditionFailed:
    """Return the error for a write that would detach a key from its lease."""
    message = (
        f"cannot overwrite key {quote_key(item.key)} because that would detach it from lease "
        f"{item.lease:x}"
    )
    error = ConditionFailed(
        Code.CONDITION_FAILED, f"{message}; delete the key first, or {alternative}"
    )
    error.mod_revision = item.mod_revision
    return error


# -- shared parsers ------------------------------------------------------------------------------
def raw_result(response: CallResult) -> Any:
    """Return a result that needs no conversion."""
    return response.result


def parse_ttl(response: CallResult) -> float:
    """Convert the TTL of a granted or renewed lease from milliseconds to seconds."""
    return float(response.result) / 1_000


def parse_written(response: CallResult) -> Written:
    """Parse the result of a `put` operation."""
    return Written(response.result, response.node)


def parse_item(key: bytes, response: CallResult) -> Item | None:
    """Parse the result of a `get` operation, which does not repeat the key."""
    if response.result is None:
        return None
    return item_from_get(key, response.result)


def parse_page(response: CallResult) -> Page:
    """Parse the result of a `list` operation."""
    result = ListResult.from_wire(response.result)
    has_total = len(response.result) > len(BriefListResult.__struct_fields__)
    total = result.total if has_total else None
    return Page(tuple(result.items), result.count, response.revision, result.token, total)


# -- writes --------------------------------------------------------------------------------------
def put(key: Key, value: Key, expected: int = OMITTED) -> CallSpec[Written]:
    """Build a `put` operation without a lease. `txn.put` handles the lease options.

    If `expected` is set, the put succeeds only if the key was last modified at that revision.
    """
    op = ops.Put(as_bytes(key), as_bytes(value), check_expected(expected))
    last_field = "value" if op.expected is None else "expected"
    return CallSpec(encode(op, last_field), parse_written)


def add(key: Key, by: int) -> CallSpec[int]:
    """Build an increment of a counter."""
    return CallSpec(encode(ops.Add(as_bytes(key), by)), raw_result)


def lease_grant(lease: int, ttl: float) -> CallSpec[int]:
    """Build a lease grant, whose result is the lease id."""
    return CallSpec(encode(ops.LeaseGrant(lease, ttl_ms(ttl))), lambda _response: lease)


def lease_renew(lease: HasId | int) -> CallSpec[float]:
    """Build a lease renewal."""
    return CallSpec(encode(ops.LeaseRenew(lease_id(lease))), parse_ttl)


def lease_revoke(lease: HasId | int) -> CallSpec[int]:
    """Build a lease revocation."""
    return CallSpec(encode(ops.LeaseRevoke(lease_id(lease))), raw_result)


def delete(key: Key, expected: int = OMITTED) -> CallSpec[Deleted]:
    """Build an operation that deletes one key."""

    def parse(response: CallResult) -> Deleted:
        # The result is the revision of the deletion, or 0. The response's may be a later one.
        count = 1 if response.result else 0
        return Deleted(count, response.result or response.revision, response.node)

    return CallSpec(encode(ops.Delete(as_bytes(key), check_expected(expected))), parse)


def delete_range(start: Key, end: Key) -> ops.DeleteRange:
    """Build the deletion of a range. Raise `TypeError` if its end is missing."""
    if end is OMITTED or end is None:
        raise TypeError(
            '`delete_range` needs an `end`; pass end=b"" to delete all keys from `start` onwards, '
            "or use `delete_prefix` for a prefix and `delete` for one key"
        )
    return ops.DeleteRange(as_bytes(start), as_bytes(end))


def range_to_delete(prefix: Key) -> KeyRange:
    """Return the range of a prefix that is to be deleted. Raise `Invalid` if it is empty."""
    return KeyRange.under(bytes(check_not_empty(as_name(prefix), "delete")))


def build_compaction(revision: int, keep: int) -> ops.Compact:
    """Build a compaction up to `revision`, or of all but the last `keep` revisions."""
    if None in (revision, keep) or revision is keep is OMITTED:
        raise TypeError(
            "`compact` needs a number as `revision` or as `keep`; omit the other, and pass "
            "keep=0 to discard all history"
        )
    return ops.Compact(None if revision is OMITTED else revision, None if keep is OMITTED else keep)


def compact(op: ops.Compact) -> CallSpec[int]:
    """Build the call for a compaction of all keys."""

    def parse(response: CallResult) -> int:
        return CompactResult.from_wire(response.result).compact_revision

    return CallSpec(encode(op), parse)


# -- reads ---------------------------------------------------------------------------------------
def get(key: Key, consistency: str, revision: int | None = None) -> CallSpec[Item | None]:
    """Build a read of one key."""
    op = ops.Get(as_bytes(key), serializable_flag(consistency), revision or 0)
    last_field = "revision" if revision else "serializable"
    return CallSpec(encode(op, last_field), partial(parse_item, op.key))


def page(prefix: Key | None, consistency: str, options: PageOptions) -> CallSpec[Page]:
    """Build a read of one page of keys."""
    arguments = {
        name: as_bytes(value) if isinstance(value, str) else value
        for name, value in options.items()
        if value
    }
    if prefix is not None:
        if "start" in arguments or "end" in arguments:
            raise Invalid(Code.BAD_REQUEST, "`prefix` cannot be combined with `start` or `end`")
        arguments["start"] = as_bytes(prefix)
        arguments["end"] = end_of_prefix(as_bytes(prefix))
    op = ops.operation("list", serializable=serializable_flag(consistency), **arguments)
    return CallSpec(op, parse_page)


def history(key: Key, consistency: str, token: bytes) -> CallSpec[RowPage[Event]]:
    """Build a read of one page of a key's history."""

    def parse(response: CallResult) -> RowPage[Event]:
        result = HistoryResult.from_wire(response.result)
        return RowPage([to_event(item) for item in result.versions], result.token)

    op = ops.operation(
        "history", key=as_bytes(key), token=token, serializable=serializable_flag(consistency)
    )
    return CallSpec(op, parse)


def leases(lease: int, consistency: str, token: bytes) -> CallSpec[RowPage[LeaseInfo]]:
    """Build a read of one page of a lease's keys, or of all leases if `lease` is 0."""

    def to_info(row: LeaseStatus) -> LeaseInfo:
        ttl, remaining = row.ttl_ms / 1_000, row.remaining_ms / 1_000
        return LeaseInfo(row.id, ttl, remaining, row.owner, row.key_count, row.keys)

    def parse(response: CallResult) -> RowPage[LeaseInfo]:
        result = LeasesResult.from_wire(response.result)
        return RowPage([to_info(row) for row in result.leases], result.token)

    op = ops.Leases(lease, token, serializable_flag(consistency))
    return CallSpec(encode(op), parse)


def space(prefix: Key, depth: int, consistency: str, token: bytes) -> CallSpec[RowPage[SpaceRow]]:
    """Build a read of one page of storage statistics."""

    def parse(response: CallResult) -> RowPage[SpaceRow]:
        result = SpaceResult.from_wire(response.result)
        return RowPage(result.rows, result.token)

    op = ops.Space(as_bytes(prefix), depth, token, serializable_flag(consistency))
    return CallSpec(encode(op), parse)


# -- access control ------------------------------------------------------------------------------
def access(consistency: str) -> CallSpec[AccessList]:
    """Build a read of the access control rules."""
    op = ops.Access(serializable_flag(consistency))
    return CallSpec(encode(op), lambda response: AccessList.from_wire(response.result))


def change_access(op: ops.Operation) -> CallSpec[bool]:
    """Build a change of the access control rules."""
    # Unlike other changes, a certificate revocation is sent without a session. A session applies to
    # a whole message, so the revocation needs a message of its own.
    kind = UNBATCHED if isinstance(op, ops.AccessRevoke) else ACCESS
    return CallSpec(encode(op), raw_result, kind=kind)


def grants(name: str, read: Prefixes, write: Prefixes) -> list[ops.AccessRoleGrant]:
    """Build the operations that add permissions to a user's personal role."""
    role = personal_role(name)
    return [
        ops.AccessRoleGrant(role, start, end, is_write)
        for prefixes, is_write in ((read, False), (write, True))
        for prefix in list_prefixes(prefixes)
        for start, end in granted_ranges(check_not_empty(as_name(prefix), "grant"))
    ]


def remove_prefixes(name: str, prefixes: Prefixes) -> list[CallSpec[bool]]:
    """Build the calls that remove prefixes from a personal role, or if OMITTED, the whole role."""
    role = personal_role(name)
    if prefixes is OMITTED:
        return [change_access(ops.AccessUnassign(name, role))]
    if prefixes is None:
        raise TypeError("`prefixes` must not be None; omit it to remove all prefixes")
    return [
        change_access(ops.AccessRoleRemove(role, start, end))
        for prefix in list_prefixes(prefixes)
        for start, end in removed_ranges(as_name(prefix))
    ]


def list_prefixes(prefixes: Prefixes) -> list[Key]:
    """Convert one prefix, or an iterable of prefixes, to a list."""
    return [prefixes] if isinstance(prefixes, str | bytes) else list(prefixes)


# -- the cluster ---------------------------------------------------------------------------------
def members() -> CallSpec[ClusterInfo]:
    """Build a read of the member list."""
    return CallSpec(encode(ops.Members()), lambda response: ClusterInfo.from_wire(response.result))


def status(endpoint: int | None) -> CallSpec[NodeStatus]:
    """Build a read of a node's status."""
    return CallSpec(
        encode(ops.Status()), lambda response: NodeStatus.from_wire(response.result), endpoint
    )
