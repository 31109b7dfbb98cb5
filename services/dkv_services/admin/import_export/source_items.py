"""What the readers of directories and JSON yield, and how a source's key becomes the stored key."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Self

from dkv._text.escaping import quote_key
from dkv_services.formatting.text import format_count

_MAX_SAMPLED_NAMES = 5


class SourceError(Exception):
    """The source as a whole cannot be used, for example because it is truncated."""


class SizeLimits(NamedTuple):
    """The cluster's maximum key size and value size."""

    key_bytes: int
    value_bytes: int

    @classmethod
    def from_cluster(cls, limits: Mapping[str, int]) -> Self:
        """Take the sizes from the limits in a cluster's member list."""
        return cls(limits["key_bytes_max"], limits["value_bytes_max"])


class KeyValue(NamedTuple):
    """A key to import."""

    key: bytes
    value: bytes


class SkippedItem(NamedTuple):
    """An input that cannot be imported. The import continues without it, and fails at its end.

    Attributes:
        name: The line, file or key, escaped for display.
        reason: Why it is skipped.
        group: If set, only the first few items of this group are worth listing. It is a reason
            that fits all of them.
    """

    name: str
    reason: str
    group: str = ""


class LeasedKey(NamedTuple):
    """A key that was attached to a lease. It is left out, because its copy would never expire."""

    key: bytes


class Remark(NamedTuple):
    """Something that the user should know about the source, and that is not a failure."""

    text: str


SourceItem = KeyValue | SkippedItem | LeasedKey | Remark


class NameSample:
    """Counts inputs of one kind, and keeps the names of the first few for a message."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.count = 0
        self._names: list[str] = []
        for name in names:
            self.add(name)

    def add(self, name: str) -> None:
        """Count an input. Its name must be escaped for display."""
        self.count += 1
        if self.count <= _MAX_SAMPLED_NAMES:
            self._names.append(name)

    def describe(self, singular: str, plural: str = "") -> str:
        """Return the count with its noun, and the names, as in `2 keys (a, b)`."""
        more = ", ..." if self.count > len(self._names) else ""
        return f"{format_count(self.count, singular, plural)} ({', '.join(self._names)}{more})"


class KeyMapping(NamedTuple):
    """Turns the keys of a source into the keys to store.

    Attributes:
        prefix: Prepended to every key.
        replaced: Removed from the start of every key first. With b"", keys are nested under
            `prefix`. So they are with None, except that an export is then refused.
    """

    prefix: bytes = b""
    replaced: bytes | None = None

    @property
    def outside_reason(self) -> str:
        """Why a key outside the replaced prefix is skipped."""
        return f"key does not start with {quote_key(self.replaced or b'')}"

    def apply(self, key: bytes) -> bytes | None:
        """Return the key to store, or None if the key is outside the replaced prefix."""
        if not self.replaced:
            return self.prefix + key
        return self.prefix + key[len(self.replaced) :] if key.startswith(self.replaced) else None

    def undo(self, new_key: bytes) -> bytes:
        """Return the source's key for a result of `apply`."""
        return (self.replaced or b"") + new_key[len(self.prefix) :]

    def place(
        self, name: str, key: bytes, value: bytes, limits: SizeLimits
    ) -> KeyValue | SkippedItem:
        """Return the key and value to store, or why the input called `name` is skipped."""
        new_key = self.apply(key)
        if new_key is None:
            reason = self.outside_reason
            return SkippedItem(name, f"{reason} (it is {quote_key(key)})", reason)
        if not new_key:
            return SkippedItem(name, "key is empty", "key is empty")
        if len(new_key) > limits.key_bytes:
            return skip_too_large(name, "key", len(new_key), limits.key_bytes)
        if len(value) > limits.value_bytes:
            return skip_too_large(name, "value", len(value), limits.value_bytes)
        return KeyValue(new_key, value)


def skip_too_large(name: str, field: str, size: int, limit: int) -> SkippedItem:
    """Return the item for an input whose key or value exceeds its limit."""
    reason = f"{field} is too large"
    return SkippedItem(name, f"{reason} ({size} bytes; the limit is {limit})", reason)
