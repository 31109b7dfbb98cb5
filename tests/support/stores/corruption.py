"""Corrupts a simulated disk, with the effects that bit flips have on the real stores.

SQLite returns a row with a flipped bit without complaint, so only dkv's checksum reveals it. A
corrupt page either hides rows or makes SQLite fail. A corrupt watermark slot is ignored.

Each function in `CORRUPTIONS` returns a description, or "" if there was nothing to corrupt.

The watermark has two slots, each of which holds one record.
"""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from dkv_actors.core.kv.store import RecordId
from dkv_actors.core.kv.version import Version
from dkv_actors.core.messages.entries import Entry

if TYPE_CHECKING:
    from tests.support.stores.disk import SimDisk


class CorruptItem(NamedTuple):
    """Marks an item as corrupt, for items that have no checksum in the in-memory stores."""

    part: str  # "log" or "state".
    kind: str  # "hard" (the hard state), "session", "meta" or "pages".
    record_id: RecordId | None = None


def _flip_bit(value: Any, rng: Random) -> Any:
    """Return the value with one bit changed."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value ^ 1 << rng.randrange(40)
    if isinstance(value, str):
        return value + "\x7f"
    if not value:
        return b"\1"
    offset = rng.randrange(len(value))
    return value[:offset] + bytes([value[offset] ^ 1 << rng.randrange(8)]) + value[offset + 1 :]


# -- log.db ----------------------------------------------------------------------------------------
def _corrupt_entry(disk: SimDisk, rng: Random) -> str:
    if not disk.entries:
        return ""
    index = rng.choice(sorted(disk.entries))
    field = rng.choice(("term", "kind", "cluster_time_ms", "timestamp_ms", "payload", "checksum"))
    entry: Entry = disk.entries[index]
    disk.entries[index] = replace(entry, **{field: _flip_bit(getattr(entry, field), rng)})
    return f"entry {index}: its {field}"


def _hide_entry(disk: SimDisk, rng: Random) -> str:
    if not disk.entries:
        return ""
    index = rng.choice(sorted(disk.entries))
    del disk.entries[index]
    return f"entry {index} is hidden"


def _corrupt_hard_state(disk: SimDisk, _rng: Random) -> str:
    disk.corrupt_items.add(CorruptItem("log", "hard"))
    return "term and vote" if disk.hard_state else ""


def _corrupt_log_page(disk: SimDisk, _rng: Random) -> str:
    disk.corrupt_items.add(CorruptItem("log", "pages"))
    return "a page of log.db"


# -- state.db --------------------------------------------------------------------------------------
def _corrupt_version(disk: SimDisk, rng: Random) -> str:
    if not disk.versions:
        return ""
    version_id = rng.choice(sorted(disk.versions))
    version, checksum = disk.versions[version_id]
    field = rng.choice(
        ("key", "value", "create_revision", "version", "author", "cluster_time_ms", "previous_id")
    )
    corrupt_version: Version = replace(version, **{field: _flip_bit(getattr(version, field), rng)})
    disk.versions[version_id] = (corrupt_version, checksum)
    return f"version {version_id}: its {field}"


def _hide_version(disk: SimDisk, rng: Random) -> str:
    if not disk.versions:
        return ""
    version_id = rng.choice(sorted(disk.versions))
    del disk.versions[version_id]
    return f"version {version_id} is hidden"


def _corrupt_session(disk: SimDisk, rng: Random) -> str:
    if not disk.records:
        return ""
    record_id = rng.choice(sorted(disk.records))
    disk.corrupt_items.add(CorruptItem("state", "session", record_id))
    return f"session {record_id}"


def _corrupt_meta(disk: SimDisk, _rng: Random) -> str:
    disk.corrupt_items.add(CorruptItem("state", "meta"))
    return "meta" if disk.meta else ""


def _corrupt_state_page(disk: SimDisk, _rng: Random) -> str:
    disk.corrupt_items.add(CorruptItem("state", "pages"))
    return "a page of state.db"


# -- the watermark ---------------------------------------------------------------------------------
def _corrupt_slot(disk: SimDisk, rng: Random) -> str:
    """Invalidate one of the two slots of the watermark file."""
    valid_slots = [index for index, slot in enumerate(disk.slots) if slot is not None]
    if not valid_slots:
        return ""
    index = rng.choice(valid_slots)
    disk.slots[index] = None
    return f"slot {index} of the watermark"


def _corrupt_both_slots(disk: SimDisk, _rng: Random) -> str:
    disk.slots = [None, None]
    return "both slots of the watermark"


CORRUPTIONS: dict[str, Callable[[SimDisk, Random], str]] = {
    "entry": _corrupt_entry,
    "entry_hidden": _hide_entry,
    "hard": _corrupt_hard_state,
    "log_pages": _corrupt_log_page,
    "version": _corrupt_version,
    "version_hidden": _hide_version,
    "session": _corrupt_session,
    "meta": _corrupt_meta,
    "state_pages": _corrupt_state_page,
    "slot": _corrupt_slot,
    "slots": _corrupt_both_slots,
}
