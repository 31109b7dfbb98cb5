"""The crash model: what a power cut may leave of the files in a directory.

Each file is written back independently, and any subset of the 512-byte sectors written since its
last sync may survive. Creations, deletions and renames since the last sync of the directory may be
lost, newest first.
"""

from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.storage.crash.recording import Event, EventKind

SECTOR_BYTES = 512
# What happens to unsynced writes.
CRASH_MODES = (
    "kept",  # All writes survive.
    "lost",  # No write survives.
    "sectors",  # A random subset of sectors survives.
    "torn",  # Writes survive in order, up to a point in the middle of a write.
    "mixed",  # Each file gets one of the other modes.
)


class Change(NamedTuple):
    """A write of `data` at `offset`, or a resize to `offset` bytes if `data` is None."""

    offset: int
    data: bytes | None


class File:
    """A file's durable contents, and its changes since the last sync."""

    def __init__(self) -> None:
        self.durable = bytearray()
        self.unsynced: list[Change] = []

    def sync(self) -> None:
        for change in self.unsynced:
            _apply_change(self.durable, change)
        self.unsynced.clear()

    def contents_after_crash(self, crash_mode: str, rng: Random) -> bytearray:
        if crash_mode == "mixed":
            crash_mode = rng.choice(CRASH_MODES[:-1])
        content = bytearray(self.durable)
        for change in _surviving_changes(self.unsynced, crash_mode, rng):
            _apply_change(content, change)
        return content


class Disk:
    """A model of one directory, built from recorded system calls."""

    def __init__(self) -> None:
        self._names: dict[str, File] = {}
        self._durable: dict[str, File] = {}
        # Directory changes. Each maps names to their new files, or to None for a removal.
        self._unsynced: list[dict[str, File | None]] = []

    def apply(self, event: Event) -> None:
        kind, name, offset, content = event
        match kind:
            case EventKind.CREATE:
                self._change_directory({name: File()})
            case EventKind.UNLINK:
                self._change_directory({name: None})
            case EventKind.RENAME:
                self._change_directory({name: None, content.decode(): self._names[name]})
            case EventKind.SYNC_DIRECTORY:
                for change in self._unsynced:
                    _apply_directory_change(self._durable, change)
                self._unsynced.clear()
            case EventKind.WRITE:
                self._names[name].unsynced.append(Change(offset, content))
            case EventKind.TRUNCATE:
                self._names[name].unsynced.append(Change(offset, None))
            case EventKind.SYNC:
                self._names[name].sync()
            case EventKind.FAILED_SYNC:
                # Linux reports a failed sync once, and then discards the dirty pages.
                self._names[name].unsynced.clear()

    def _change_directory(self, change: dict[str, File | None]) -> None:
        self._unsynced.append(change)
        _apply_directory_change(self._names, change)

    def write_crash_image(self, directory: Path, crash_mode: str, rng: Random) -> None:
        """Fill an empty directory with the files that a power cut at this point could leave."""
        names = dict(self._durable)
        surviving_count = {"kept": len(self._unsynced), "lost": 0}.get(crash_mode)
        if surviving_count is None:
            surviving_count = rng.randint(0, len(self._unsynced))
        for change in self._unsynced[:surviving_count]:
            _apply_directory_change(names, change)
        for name, file in names.items():
            (directory / name).write_bytes(file.contents_after_crash(crash_mode, rng))


def _apply_directory_change(names: dict[str, File], change: dict[str, File | None]) -> None:
    for name, file in change.items():
        if file is None:
            names.pop(name, None)
        else:
            names[name] = file


def _apply_change(content: bytearray, change: Change) -> None:
    offset, data = change
    if data is None:
        del content[offset:]
        content.extend(bytes(offset - len(content)))
        return
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _surviving_changes(changes: list[Change], crash_mode: str, rng: Random) -> list[Change]:
    match crash_mode:
        case "kept":
            return changes
        case "lost":
            return []
        case "sectors":
            probability = rng.random()
            return [
                part
                for change in changes
                for part in _split_into_sectors(change)
                if rng.random() < probability
            ]
    complete_count = rng.randint(0, len(changes))  # The remaining mode is "torn".
    parts = _split_into_sectors(changes[complete_count]) if complete_count < len(changes) else []
    return changes[:complete_count] + parts[: rng.randint(0, len(parts))]


def _split_into_sectors(change: Change) -> list[Change]:
    """Split a write at sector boundaries. A resize is atomic."""
    offset, data = change
    if data is None:
        return [change]
    first = offset - offset % SECTOR_BYTES
    sector_starts = range(first, offset + len(data), SECTOR_BYTES)
    return [
        Change(
            max(sector_start, offset),
            data[max(sector_start - offset, 0) : sector_start + SECTOR_BYTES - offset],
        )
        for sector_start in sector_starts
    ]
