"""Client methods that need several calls, written once for `Client` and `AsyncClient`.

A procedure is a generator. When it yields a `CallSpec`, the client makes that call and sends it the
result. Anything else that it yields goes to the application.
"""

from collections import deque
from collections.abc import Callable, Generator
from typing import Any

from dkv.client import calls
from dkv.client.calls import CallSpec, Key, T, as_bytes, may_be_old
from dkv.client.results import Event, Item, LeaseInfo, Page, Written, event_of
from dkv.client.txn import Do, If, transact
from dkv.errors import Code, ConditionFailed, Invalid
from dkv.limits import KIB, TXN_KEYS_MAX, TXN_LIST_MAX, first_within
from dkv.wire.operations import end_of_prefix

Procedure = Generator[CallSpec[Any] | T, Any, None]
Difference = tuple[Item | None, Item | None]
_NEWEST = calls.LEVELS[0]
_REVERT_BYTES = 256 * KIB  # per transaction


def update(
    key: Key, change: Callable[[bytes | None], Key | None], tries: int
) -> Procedure[Written]:
    for _ in range(tries):
        item = yield calls.get(key, _NEWEST)
        value = change(item and item.value)
        written = yield _replace(key, item, value, item.lease if item else 0)
        if written:
            yield written
            return
    words = f"other clients changed the key during each of {tries} tries: allow more, or use a lock"
    raise ConditionFailed(Code.CONDITION_FAILED, words)


def revert(key: Key, revision: int) -> Procedure[Written]:
    _check_revision(revision)
    old = yield calls.get(key, _NEWEST, revision)
    item = yield calls.get(key, _NEWEST)
    if old and item and item.lease not in (0, old.lease):
        raise _leased(item, f"put the value that it had at revision {revision}")
    written = yield _replace(key, item, old and old.value, old.lease if old else 0)
    if not written:
        raise ConditionFailed(Code.CONDITION_FAILED, "the key has just changed: look at it again")
    yield written


def copy(prefix: Key, to: Key, move: bool) -> Procedure[int]:
    """Look at the keys that a copy would overwrite, then copy."""
    request, prefix, to = calls.copy(prefix, to, move), as_bytes(prefix), as_bytes(to)
    leases: dict[bytes, int] = {}  # that the copies will have
    page = None
    while page is None or (page.token and len(leases) <= TXN_KEYS_MAX):
        page = yield _keys(prefix, token=page and page.token)
        leases |= {to + x.key[len(prefix) :]: x.lease if move else 0 for x in page.items}
    page = None
    while 0 < len(leases) <= TXN_KEYS_MAX and (page is None or page.token):
        end = end_of_prefix(max(leases))  # no longer than a key may be
        page = yield _keys(start=min(leases), end=end, token=page and page.token)
        for item in page.items:
            if item.lease and item.lease != leases.get(item.key, item.lease):
                raise _leased(item, "use the transaction's `copy`, which overwrites it")
    yield (yield request)


def _keys(prefix: bytes | None = None, **options: Any) -> CallSpec[Page]:
    options |= {"keys_only": True, "full": True, "limit": TXN_KEYS_MAX}
    return calls.page(prefix, _NEWEST, options)


def _leased(item: Item, instead: str) -> ConditionFailed:
    """Return the error of a write that would take a key from its lease."""
    key = item.key.decode(errors="backslashreplace")
    words = f"this would take {key!r} from its lease {item.lease:x}, so nothing was changed"
    error = ConditionFailed(Code.CONDITION_FAILED, f"{words}: delete that key first, or {instead}")
    error.key_revision = item.key_revision
    return error


def _replace(
    key: Key, item: Item | None, value: Key | None, lease: int
) -> CallSpec[Written | None]:
    """Put or delete a key if it still is `item`. The result is None if it is not."""
    do = Do.delete(key) if value is None else Do.put(key, value, lease=lease)
    request = transact(Do.txn([If.revision(key) == (item.key_revision if item else 0)], [do]))

    def read(answer: Any) -> Written | None:
        outcome = request.read(answer)
        return Written(answer[1], outcome.revision, answer[2]) if outcome else None

    return CallSpec(request.op, read, kind=request.kind)


def revert_prefix(prefix: Key, revision: int) -> Procedure[int]:
    changed: list[Difference] = []
    steps, result = diff(prefix, revision, 0, _NEWEST), None
    while (step := next_step(steps, result)) is not END:
        if isinstance(step, CallSpec):
            result = yield step
        elif not any(item and item.lease for item in step):
            changed.append(step)
    done = 0
    while part := first_within(_REVERT_BYTES, changed[done : done + TXN_LIST_MAX], _bytes_of):
        when = [
            If.revision(_key_of((old, new))) == (new.key_revision if new else 0)
            for old, new in part
        ]
        then = [
            Do.put(old.key, old.value) if old else Do.delete(_key_of((old, new)))
            for old, new in part
        ]
        if not (yield transact(Do.txn(when, then))):
            words = f"a key has just changed; {done} of {len(changed)} were reverted. Try again"
            raise ConditionFailed(Code.CONDITION_FAILED, words)
        done += len(part)
    yield done


def _key_of(pair: Difference) -> bytes:
    return next(item.key for item in pair if item)


def _bytes_of(pair: Difference) -> int:
    return 2 * len(_key_of(pair)) + len((pair[0] and pair[0].value) or b"")


def diff(prefix: Key, first: int, second: int, level: str) -> Procedure[Difference]:
    """Merge two lists, with one page of each in memory."""
    _check_revision(first)
    sides: tuple[deque[Item], ...] = deque(), deque()
    following: list[dict[str, Any]] = [{"revision": first}, {"revision": second}]
    while True:
        for side, items in enumerate(sides):
            while following[side] and not items:
                page = yield calls.page(prefix, level, {"full": True, **following[side]})
                items.extend(page.items)
                following[side] = {"token": page.token} if page.token else {}
        if not any(sides):
            return
        key = min(items[0].key for items in sides if items)
        old, new = (items.popleft() if items and items[0].key == key else None for items in sides)
        if not (old and new and (old.value, old.lease) == (new.value, new.lease)):
            yield old, new


def _check_revision(revision: int) -> None:
    if not isinstance(revision, int):
        raise TypeError(f"a revision is an int, not {revision!r}")
    if revision < 1:
        raise Invalid(Code.BAD_REQUEST, f"revisions begin at 1, so there is no revision {revision}")


def history(key: Key, level: str) -> Procedure[Event]:
    token = None
    while token != b"":
        asked = as_bytes(key), None, token, may_be_old(level)
        versions, token, *_more = yield calls.ask("history", asked, {})
        for version in versions:
            yield event_of(version)


def leases(level: str) -> Procedure[LeaseInfo]:
    token = None
    while token != b"":
        rows, token, *_more = yield calls.ask("leases", (0, token, may_be_old(level)), {})
        for row in rows:
            yield _info_of(row, row[5])


def lease_info(lease: int, level: str) -> Procedure[LeaseInfo | None]:
    rows: Any = ()
    token, keys = None, ()
    while lease and token != b"":
        rows, token, *_more = yield calls.ask("leases", (lease, token, may_be_old(level)), {})
        keys += rows[0][5] if rows else ()
    yield _info_of(rows[0], keys) if rows else None


def _info_of(row: tuple[Any, ...], keys: tuple[bytes, ...]) -> LeaseInfo:
    lease, ttl_ms, left_ms, owner, count = row[:5]
    return LeaseInfo(lease, ttl_ms / 1_000, left_ms / 1_000, owner, count, keys)


END = object()


def next_step(procedure: Procedure[Any], result: Any) -> Any:
    """Send a procedure the result of its last call. Returns what it yields next, or `END`."""
    try:
        return procedure.send(result)
    except StopIteration:
        return END
