"""The newest applied entries, in order, with what each node has reported about them.

Owns: how much is kept. Readers are not known here: each remembers the last arrival that it has
read.

A row is a command as a page shows it: [index, term, position, op, key, author, revision, size,
wall, latency, refused, detail]. It is made once, and shared by all pages.
"""

from collections import deque
from typing import Any, NamedTuple

from dkv.formatting.json_values import to_json_value

COMMANDS_MAX = 50_000
BYTES_MAX = 32 * 1024 * 1024  # of keys and authors
_EARLY_MAX = 4_096
_CHANGE_KEYS = ("revoke", "delete range", "copy")  # even if they name none


class CommandView(NamedTuple):
    """One command. `key` None: an entry that is no client's command. `size`: bytes of the value;
    None: it has no value. `revision` 0: not known. `refused`: the error code if the command
    was refused; empty: it was applied. `detail`: what a change of access says."""

    op: str
    key: bytes | None
    author: str
    revision: int
    size: int | None
    refused: str
    detail: bytes | None = None


class Sight(NamedTuple):
    """An entry at one node: when it arrived there (Unix ms by that node's clock), and how many ms
    later it was saved, committed and applied. None: not known."""

    received: int | None = None
    saved: float | None = None
    committed: float | None = None
    applied: float | None = None


class EntryView:
    """A log entry with its rows. `latency` is in ms; None: not known."""

    __slots__ = ("arrival", "index", "keys", "rows", "sights", "size", "term", "wall")

    def __init__(
        self,
        index: int,
        term: int,
        wall: int,
        commands: list[CommandView],
        latency: float | None = None,
    ) -> None:
        self.index = index
        self.term = term
        self.wall = wall
        self.keys = [c.key for c in commands]
        self.rows: list[list[Any]] = [
            [
                index,
                term,
                i,
                c.op,
                to_json_value(c.key),
                c.author,
                c.revision,
                c.size,
                wall,
                latency,
                c.refused,
                to_json_value(c.detail),
            ]
            for i, c in enumerate(commands)
        ]
        self.sights: dict[str, Sight] = {}  # by the node's name
        self.arrival = 0
        self.size = sum(len(c.key or c.detail or b"") + len(c.author) for c in commands)  # bytes


class EntryFilter(NamedTuple):
    """Which rows a page wants: those with this `prefix` of the key and exactly this `author`. An
    empty field matches all. `only_keys`: only commands that change keys."""

    prefix: bytes = b""
    author: str = ""
    only_keys: bool = False

    def rows(self, entry: EntryView) -> list[list[Any]]:
        if not any(self):
            return entry.rows
        return [
            row
            for key, row in zip(entry.keys, entry.rows, strict=True)
            if (not self.prefix or (key is not None and key.startswith(self.prefix)))
            and (not self.author or row[5] == self.author)
            and (not self.only_keys or key is not None or row[3] in _CHANGE_KEYS)
        ]


class RecentLog:
    """The newest entries, up to `COMMANDS_MAX` commands and `BYTES_MAX` bytes."""

    def __init__(self) -> None:
        self._entries: deque[EntryView] = deque()
        self._by_index: dict[int, EntryView] = {}
        self._commands = self._bytes = 0
        self.arrivals = 0  # counts entries and clearings together
        self._early: dict[tuple[int, int], dict[str, Sight]] = {}  # reported before the entry
        self.cleared = 0  # the arrival at which all entries were last forgotten

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def last(self) -> int:
        """The index of the newest entry; 0 if there is none."""
        return self._entries[-1].index if self._entries else 0

    # -- what nodes report -----------------------------------------------------------------------
    def find(self, index: int, term: int) -> EntryView | None:
        entry = self._by_index.get(index)
        return entry if entry is not None and entry.term == term else None

    def begins_term(self, index: int, term: int) -> bool:
        """Whether an entry that is not added yet is known to be the first of its term."""
        return bool(self._entries) and index <= self.last + 1 and term > self._entries[-1].term

    def add(self, entry: EntryView) -> bool:
        """Add an entry, unless the newest one is as new. Returns whether it was added."""
        if entry.index <= self.last:
            return False
        if self._entries and not self._entries[-1].rows:  # it only marked the end of the log
            self._forget(self._entries.pop())
        self.arrivals += 1
        entry.arrival = self.arrivals
        self._entries.append(entry)
        self._by_index[entry.index] = entry
        entry.sights |= self._early.pop((entry.index, entry.term), {})
        self._commands += len(entry.rows)
        self._bytes += entry.size
        while self._commands > COMMANDS_MAX or self._bytes > BYTES_MAX:
            self._forget(self._entries.popleft())
        return True

    def clear(self) -> None:
        """Forget all entries, because they are of an earlier cluster, or no longer allowed."""
        while self._entries:
            self._forget(self._entries.pop())
        self._early.clear()
        self.cleared = self.arrivals = self.arrivals + 1

    def _forget(self, entry: EntryView) -> None:
        del self._by_index[entry.index]
        self._commands -= len(entry.rows)
        self._bytes -= entry.size

    def see(self, index: int, term: int, node: str, sight: Sight) -> None:
        """Store one node's times for an entry. The entry itself may be added later."""
        entry = self.find(index, term)
        if entry is not None:
            entry.sights[node] = sight
            return
        if len(self._early) >= _EARLY_MAX:
            del self._early[next(iter(self._early))]
        self._early.setdefault((index, term), {})[node] = sight

    # -- what pages ask --------------------------------------------------------------------------
    def newest(self, after: int, wanted: EntryFilter, limit: int) -> tuple[list[list[Any]], int]:
        """The last `limit` rows of the entries that arrived after `after`, the oldest first, and
        the number of rows that were left out."""
        found: deque[list[Any]] = deque()
        left_out = 0
        for entry in reversed(self._entries):
            if entry.arrival <= after:
                break
            rows = wanted.rows(entry)
            room = limit - len(found)
            found.extendleft(reversed(rows[-room:] if room else ()))
            left_out += max(len(rows) - room, 0)
        return list(found), left_out

    def before(self, index: int, position: int, wanted: EntryFilter, limit: int) -> list[list[Any]]:
        """The last `limit` rows before the row at (`index`, `position`), the oldest first."""
        found: deque[list[Any]] = deque()
        for entry in reversed(self._entries):
            if entry.index > index:
                continue
            rows = wanted.rows(entry)
            if entry.index == index:
                rows = [row for row in rows if row[2] < position]
            found.extendleft(reversed(rows))
            if len(found) >= limit:
                break
        return list(found)[-limit:]
