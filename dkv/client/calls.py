"""The operation that each client method sends, and the result that it makes of the answer.

`Client` and `AsyncClient` share these functions. Each returns a `CallSpec`, which is sent
elsewhere.
"""

from collections.abc import Callable, Iterable
from numbers import Real
from typing import Any, Generic, NamedTuple, Protocol, TypedDict, TypeVar

from dkv.client.grouping import ACCESS, ALONE, CallResult
from dkv.client.results import (
    AccessList,
    ClusterInfo,
    Deleted,
    Event,
    Grant,
    Item,
    LeaseInfo,
    NodeStatus,
    Page,
    Revocation,
    SnapshotPart,
    SpaceRow,
    StateHash,
    TailPage,
    User,
    Written,
    parse_event,
)
from dkv.errors import Code, ConditionFailed, Invalid
from dkv.limits import MAX_LEASE_TTL_MS, MAX_TXN_KEYS, MS
from dkv.protocol.ops import OPERATIONS, operation
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import RawOp
from dkv.redaction import redact

Key = str | bytes
Prefixes = Key | Iterable[Key]  # one, or several
T = TypeVar("T")
Part = tuple[list[T], bytes]  # of a long answer, with the token for the next; b"": it was the last
LINEARIZABLE = "linearizable"
CONSISTENCY_LEVELS = (LINEARIZABLE, "serializable")  # how current a read is
TAIL_WAIT_MS = 1_000  # shorter than the time after which `retries.py` asks another node


class HasId(Protocol):
    """A lease that a client keeps alive."""

    @property
    def id(self) -> int: ...


class PageOptions(TypedDict, total=False):
    """The options of `Client.page`."""

    start: Key | None
    end: Key | None
    limit: int | None
    token: bytes | None
    revision: int | None
    keys_only: bool
    count_only: bool
    full: bool
    total: bool


class ListOptions(PageOptions, total=False):
    """The options of `Client.list` and `Client.count`."""

    consistency: str | None


class CallSpec(NamedTuple, Generic[T]):
    """An operation to be sent, and how its answer is read."""

    op: RawOp
    parse: Callable[[CallResult], T]
    endpoint: int | None = None  # the number of the endpoint to ask; None: any
    kind: str | None = None  # of the calls that may share its message; None: by its name
    wait_us: int = 0  # how long the node may hold it back; its deadline is so much later
    timeout: float | None = None  # seconds; None: the client's


def as_bytes(text: Key) -> bytes:
    """Encode text as UTF-8; bytes stay as they are. Raises TypeError for anything else."""
    if isinstance(text, str):
        return text.encode()
    if type(text) is bytes:
        return text
    raise TypeError(f"keys and values must be str or bytes, not {type(text).__name__}")


def as_seconds(name: str, given: Any) -> float:
    """Return a time. Raises TypeError unless it is a number; `name` is that of the argument."""
    if isinstance(given, Real):
        return float(given)
    raise TypeError(f"`{name}` must be a number of seconds, not {redact(repr(given))}")


def check_on_lost(on_lost: object) -> None:
    """Raise TypeError unless it is a function or None. At the loss it would be too late."""
    if on_lost is not None and not callable(on_lost):
        raise TypeError(f"`on_lost` must be a function, not {on_lost!r}")


def check_revision(revision: int) -> None:
    """Raise TypeError or `Invalid` unless it is an int from 1 on. A node takes 0 for "now"."""
    if not isinstance(revision, int):
        raise TypeError(f"a revision is an int, not {revision!r}")
    if revision < 1:
        raise Invalid(Code.BAD_REQUEST, f"revisions begin at 1, so there is no revision {revision}")


def lease_error(item: Item, instead: str) -> ConditionFailed:
    """Return the error of a write that would take a key from its lease."""
    key = item.key.decode(errors="backslashreplace")
    message = f"this would take {key!r} from its lease {item.lease:x}, so nothing was changed"
    error = ConditionFailed(
        Code.CONDITION_FAILED, f"{message}: delete that key first, or {instead}"
    )
    error.key_revision = item.key_revision
    return error


def serializable_flag(consistency: str) -> bool | None:
    """Return the argument `serializable` for a read level."""
    if consistency not in CONSISTENCY_LEVELS:
        message = f"the read level must be {' or '.join(CONSISTENCY_LEVELS)}, not {redact(repr(consistency))}"
        raise Invalid(Code.BAD_REQUEST, message)
    return consistency == "serializable" or None


# -- writes --------------------------------------------------------------------------------------
def put(key: Key, value: Key, expected: int | None) -> CallSpec[Written]:
    if expected is None:
        return CallSpec(("put", as_bytes(key), as_bytes(value)), _written)
    return CallSpec(("put", as_bytes(key), as_bytes(value), expected), _written)


def lease_id(lease: HasId | int) -> int:
    found = getattr(lease, "id", lease)
    if isinstance(found, int):
        return found
    raise TypeError(f"`lease` must be a lease or its id, not {lease!r}; for hex use int(text, 16)")


def ttl_ms(ttl: float) -> int:
    """Convert a TTL from seconds. Raises `Invalid` unless it is positive; a node raises it to
    at least 2 s."""
    if not 0 < as_seconds("ttl", ttl) <= MAX_LEASE_TTL_MS / 1_000:
        raise Invalid(
            Code.BAD_REQUEST, f"a TTL is a number of seconds above 0 and up to 9e9, not {ttl!r}"
        )
    return round(ttl * 1_000)


def add(key: Key, by: int) -> CallSpec[int]:
    return CallSpec(("add", as_bytes(key), by), _result)


def copy(prefix: Key, to: Key, move: bool) -> CallSpec[int]:
    return CallSpec(("copy", as_bytes(prefix), as_bytes(to), move), _result)


def grant(lease: int, ttl: float) -> CallSpec[int]:
    return CallSpec(("grant", lease, ttl_ms(ttl)), lambda _response: lease)


def renew(lease: HasId | int) -> CallSpec[float]:
    return CallSpec(("renew", lease_id(lease)), lambda response: response[0] / 1_000)


def revoke(lease: HasId | int) -> CallSpec[int]:
    return CallSpec(("revoke", lease_id(lease)), _result)


def delete(key: Key, expected: int | None) -> CallSpec[Deleted]:
    return CallSpec(("delete", as_bytes(key), expected), _deleted)


def delete_range(start: Key, end: Key, limit: int | None) -> CallSpec[Deleted]:
    return CallSpec(("delete_range", as_bytes(start), as_bytes(end), limit), _range_deleted)


def delete_prefix(prefix: Key) -> CallSpec[Deleted]:
    """Delete the first keys with this prefix. Repeat it while the result has `more`."""
    return delete_range(prefix, end_of_prefix(as_bytes(prefix)), None)


def compact(revision: int | None, keep: int | None) -> CallSpec[int]:
    return CallSpec(("compact", revision, keep), lambda response: int(response[0][0]))


def _written(response: CallResult) -> Written:
    result, revision, node = response
    return Written(revision, result, node)


def _deleted(response: CallResult) -> Deleted:
    result, revision, node = response
    return Deleted(revision, int(result > 0), False, node)


def _range_deleted(response: CallResult) -> Deleted:
    (count, more), revision, node = response[0][:2], *response[1:]
    return Deleted(revision, count, more, node)


# -- reads ---------------------------------------------------------------------------------------
def get(key: Key, consistency: str, revision: int | None = None) -> CallSpec[Item | None]:
    name = as_bytes(key)

    def read(response: CallResult) -> Item | None:
        found = response[0]
        return None if found is None else Item(name, *found[:7])

    op = "get", name, serializable_flag(consistency)
    return CallSpec((*op, revision) if revision else op, read)


def page(prefix: Key | None, consistency: str, options: PageOptions) -> CallSpec[Page]:
    given = {k: as_bytes(v) if isinstance(v, str) else v for k, v in options.items() if v}
    if prefix is not None:
        if given.keys() & {"start", "end"}:
            raise Invalid(Code.BAD_REQUEST, "a prefix excludes `start` and `end`")
        given |= {"start": as_bytes(prefix), "end": end_of_prefix(as_bytes(prefix))}
    return CallSpec(operation("list", serializable=serializable_flag(consistency), **given), _page)


def keys_after(previous: Page | None, start: bytes, end: bytes) -> CallSpec[Page]:
    """The next page of a range, with leases but without values, as large as a transaction."""
    options = PageOptions(start=start, end=end, keys_only=True, full=True, limit=MAX_TXN_KEYS)
    options["token"] = previous.token if previous else None
    return page(None, LINEARIZABLE, options)


def _page(response: CallResult) -> Page:
    items, count, token = response[0][:3]
    return Page(tuple(Item(*x[:8]) for x in items), count, response[1], token, *response[0][3:4])


def history(key: Key, consistency: str, token: bytes) -> CallSpec[Part[Event]]:
    op = operation(
        "history", key=as_bytes(key), token=token, serializable=serializable_flag(consistency)
    )
    return CallSpec(op, _part_of(parse_event))


def leases(lease: int, consistency: str, token: bytes) -> CallSpec[Part[LeaseInfo]]:
    """All leases if `lease` is 0, else that one with some of its keys."""
    return CallSpec(("leases", lease, token, serializable_flag(consistency)), _part_of(_lease_info))


def _lease_info(fields: tuple[Any, ...]) -> LeaseInfo:
    lease, ttl_ms, left_ms, owner, count, keys = fields[:6]
    return LeaseInfo(lease, ttl_ms / 1_000, left_ms / 1_000, owner, count, keys)


def space(prefix: Key, depth: int, consistency: str, token: bytes) -> CallSpec[Part[SpaceRow]]:
    op = "space", as_bytes(prefix), depth, token, serializable_flag(consistency)
    return CallSpec(op, _part_of(lambda fields: SpaceRow(*fields[:4])))


def _part_of(read: Callable[[Any], T]) -> Callable[[CallResult], Part[T]]:
    """Return a function that reads a result of elements and a token; `read` reads an element."""
    return lambda response: ([read(element) for element in response[0][0]], response[0][1])


# -- access --------------------------------------------------------------------------------------
def access(consistency: str) -> CallSpec[AccessList]:
    return CallSpec(("access", serializable_flag(consistency)), _access_list)


def _access_list(response: CallResult) -> AccessList:
    facts = response[0]
    names = {row[0]: tuple(Grant(*each[:4]) for each in row[1]) for row in facts["names"]}
    revoked = tuple(Revocation(*each[:6]) for each in facts["revoked"])
    users = tuple(User(*each[:6]) for each in facts["users"])
    return AccessList(facts["required"], names, revoked, users, facts["version"])


def change_access(op: str, *values: Any) -> CallSpec[bool]:
    # A revocation is sent without a session, so it cannot share a message with the others.
    return CallSpec((op, *values), _result, kind=ALONE if op == "access_revoke" else ACCESS)


def change_grants(op: str, name: str, read: Prefixes, write: Prefixes) -> list[CallSpec[bool]]:
    """One call for each prefix."""
    return [
        change_access(op, name, as_bytes(prefix), is_write)
        for is_write, given in ((False, read), (True, write))
        for prefix in ([given] if isinstance(given, str | bytes) else given)
    ]


# -- the cluster ---------------------------------------------------------------------------------
def members() -> CallSpec[ClusterInfo]:
    return CallSpec(("members",), _result)


def execute(op: str, values: tuple[Any, ...], kwargs: dict[str, Any]) -> CallSpec[Any]:
    """Any operation, with arguments in their order or by name."""
    if op not in OPERATIONS:
        raise TypeError(f"there is no operation {op!r}")
    names = [each.name for each in OPERATIONS[op].arguments[: len(values)]]
    if len(names) < len(values):
        raise TypeError(f"{op} has only {len(names)} arguments")
    kwargs = dict(**dict(zip(names, values, strict=True)), **kwargs)
    kind = ALONE if kwargs.get("keep_value") else None
    wait_ms = kwargs.get("wait_ms")
    wait_us = wait_ms * MS if op == "watch" and type(wait_ms) is int else 0
    return CallSpec(operation(op, **kwargs), _result, None, kind, wait_us)


def state_hash(index: int, consistency: str) -> CallSpec[StateHash]:
    return CallSpec(("hash", index, serializable_flag(consistency)), _named("index", "hash"))


def snapshot_part(fields: dict[str, Any], consistency: str) -> CallSpec[SnapshotPart]:
    op = operation("snapshot", serializable=serializable_flag(consistency), **fields)
    return CallSpec(op, _named("versions", "next", "of"))


def status(endpoint: int | None) -> CallSpec[NodeStatus]:
    return CallSpec(("status",), _result, endpoint)


def tail(fields: dict[str, Any]) -> CallSpec[TailPage]:
    """Read the entries that a node has applied. `fields` are the arguments of `tail` in
    docs/protocol.md."""
    known = {k: as_bytes(v) if k == "prefix" else v for k, v in fields.items()}
    return CallSpec(operation("tail", **{"committed": True, **known}), _result)


def _result(response: CallResult) -> Any:
    return response[0]


def _named(*names: str) -> Callable[[CallResult], Any]:
    """Return a function that gives the parts of a result these names."""
    return lambda response: dict(zip(names, response[0], strict=False))
