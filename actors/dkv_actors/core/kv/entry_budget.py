"""Bounds what one log entry writes beyond the keys and values in its payload.

Such *implicit* writes come from range deletes, the end of a lease, `copy` and `ignore_value`. The
bound limits how long an entry blocks other requests, and how much memory and disk space it needs.

What an operation does never depends on the other operations in its entry. One that exceeds a whole
budget is rejected. One that only exceeds the remainder is deferred to a later entry.
"""

from collections.abc import Collection, Iterable

from msgspec import Struct

from dkv._limits import MAX_IMPLICIT_KEY_BYTES, MAX_IMPLICIT_KEYS
from dkv_actors.core.limits import MAX_TXN_READ_BYTES


class EntryFullError(Exception):
    """An operation had no effect, because earlier operations have spent its entry's budget."""


class ImplicitWrites(Struct, gc=False):
    """The size of the implicit writes of an operation or an entry."""

    key_count: int = 0
    key_bytes: int = 0
    value_bytes: int = 0

    @property
    def fits_one_entry(self) -> bool:
        """Whether the keys fit. A transaction's read limit ensures that its values do."""
        return self.key_count <= MAX_IMPLICIT_KEYS and self.key_bytes <= MAX_IMPLICIT_KEY_BYTES

    def add(self, keys: Collection[bytes], value_bytes: int = 0) -> None:
        """Count one version of each key, and the total size of their values."""
        self.key_count += len(keys)
        self.key_bytes += sum(map(len, keys))
        self.value_bytes += value_bytes


class EntryBudget:
    """The implicit writes that one entry may still make."""

    def __init__(self) -> None:
        self._spent = ImplicitWrites()

    def spend(self, writes: ImplicitWrites) -> None:
        """Account for writes that are about to be made.

        Raises:
            EntryFullError: They do not fit, and nothing was spent.
        """
        spent = self._spent
        total = ImplicitWrites(
            spent.key_count + writes.key_count,
            spent.key_bytes + writes.key_bytes,
            spent.value_bytes + writes.value_bytes,
        )
        # A single value may exceed the limit, because it could otherwise never be copied.
        max_value_bytes = max(MAX_TXN_READ_BYTES, spent.value_bytes, writes.value_bytes)
        if not total.fits_one_entry or total.value_bytes > max_value_bytes:
            raise EntryFullError
        self._spent = total

    def select(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return as many leading keys as can still be deleted, without spending anything."""
        total = ImplicitWrites(self._spent.key_count, self._spent.key_bytes)
        selected = []
        for key in keys:
            total.key_count += 1
            total.key_bytes += len(key)
            if not total.fits_one_entry:
                break
            selected.append(key)
        return selected
