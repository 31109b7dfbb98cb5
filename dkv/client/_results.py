"""The types that client methods build from the results in `dkv._protocol.results`.

All results follow the same rules, which docs/python.md promises:

- They are frozen, and not tuples, so that a release can add fields. Only `Difference` is one.
- `mod_revision` is a key's revision, and `store_revision` the store's. None has a `revision`.
- A result is false if the call found nothing or did nothing of what it was asked to do.
"""

import json
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, Self

from msgspec import Struct

from dkv._protocol.results import Item
from dkv._text.missing_attribute import MissingAttribute

_STORE_REVISION_ADVICE = "use `store_revision`, or for `expected`, the key's `mod_revision`"
_RESUME_ADVICE = "to resume a watch, pass it `cursor=watch.cursor`"


class Written(Struct, frozen=True, gc=False):
    """The result of a write to one key. It is false if there was nothing to write.

    Attributes:
        mod_revision: The revision of the write. Use it for `expected`, or to watch later changes.
            It is 0 if `update` or `revert` was to delete a key that did not exist.
        node: The name of the node that responded.
    """

    mod_revision: int
    node: str

    def __bool__(self) -> bool:
        return self.mod_revision != 0

    if not TYPE_CHECKING:
        revision = MissingAttribute("use `mod_revision`")


class Deleted(Struct, frozen=True, gc=False):
    """The result of deleting one key. It is false if the key did not exist.

    Attributes:
        count: The number of deleted keys: 1 or 0.
        store_revision: The revision of the deletion, or one at which the key did not exist.
        node: The name of the node that responded.
    """

    count: int
    store_revision: int
    node: str

    def __bool__(self) -> bool:
        return self.count != 0

    if not TYPE_CHECKING:
        revision = MissingAttribute(
            "use `store_revision`. To create the key again, pass `expected=0`"
        )


class Outcome(Struct, frozen=True):
    """The result of a transaction. It is false if a condition failed.

    Attributes:
        succeeded: Whether all conditions held, so that the `then` branch was executed.
        results: One result per operation of the executed branch. See the methods of `Do`.
        store_revision: The store's revision right after the transaction. It is the `mod_revision`
            of the keys that the transaction wrote, and of no others.
    """

    succeeded: bool
    results: tuple[Any, ...]
    store_revision: int

    def __bool__(self) -> bool:
        return self.succeeded

    if not TYPE_CHECKING:
        revision = MissingAttribute(_STORE_REVISION_ADVICE)
        mod_revision = MissingAttribute(
            "take it from the operation's result, as in `results[0].mod_revision`"
        )


class _ItemPair(NamedTuple):
    old: Item | None
    new: Item | None


class Difference(_ItemPair):
    """Two states of one key. It will always be the pair `old, new`, so you can unpack it.

    It equals the plain tuple `(old, new)`. Two differences are equal only if their `author` and
    `timestamp_ms` match too.

    Attributes:
        old: The item at the first revision, or None if the key did not exist. In a `ChangePlan`,
            the current item.
        new: The item at the second revision, likewise. In a `ChangePlan`, its `value` is what will
            be written.
        author: The client that last put or deleted the key, up to the later of the two revisions.
            It is empty if that is not known, or if the key's lease expired.
        timestamp_ms: The time of that change, in Unix milliseconds, or 0 if it is not known.
    """

    author: str = ""
    timestamp_ms: int = 0

    def __new__(
        cls, old: Item | None, new: Item | None, author: str = "", timestamp_ms: int = 0
    ) -> Self:
        self = tuple.__new__(cls, (old, new))
        # A subclass of tuple cannot have slots.
        vars(self).update(author=author, timestamp_ms=timestamp_ms)
        return self

    @property
    def key(self) -> bytes:
        """The key."""
        item = self.old or self.new
        assert item is not None
        return item.key

    def _all_fields(self) -> dict[str, Any]:
        return self._asdict() | {"author": self.author, "timestamp_ms": self.timestamp_ms}

    def _replace(self, /, **changes: Any) -> Self:
        return type(self)(**self._all_fields() | changes)

    __replace__ = _replace

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError("immutable type: 'Difference'")

    def __delattr__(self, name: str) -> NoReturn:
        raise AttributeError("immutable type: 'Difference'")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Difference):
            return self._all_fields() == other._all_fields()
        return super().__eq__(other)

    __ne__ = object.__ne__  # That of a tuple does not call `__eq__`.
    __hash__ = tuple.__hash__

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self._all_fields().items())
        return f"Difference({fields})"


def to_difference(
    old: Item | None, new: Item | None, last: Item | Event | Difference | None
) -> Difference:
    """Build a difference that has the author and time of the change `last`, if that is known."""
    if last is None:
        return Difference(old, new)
    return Difference(old, new, last.author, last.timestamp_ms)


class HistoryCut(Struct, frozen=True, gc=False):
    """Keys whose history begins later than that of the others under a prefix.

    Attributes:
        prefix: Their prefix, or the key itself.
        single_key: Whether `prefix` is a single key.
        store_revision: The oldest revision at which they can all be read.
        timestamp_ms: A time from which they can all be read, in Unix milliseconds, or 0.
    """

    prefix: bytes
    single_key: bool
    store_revision: int
    timestamp_ms: int


class HistoryStart(Struct, frozen=True, gc=False):
    """Where the history of a key or a prefix begins. It is false if it has lost nothing.

    Attributes:
        store_revision: The oldest revision at which all its keys can be read, or 0 for any.
        timestamp_ms: A time from which they can all be read, in Unix milliseconds. It is 0 if the
            revision comes from etcd.
        cuts: If the keys do not all share that start, those that have lost something, in order.
    """

    store_revision: int
    timestamp_ms: int
    cuts: tuple[HistoryCut, ...] = ()

    def __bool__(self) -> bool:
        return self.store_revision != 0

    if not TYPE_CHECKING:
        revision = MissingAttribute("use `store_revision`")


class Page(Struct, frozen=True, gc=False):
    """One page of a key range. It is false if neither it nor a later page has keys.

    Attributes:
        items: The items, sorted by key.
        count: The number of keys in this page, or in the range with the option `count_only`.
        store_revision: The revision at which the page was read.
        token: The token for the next page. It is empty on the last page.
        total: With the option `total`, the number of keys in this page and all later pages.
    """

    items: tuple[Item, ...]
    count: int
    store_revision: int
    token: bytes
    total: int | None = None

    def __bool__(self) -> bool:
        return bool(self.count or self.token)

    if not TYPE_CHECKING:
        revision = MissingAttribute(_STORE_REVISION_ADVICE)


class LeaseInfo(Struct, frozen=True, gc=False):
    """The cluster's view of a lease.

    Attributes:
        id: The lease id.
        ttl: The granted time to live, in seconds.
        remaining: Seconds until it expires. This may be a second too high, so only display it.
        owner: The certificate name of the client that was granted the lease. It is empty if the
            lease was imported from etcd.
        count: The number of attached keys.
        keys: The attached keys. `Client.leases` returns only the first four.
    """

    id: int
    ttl: float
    remaining: float
    owner: str
    count: int
    keys: tuple[bytes, ...]


class Response(Struct, frozen=True):
    """The result of `Client.execute`.

    Attributes:
        result: The operation's raw result, as docs/protocol.md describes it.
        store_revision: The store's revision when the node responded. It may be the revision of a
            later write in the same message.
    """

    result: Any
    store_revision: int

    if not TYPE_CHECKING:
        revision = MissingAttribute(_STORE_REVISION_ADVICE)


class Event(Struct, frozen=True, gc=False):
    """A change of a key, or a notification from a watch.

    To resume a watch after an event, use the watch's `cursor`. Unlike a revision, it also works
    between two events of one transaction.

    Attributes:
        kind: "put", "delete", "reset" or "progress". A reset means that changes were missed, so
            discard all cached keys; the current keys follow as puts. A progress event means that
            every change up to `store_revision` has been delivered. Neither has a key.
        key: The key that changed.
        value: The new value, or None for a delete, or if only keys were requested.
        mod_revision: The revision at which the key changed, or 0 if there is no key.
        create_revision: The revision that created the key.
        version: The number of puts since the key was created.
        author: The certificate name of the client that made the change. It is empty if the key's
            lease expired.
        timestamp_ms: The wall-clock time of the change, in Unix milliseconds.
        lease: For a put, the key's lease. For a delete, the lease whose expiry or revocation
            caused it. Otherwise 0.
        prev_kv: The item before the change, if the watch has the option `prev_kv`.
        last: Whether this is the last event of its `store_revision`. If so, the events up to here
            add up to the state that the store had at that revision.
        store_revision: The store's revision that the event belongs to. For a change, it equals
            `mod_revision`. For a reset and the initial keys, it is the revision that they were
            read at.
    """

    kind: str
    key: bytes = b""
    value: bytes | None = None
    mod_revision: int = 0
    create_revision: int = 0
    version: int = 0
    author: str = ""
    timestamp_ms: int = 0
    lease: int = 0
    prev_kv: Item | None = None
    last: bool = True
    store_revision: int = 0

    @property
    def text(self) -> str | None:
        """The new value, decoded as UTF-8, or None if the event is not a put.

        Raises:
            ValueError: The value is not valid UTF-8.
        """
        return None if self.value is None else self.value.decode()

    def json(self) -> Any:
        """Parse the new value as JSON.

        Returns:
            The result of `json.loads`, or None if the event is not a put.

        Raises:
            ValueError: The value is not valid JSON.
        """
        text = self.text
        return None if text is None else json.loads(text)

    if not TYPE_CHECKING:
        revision = MissingAttribute(
            f"use `mod_revision` for the key's revision, and {_RESUME_ADVICE}"
        )
        cursor = MissingAttribute(_RESUME_ADVICE)
        type = MissingAttribute('use `kind`, such as "put" or "delete"')


def to_event(
    item: Item, last: bool = True, prev_kv: Item | None = None, store_revision: int = 0
) -> Event:
    """Build a put event, or a delete event if the item has no value.

    `store_revision` is the revision at which the item was read, if the event is not a change.
    """
    kind = "delete" if item.value is None else "put"
    # Positional arguments are faster, and this runs for every event of a watch.
    return Event(
        kind,
        item.key,
        item.value,
        item.mod_revision,
        item.create_revision,
        item.version,
        item.author,
        item.timestamp_ms,
        item.lease,
        prev_kv,
        last,
        store_revision or item.mod_revision,
    )


class LazyResults[T](Iterator[T]):
    """An iterator that makes its requests only when it is read, and so has no truth value."""

    def __init__(self, results: Iterator[T]) -> None:
        self._results = results

    def __iter__(self) -> Iterator[T]:
        return self._results

    def __next__(self) -> T:
        return next(self._results)

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "this iterator cannot tell whether it has results before it is read; "
            "wrap the call in `list(...)`"
        )


class AsyncLazyResults[T](AsyncIterator[T]):
    """The asynchronous version of `LazyResults`."""

    def __init__(self, results: AsyncIterator[T]) -> None:
        self._results = results

    def __aiter__(self) -> AsyncIterator[T]:
        return self._results

    async def __anext__(self) -> T:
        return await anext(self._results)

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "this iterator cannot tell whether it has results before it is read; "
            "collect them with `[result async for result in ...]`"
        )
