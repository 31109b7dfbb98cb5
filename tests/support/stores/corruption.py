"""Damages a simulated disk by flipping bits, with the effect that this has on the real stores.

SQLite returns a row with a flipped bit as if it were good, so the row's checksum does not fit. A
damaged page can hide rows, or SQLite notices it. A damaged slot of the watermark does not count.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from dkv.kv.version import Version
from dkv.messages.entries import Entry

if TYPE_CHECKING:
    from tests.support.stores.disk import SimDisk


class CorruptItem(NamedTuple):
    """A damaged item for which the store in memory keeps no checksum."""

    part: str  # log, state
    what: str  # hard, pages; session, meta, pages
    number: int = 0


def _flip(value: Any, dice: Random) -> Any:
    """Return the value with one bit changed."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value ^ 1 << dice.randrange(40)
    if isinstance(value, str):
        return value + "\x7f"
    if not value:
        return b"\1"
    place = dice.randrange(len(value))
    return value[:place] + bytes([value[place] ^ 1 << dice.randrange(8)]) + value[place + 1 :]


# -- log.db ----------------------------------------------------------------------------------------
def _entry(disk: SimDisk, dice: Random) -> str:
    if not disk.entries:
        return ""
    index = dice.choice(sorted(disk.entries))
    field = dice.choice(("term", "kind", "cluster_time_ms", "wall_ms", "payload", "checksum"))
    found: Entry = disk.entries[index]
    disk.entries[index] = replace(found, **{field: _flip(getattr(found, field), dice)})
    return f"entry {index}: its {field}"


def _entry_hidden(disk: SimDisk, dice: Random) -> str:
    if not disk.entries:
        return ""
    index = dice.choice(sorted(disk.entries))
    del disk.entries[index]
    return f"entry {index} is hidden"


def _hard(disk: SimDisk, _dice: Random) -> str:
    disk.corrupt_items.add(CorruptItem("log", "hard"))
    return "term and vote" if disk.hard_state else ""


def _log_pages(disk: SimDisk, _dice: Random) -> str:
    disk.corrupt_items.add(CorruptItem("log", "pages"))
    return "a page of log.db"


# -- state.db --------------------------------------------------------------------------------------
def _version(disk: SimDisk, dice: Random) -> str:
    if not disk.versions:
        return ""
    row = dice.choice(sorted(disk.versions))
    version, check = disk.versions[row]
    field = dice.choice(
        ("key", "value", "created", "version", "author", "cluster_time_ms", "previous_id")
    )
    damaged: Version = replace(version, **{field: _flip(getattr(version, field), dice)})
    disk.versions[row] = (damaged, check)
    return f"version {row}: its {field}"


def _version_hidden(disk: SimDisk, dice: Random) -> str:
    if not disk.versions:
        return ""
    row = dice.choice(sorted(disk.versions))
    del disk.versions[row]
    return f"version {row} is hidden"


def _session(disk: SimDisk, dice: Random) -> str:
    if not disk.sessions:
        return ""
    number = dice.choice(sorted(disk.sessions))
    disk.corrupt_items.add(CorruptItem("state", "session", number))
    return f"session {number}"


def _meta(disk: SimDisk, _dice: Random) -> str:
    disk.corrupt_items.add(CorruptItem("state", "meta"))
    return "meta" if disk.meta else ""


def _state_pages(disk: SimDisk, _dice: Random) -> str:
    disk.corrupt_items.add(CorruptItem("state", "pages"))
    return "a page of state.db"


# -- the watermark ---------------------------------------------------------------------------------
def _slot(disk: SimDisk, dice: Random) -> str:
    """Destroy one slot. If only one was left, there is no watermark any more."""
    held = [number for number, slot in enumerate(disk.slots) if slot is not None]
    if not held:
        return ""
    number = dice.choice(held)
    disk.slots[number] = None
    return f"slot {number} of the watermark"


def _slots(disk: SimDisk, _dice: Random) -> str:
    disk.slots = [None, None]
    return "both slots of the watermark"


CORRUPTIONS: dict[str, Callable[[SimDisk, Random], str]] = {
    "entry": _entry,
    "entry_hidden": _entry_hidden,
    "hard": _hard,
    "log_pages": _log_pages,
    "version": _version,
    "version_hidden": _version_hidden,
    "session": _session,
    "meta": _meta,
    "state_pages": _state_pages,
    "slot": _slot,
    "slots": _slots,
}
