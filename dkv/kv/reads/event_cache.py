"""Encode each watch event once, however many watches receive it."""

from typing import Any, NamedTuple

from msgspec import Raw
from msgspec.msgpack import encode
from msgspec.structs import astuple

from dkv.kv.state import State
from dkv.kv.version import version_bytes
from dkv.limits import MAX_SUB_REVISIONS, WATCH_RESPONSE_BYTES
from dkv.protocol.results import WatchEvent

# Watches that keep up all want the newest events, so a few responses' worth is enough.
_MAX_BYTES = 8 * WATCH_RESPONSE_BYTES
_ENTRY_OVERHEAD_BYTES = 256


class EncodedEvent(NamedTuple):
    """A change in the format of the client protocol.

    Attributes:
        packed: The event as a msgpack array.
        is_deletion: Whether the key was deleted.
        size: The size of the versions that the event contains, in bytes.
    """

    packed: Raw
    is_deletion: bool
    size: int


class EventCache:
    """The most recently encoded events. Versions are immutable, so an entry is never outdated.

    All principals share the cache. The caller must check permissions and compaction first.
    """

    def __init__(self) -> None:
        self._events: dict[tuple[int, bool], EncodedEvent] = {}
        self._size = 0

    def get(self, state: State, version_id: int, with_previous: bool) -> EncodedEvent:
        """Return the event for a version, with or without the version that it replaced."""
        event = self._events.get((version_id, with_previous))
        if event is None:
            if self._size >= _MAX_BYTES:
                self._events.clear()
                self._size = 0
            event = _encode_event(state, version_id, with_previous)
            self._events[version_id, with_previous] = event
            self._size += event.size + _ENTRY_OVERHEAD_BYTES
        return event


def _encode_event(state: State, version_id: int, with_previous: bool) -> EncodedEvent:
    version = state.store.version(version_id)
    size = version_bytes(version)
    previous_item = None
    # The field `version` is etcd's per-key counter, which is 1 for a new key.
    if with_previous and version.version != 1:
        previous = state.store.version(version.previous_id)
        size += version_bytes(previous)
        previous_item = previous.to_item()
    sub_revision = version_id % MAX_SUB_REVISIONS
    fields: tuple[Any, ...] = (*astuple(version.to_item()), sub_revision, previous_item)
    packed = encode(WatchEvent(*fields))
    return EncodedEvent(Raw(packed), version.value is None, size)
