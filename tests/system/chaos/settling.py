"""Compares what clients were told with a node's log, and completes unknown outcomes.

It checks that
* an acknowledged write is in the log, at the revision that the client was told, and a refused one
is not; * no write was executed twice, and the log has none that no client asked for; * every value
that a read returned was written at that revision.

A write with an unknown outcome that is not in the log never happened, and is removed from the
history. One that is in the log gets its revision, and ends with the first read that saw it, or
stays open. This keeps the search for an order small, as etcd does it. The order of operations is
judged by the history checker.
"""

from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, NamedTuple

from dkv.kv.apply import Applier
from dkv.kv.state import State
from dkv.kv.version import Version
from dkv.messages.entries import NO_CHECKSUM, Entry, is_intact, read_genesis
from dkv_actors.storage.log_db import SqliteLogStore
from tests.support.stores import MemoryStateStore, SimDisk

Line = dict[str, Any]


def read_log(directory: Path) -> list[Entry]:
    """All entries of a stopped node's log. The checksum chain is verified from the first one."""
    log_store = SqliteLogStore(directory / "log.db")
    try:
        entries = list(log_store.entries(1, 2**62))
    finally:
        log_store.close()
    before = NO_CHECKSUM
    for index, entry in enumerate(entries, 1):
        assert entry.index == index, f"entry {index} is missing from {directory}"
        assert is_intact(entry, before), f"entry {index} of {directory} is damaged"
        before = entry.checksum
    return entries


class Replay(NamedTuple):
    """The state that a log leads to."""

    versions: list[Version]
    final: dict[bytes, tuple[int, bytes]]  # key → (revision, value)


def replay(entries: list[Entry]) -> Replay:
    disk = SimDisk()
    _founding, limits = read_genesis(entries[0])
    state = State(MemoryStateStore(disk, 1), limits)
    for entry in entries:
        Applier(state).apply(entry)
    versions = [version for _row, (version, _check) in sorted(disk.versions.items())]
    final = {}
    for version in versions:
        final.pop(version.key, None)
        if version.value is not None:
            final[version.key] = (version.revision, version.value)
    return Replay(versions, final)


class Settled(NamedTuple):
    history: list[Line]
    problems: list[str]
    unknown: int  # writes whose outcome no client was told
    happened: int  # how many of these happened


class _Committed:
    """The writes and deletions in the log, by value and by author."""

    def __init__(self, versions: list[Version], history: list[Line]) -> None:
        self.problems: list[str] = []
        self.by_value: dict[str, Version] = {}
        self.deletions: dict[tuple[str, str], list[int]] = defaultdict(list)
        for version in versions:
            key = version.key.decode()
            if version.value is None:
                self.deletions[version.author, key].append(version.revision)
            elif self.by_value.setdefault(version.value.decode(), version) is not version:
                self.problems.append(f"{version.value!r} was written twice")
        self.seen: dict[str, int] = {}  # value → end of the first read that returned it
        for line in history:
            if line["op"] == "get" and line["out"] is not None:
                first = self.seen.get(line["out"], line["ret"])
                self.seen[line["out"]] = min(first, line["ret"])

    def blame(self, line: Line, words: str) -> None:
        self.problems.append(f"{words}: {line}")

    def at(self, line: Line) -> int | None:
        """The revision at which this line's value was written, or None.

        Another key or author is a problem.
        """
        version = self.by_value.get(line["value"])
        if version is None:
            return None
        if version.key.decode() != line["key"] or version.author != author(line):
            self.blame(line, f"the log has its value otherwise, {version}")
        return version.revision


def author(line: Line) -> str:
    return f"c{line['client'] // 100}"


def settle(history: list[Line], refused: list[Line], versions: list[Version]) -> Settled:
    """Compare the history with the log, and complete the writes with an unknown outcome."""
    committed = _Committed(versions, history)
    told = [_told(line, committed) for line in history if line["ret"] is not None]
    unknown = [line for line in history if line["ret"] is None]
    kept = [s for line in unknown if line["op"] != "delete" for s in _happened(line, committed)]
    for line in refused:
        if line["op"] in ("put", "cap") and committed.at(line) is not None:
            committed.blame(line, "it was refused, and is in the log")
    deletes = _settle_deletes([line for line in unknown if line["op"] == "delete"], committed)
    asked = {line["value"] for line in history if line["op"] in ("put", "cap")}
    for value in committed.by_value.keys() - asked:
        committed.problems.append(f"nobody wrote {value!r}, and the log has it")
    settled = sorted([*told, *kept, *deletes], key=lambda line: line["call"])
    return Settled(settled, committed.problems, len(unknown), len(kept) + len(deletes))


def _told(line: Line, committed: _Committed) -> Line:
    """Check a line whose client has an answer."""
    if line["op"] == "get":
        version = committed.by_value.get(line["out"]) if line["out"] is not None else None
        if line["out"] is not None and (
            version is None or (version.key.decode(), version.revision) != _place(line)
        ):
            committed.blame(line, "a read returned what was not written there")
    elif line["op"] == "delete":
        revisions = committed.deletions[author(line), line["key"]]
        if line["found"] and line["revision"] not in revisions:
            committed.blame(line, "an acknowledged delete is not in the log")
        elif line["found"]:
            revisions.remove(line["revision"])
    elif (committed.at(line) if line["ok"] else line["revision"]) != line["revision"]:
        committed.blame(line, "an acknowledged write is not in the log as it was told")
    elif not line["ok"] and committed.at(line) is not None:
        committed.blame(line, "its condition failed, and it is in the log")
    return line


def _place(line: Line) -> tuple[str, int]:
    return line["key"], line["revision"]


def _happened(line: Line, committed: _Committed) -> list[Line]:
    """The line completed from the log, or nothing if the log does not have it.

    A read that saw the value before it was written is left for the history checker.
    """
    revision = committed.at(line)
    if revision is None:
        return []
    seen = committed.seen.get(line["value"])
    end = seen if seen is not None and seen >= line["call"] else None
    return [line | {"revision": revision, "ret": end}]


def _settle_deletes(unknown: list[Line], committed: _Committed) -> list[Line]:
    """The deletes that may have happened: those for which the log has a deletion left.

    It is not known which deletion belongs to which delete, so they all stay open.
    """
    places = Counter((author(line), line["key"]) for line in unknown)
    for place, revisions in committed.deletions.items():
        if len(revisions) > places[place]:
            committed.problems.append(f"deletions by {place} that nobody asked for: {revisions}")
    return [line for line in unknown if committed.deletions[author(line), line["key"]]]
