"""The immutable contents of a cache, and how watch events turn them into the next contents.

A cache publishes each state by replacing one reference. Readers in other threads therefore need no
lock, and can neither see half of an update nor delay the thread that renews leases.

Copying the whole dictionary would make each update O(n), and a library's persistent map would be
another compiled dependency.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, ValuesView
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isqrt
from typing import TYPE_CHECKING, NamedTuple

from dkv._compat.failures import find_exit
from dkv._errors import DkvError
from dkv._running_work import NameFilter, classify_version
from dkv._text.missing_attribute import MissingAttribute
from dkv.client import Event
from dkv.lowlevel import parse_lock_name
from dkv.recipes._base import to_text

_INSTANCE_ID = re.compile(rb"/[0-9a-f]{16}\Z")

REVISION_ADVICE = "use `store_revision`. For `expected`, read the key with the client's `get`"
_MAX_NAMED_KEYS = 5


class DecodeFailed(DkvError):
    """A cache cannot start, because `decode` rejects the stored value of a key.

    The message names the keys and the types of their errors, but no value.

    Attributes:
        errors: For each of these keys, the exception that `decode` raised. It may quote the value.
    """

    errors: Mapping[str, Exception]


class CacheEntry[T](NamedTuple):
    """A stored value, and the result of decoding it."""

    encoded: bytes
    decoded: T


@dataclass(frozen=True, repr=False)
class CacheTable[T]:
    """An immutable map of entries, which shares most of its memory with its earlier versions.

    An update copies only `recent`, which is merged into a copy of `base` when it exceeds the square
    root of that map's size. This makes the amortised cost of an update O(sqrt(n)).

    Attributes:
        base: The entries as of the last merge.
        recent: The changes since then. None marks a deleted key.
        size: The number of keys.
    """

    base: dict[str, CacheEntry[T]] = field(default_factory=dict)
    recent: dict[str, CacheEntry[T] | None] = field(default_factory=dict)
    size: int = 0

    def get(self, key: str) -> CacheEntry[T] | None:
        """Return a key's entry, if it has one."""
        return self.recent[key] if key in self.recent else self.base.get(key)

    def merged(self) -> dict[str, CacheEntry[T]]:
        """Return all entries in a new dictionary."""
        entries = self.base.copy()
        for key, entry in self.recent.items():
            if entry is None:
                entries.pop(key, None)
            else:
                entries[key] = entry
        return entries

    @cached_property
    def sorted_values(self) -> tuple[T, ...]:
        """The decoded values, sorted by key."""
        entries = self.merged()
        return tuple([entries[key].decoded for key in sorted(entries)])

    def updated(self, changes: dict[str, CacheEntry[T] | None]) -> CacheTable[T]:
        """Return a table that includes these changes."""
        growth = sum(bool(entry) - bool(self.get(key)) for key, entry in changes.items())
        table = replace(self, recent=self.recent | changes, size=self.size + growth)
        if len(table.recent) > isqrt(len(table.base)):
            return CacheTable(base=table.merged(), size=table.size)
        return table

    def changes_since(self, earlier: CacheTable[T]) -> dict[str, CacheEntry[T] | None]:
        """Return the changes that turn another table into this one. This reads all entries."""
        draft = _Draft(earlier)
        for key, entry in (dict.fromkeys(earlier.merged()) | self.merged()).items():
            draft.set(key, entry)
        return draft.changes


class CacheSnapshot[T](Mapping[str, T]):
    """The contents of a cache at one revision: a mapping that never changes, sorted by key.

    Attributes:
        store_revision: The store's revision.
    """

    def __init__(self, table: CacheTable[T], revision: int) -> None:
        self.store_revision = revision
        self._table = table

    if not TYPE_CHECKING:
        revision = MissingAttribute(REVISION_ADVICE)

    def __getitem__(self, key: str) -> T:
        if entry := self._table.get(key):
            return entry.decoded
        raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._table.merged()))

    def __len__(self) -> int:
        return self._table.size

    def values(self) -> ValuesView[T]:
        """Return the values, sorted by key."""
        return _SnapshotValues(self, self._table)

    def __repr__(self) -> str:
        # The values may be secrets.
        return f"<CacheSnapshot of {len(self)} keys at revision {self.store_revision}>"


class _SnapshotValues[T](ValuesView[T]):
    """A view that does not sort and look up the keys again for each iteration."""

    def __init__(self, snapshot: CacheSnapshot[T], table: CacheTable[T]) -> None:
        super().__init__(snapshot)
        self._table = table

    def __iter__(self) -> Iterator[T]:
        return iter(self._table.sorted_values)


@dataclass(frozen=True)
class CacheChange[T]:
    """The effect of one or more whole revisions on a cache.

    Attributes:
        snapshot: The contents after the change.
        updated: The keys that are new or have another value, sorted.
        deleted: The keys that are gone, sorted.
    """

    snapshot: CacheSnapshot[T]
    updated: tuple[str, ...]
    deleted: tuple[str, ...]

    @property
    def store_revision(self) -> int:
        """The revision of the snapshot."""
        return self.snapshot.store_revision

    if not TYPE_CHECKING:
        revision = MissingAttribute(REVISION_ADVICE)


@dataclass(frozen=True)
class CacheState[T]:
    """What a cache knows at one revision.

    Attributes:
        values: The last valid value of each key.
        errors: The errors of the keys whose stored value is invalid.
        revision: The store's revision.
        blocking_keys: The invalid settings. While there are any, the application must not
            see `values`, in which they would be missing or older than their neighbours.
        served: The values at the last revision that had no blocking keys, if there was one.
        served_revision: That revision.
    """

    values: CacheTable[T] = field(default_factory=CacheTable)
    errors: CacheTable[Exception] = field(default_factory=CacheTable)
    revision: int = 0
    blocking_keys: frozenset[str] = frozenset()
    served: CacheTable[T] | None = None
    served_revision: int = 0

    def snapshot(self, description: str) -> CacheSnapshot[T]:
        """Return what is served, or raise `DecodeFailed`. `description` names the cache."""
        if self.served is not None:
            return CacheSnapshot(self.served, self.served_revision)
        failure = DecodeFailed(
            f"{description} cannot start, because {self.describe_block()}; store a valid value or "
            "delete the key. To start without such keys, pass `skip_invalid=True`"
        )
        all_errors = CacheSnapshot(self.errors, self.revision)
        failure.errors = {key: all_errors[key] for key in sorted(self.blocking_keys)}
        raise failure

    def describe_block(self) -> str:
        """Name the blocking keys, and only the types of their errors, which may quote values."""
        errors = CacheSnapshot(self.errors, self.revision)
        keys = sorted(self.blocking_keys)
        named = ", ".join(
            f"{key!r} ({type(errors[key]).__name__})" for key in keys[:_MAX_NAMED_KEYS]
        )
        if len(keys) > _MAX_NAMED_KEYS:
            named += f" and {len(keys) - _MAX_NAMED_KEYS:,} more"
        return f"`decode` rejects the value of {named}"


class DecodeFailure(NamedTuple):
    """A put whose value is invalid.

    Attributes:
        key: The text after the prefix.
        revision: The revision of the put.
        error: What `decode` raised. Anything but an `Exception` is the cause of a `RuntimeError`.
        error_name: The name of the type that `decode` raised.
        is_internal: Whether the key belongs to a queue, a lock or a schedule, so nobody can fix it.
    """

    key: str
    revision: int
    error: Exception
    error_name: str
    is_internal: bool


class _Draft[T]:
    """The pending changes of a table. A change that restores the table's value is dropped."""

    def __init__(self, table: CacheTable[T]) -> None:
        self.table = table
        self.changes: dict[str, CacheEntry[T] | None] = {}

    def get(self, key: str) -> CacheEntry[T] | None:
        return self.changes.get(key, self.table.get(key))

    def has_value(self, key: str, encoded: bytes) -> bool:
        entry = self.get(key)
        return entry is not None and entry.encoded == encoded

    def set(self, key: str, entry: CacheEntry[T] | None) -> None:
        original = self.table.get(key)
        if (original and original.encoded) == (entry and entry.encoded):
            self.changes.pop(key, None)
        else:
            self.changes[key] = entry

    def commit(self) -> CacheTable[T]:
        return self.table.updated(self.changes) if self.changes else self.table


class StateBuilder[T]:
    """Builds the state that follows from a batch of watch events.

    Args:
        state: The state before the batch.
        prefix: The cache's prefix.
        decode: The application's function.
        can_exit: Whether `sys.exit` in `decode` can end the program. If not, it is an error of its
            key, like anything else but Ctrl-C, which says nothing about the value.
        is_strict: Whether an invalid setting blocks the new state.

    Attributes:
        failures: The invalid values that were not known before.
    """

    def __init__(
        self,
        state: CacheState[T],
        prefix: bytes,
        decode: Callable[[bytes], T],
        *,
        can_exit: bool = True,
        is_strict: bool = False,
    ) -> None:
        self.failures: list[DecodeFailure] = []
        self._values = _Draft(state.values)
        self._errors = _Draft(state.errors)
        self._prefix = prefix
        self._decode = decode
        self._can_exit = can_exit
        self._is_strict = is_strict
        self._previous = state
        self._blocking_keys = set(state.blocking_keys)
        # The revision whose events are being applied. The keys that follow a reset have none.
        self._revision: int | None = 0
        # The last whole revision that has no blocking keys, and the changes that lead back to it.
        self._valid_revision: int | None = None
        self._undo: dict[str, CacheEntry[T] | None] = {}
        # After a reset, the keys that have not been delivered again. They are deleted only at the
        # end, because a key that returns with an invalid value must keep its last valid one.
        self._vanished: set[str] = set()

    def add(self, events: Iterable[Event]) -> None:
        """Apply the next events. A reset can only be the first event of a batch."""
        for event in events:
            key = to_text(event.key.removeprefix(self._prefix))
            if event.kind == "reset":
                self._revision = None
                self._vanished = {*self._values.table.merged(), *self._errors.table.merged()}
            elif event.kind == "delete":
                self._begin_change(key, event)
                self._delete(key)
            elif event.kind == "put":
                self._begin_change(key, event)
                self._vanished.discard(key)
                self._put(key, event)

    def finish(self, revision: int) -> tuple[CacheState[T], CacheChange[T] | None]:
        """Return the new state, and how it differs from what the application has seen, if so."""
        for key in self._vanished:
            self._delete(key)
        values = self._values.commit()
        served, served_revision = self._previous.served, self._previous.served_revision
        if not self._blocking_keys:
            served, served_revision = values, revision
        elif self._valid_revision is not None:
            served, served_revision = values.updated(self._undo), self._valid_revision
        errors = self._errors.commit()
        blocking_keys = frozenset(self._blocking_keys)
        state = CacheState(values, errors, revision, blocking_keys, served, served_revision)
        return state, self._find_change(served, served_revision)

    def _find_change(self, served: CacheTable[T] | None, revision: int) -> CacheChange[T] | None:
        seen = self._previous.served
        if served is None or served is seen:
            return None
        changes = self._values.changes
        if self._blocking_keys or self._previous.blocking_keys:
            changes = served.changes_since(seen or CacheTable())
        if not changes and seen is not None:
            return None
        return CacheChange(
            snapshot=CacheSnapshot(served, revision),
            updated=tuple(sorted(key for key, entry in changes.items() if entry)),
            deleted=tuple(sorted(key for key, entry in changes.items() if not entry)),
        )

    def _begin_change(self, key: str, event: Event) -> None:
        """Keep the way back, so that an invalid revision does not hold up the earlier ones."""
        if self._revision is None:
            return
        if event.mod_revision != self._revision and not self._blocking_keys:
            self._valid_revision = event.mod_revision - 1
            self._undo.clear()
        self._revision = event.mod_revision
        self._undo.setdefault(key, self._values.get(key))

    def _delete(self, key: str) -> None:
        self._values.set(key, None)
        self._errors.set(key, None)
        self._blocking_keys.discard(key)

    def _put(self, key: str, event: Event) -> None:
        encoded = event.value or b""
        if not self._errors.has_value(key, encoded):
            self._errors.set(key, None)
            if not self._values.has_value(key, encoded):
                self._decode_value(key, encoded, event)
        # Even if the value is the same, the key may have gained or lost a lease.
        if self._is_strict and self._errors.get(key) and _is_setting(self._prefix, event):
            self._blocking_keys.add(key)
        else:
            self._blocking_keys.discard(key)

    def _decode_value(self, key: str, encoded: bytes, event: Event) -> None:
        try:
            self._values.set(key, CacheEntry(encoded, self._decode(encoded)))
        except BaseException as raised:
            exit_ = find_exit(raised)
            if isinstance(exit_, KeyboardInterrupt) or (exit_ is not None and self._can_exit):
                raise
            _drop_tracebacks(raised)
            error = _as_exception(raised)
            self._errors.set(key, CacheEntry(encoded, error))
            name = type(raised).__name__
            is_internal = _is_internal(self._prefix, event)
            self.failures.append(DecodeFailure(key, event.mod_revision, error, name, is_internal))


def _is_internal(prefix: bytes, event: Event) -> bool:
    """Return True for running work, except instances, whose values the application chooses."""
    return bool(
        NameFilter(prefix).leaves_alone(event.key)
        or parse_lock_name(event.key, event.lease)
        or classify_version(event) == "schedule"
    )


def _is_setting(prefix: bytes, event: Event) -> bool:
    """Return False for running work, such as a lock or a job, and for Consul's folders."""
    kind = classify_version(event)
    if kind == "leased" and not _has_generated_name(event):
        # It may be an override with a TTL, whose invalid value must not silently give the default.
        kind = ""
    is_work = kind or NameFilter(prefix).leaves_alone(event.key)
    is_folder = event.key.endswith(b"/") and not event.value
    return not (is_work or is_folder)


def _has_generated_name(event: Event) -> bool:
    """Return whether a key is named like a lock, after its lease, or like an instance."""
    return event.key.endswith(b"%x" % event.lease) or bool(_INSTANCE_ID.search(event.key))


def _as_exception(error: BaseException) -> Exception:
    if isinstance(error, Exception):
        return error
    wrapper = RuntimeError(f"`decode` raised {type(error).__name__}")
    wrapper.__cause__ = error
    return wrapper


def _drop_tracebacks(error: BaseException) -> None:
    """Keep a stored error and its causes from holding on to the builder, and so to older states."""
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()  # Causes can form a cycle.
    while pending:
        if (linked := pending.pop()) is not None and id(linked) not in seen:
            seen.add(id(linked))
            BaseException.with_traceback(linked, None)  # A frozen dataclass forbids assignment.
            pending += linked.__cause__, linked.__context__
            if isinstance(linked, BaseExceptionGroup):
                pending += linked.exceptions
