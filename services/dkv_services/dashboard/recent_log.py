"""A bounded cache of the most recently applied log entries, with each node's timings.

An entry holds a batch of commands, and each command becomes one row of the dashboard's log table.
The rows are built once and shared by all browsers.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from dkv._protocol.ranges import find_written_key
from dkv_services.dashboard.payloads import LogRow
from dkv_services.formatting.json_values import to_json_value

MAX_COMMANDS = 50_000
MAX_BYTES = 32 * 1024 * 1024  # The total size of the keys, ranges and author names.
_RANGE_OVERHEAD_BYTES = 128
_MAX_PENDING_TIMINGS = 4_096


class CommandView(NamedTuple):
    """A client command, or an entry that the cluster appended itself.

    Attributes:
        op: The operation's display label.
        key: The key, if the command has one.
        author: The principal that sent the command.
        revision: The resulting revision, or 0 if unknown.
        value_bytes: The size of the value, if the command has one.
        error_code: Why the command was rejected. Empty if it succeeded.
        detail: The description of an access control change.
        ranges: All that the command may write, unless that is only `key`.
    """

    op: str
    key: bytes | None = None
    author: str = ""
    revision: int = 0
    value_bytes: int | None = None
    error_code: str = ""
    detail: bytes | None = None
    ranges: Sequence[tuple[bytes, bytes]] = ()

    @property
    def changes_keys(self) -> bool:
        """Whether the command may put or delete keys."""
        return self.key is not None or bool(self.ranges) or self.op == "lease revoke"

    @property
    def size_bytes(self) -> int:
        """What the command counts towards `MAX_BYTES`."""
        size = len(self.key or self.detail or b"") + len(self.author)
        return size + sum(len(start + end) + _RANGE_OVERHEAD_BYTES for start, end in self.ranges)


class EntryTiming(NamedTuple):
    """When one node processed an entry. Unknown values are None.

    Attributes:
        received_at_ms: The Unix time of receipt, by the node's clock.
        persisted_ms: The time from receipt until the entry was on disk.
        committed_ms: The time from receipt until the entry was committed.
        applied_ms: The time from receipt until the entry was applied.
    """

    received_at_ms: int | None = None
    persisted_ms: float | None = None
    committed_ms: float | None = None
    applied_ms: float | None = None


class EntryView:
    """A cached log entry.

    The argument `latency_ms` is measured on the leader that proposed the entry. It is the time from
    receiving the entry to applying it.

    Attributes:
        rows: One row per command.
        commands: The command of each row, for filtering.
        timings: The timings by node name.
        added_at_version: The `RecentLog.version` that added the entry.
        size_bytes: What the entry counts towards `MAX_BYTES`.
    """

    __slots__ = ("added_at_version", "commands", "index", "rows", "size_bytes", "term", "timings")

    def __init__(
        self,
        index: int,
        term: int,
        proposed_at_ms: int,
        commands: list[CommandView],
        latency_ms: float | None = None,
    ) -> None:
        self.index = index
        self.term = term
        self.commands = commands
        self.rows = [
            LogRow(
                log_index=index,
                term=term,
                position=position,
                op=command.op,
                key=to_json_value(command.key),
                author=command.author,
                revision=command.revision,
                value_bytes=command.value_bytes,
                proposed_at_ms=proposed_at_ms,
                latency_ms=latency_ms,
                error_code=command.error_code,
                detail=to_json_value(command.detail),
            )
            for position, command in enumerate(commands)
        ]
        self.timings: dict[str, EntryTiming] = {}
        self.added_at_version = 0
        self.size_bytes = sum(command.size_bytes for command in commands)


class EntryFilter(NamedTuple):
    """Selects log rows. The defaults match every row.

    Attributes:
        prefix: Selects the commands that may write a key with this prefix.
        author: The required author, matched exactly.
        only_key_changes: Whether to omit commands that do not change keys.
    """

    prefix: bytes = b""
    author: str = ""
    only_key_changes: bool = False

    def select_rows(self, entry: EntryView) -> list[LogRow]:
        """Return the entry's matching rows."""
        if not (self.prefix or self.author or self.only_key_changes):
            return entry.rows
        rows = []
        for command, row in zip(entry.commands, entry.rows, strict=True):
            if self.author and command.author != self.author:
                continue
            if self.prefix:
                key = find_written_key(self.prefix, command.key or b"", command.ranges)
                if key is not None:
                    rows.append(row._replace(key=to_json_value(key)))
            elif not self.only_key_changes or command.changes_keys:
                rows.append(row)
        return rows


class NewRows(NamedTuple):
    """Rows in log order, and the number of older rows that exceeded the limit."""

    rows: list[LogRow]
    skipped_count: int


class RecentLog:
    """The newest entries, up to `MAX_COMMANDS` commands and `MAX_BYTES` bytes.

    Attributes:
        version: Incremented by every added entry and by `clear`. Readers use it as a cursor.
        cleared_at_version: The version after the last call of `clear`.
    """

    def __init__(self) -> None:
        self.version = 0
        self.cleared_at_version = 0
        self._entries: deque[EntryView] = deque()
        self._by_index: dict[int, EntryView] = {}
        self._command_count = 0
        self._size_bytes = 0
        # Timings that arrived before their entry, by (index, term) and node name.
        self._pending_timings: dict[tuple[int, int], dict[str, EntryTiming]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def last_index(self) -> int:
        """The index of the newest entry, or 0 if the cache is empty."""
        return self._entries[-1].index if self._entries else 0

    def find(self, index: int, term: int) -> EntryView | None:
        """Return the entry with this index and term, if it is cached."""
        entry = self._by_index.get(index)
        return entry if entry is not None and entry.term == term else None

    def starts_new_term(self, index: int, term: int) -> bool:
        """Return whether an entry about to be added is known to be the first of its term."""
        if not self._entries:
            return False
        return index <= self.last_index + 1 and term > self._entries[-1].term

    def add(self, entry: EntryView) -> bool:
        """Add an entry if it is newer than all cached entries, and return whether it was."""
        if entry.index <= self.last_index:
            return False
        # An entry without rows, such as a no-op, is kept only while it is the newest, because it
        # then provides the log's last index and term.
        if self._entries and not self._entries[-1].rows:
            self._discard(self._entries.pop())
        self.version += 1
        entry.added_at_version = self.version
        self._entries.append(entry)
        self._by_index[entry.index] = entry
        entry.timings |= self._pending_timings.pop((entry.index, entry.term), {})
        self._command_count += len(entry.rows)
        self._size_bytes += entry.size_bytes
        while self._command_count > MAX_COMMANDS or self._size_bytes > MAX_BYTES:
            self._discard(self._entries.popleft())
        return True

    def clear(self) -> None:
        """Discard all entries and timings."""
        while self._entries:
            self._discard(self._entries.pop())
        self._pending_timings.clear()
        self.version += 1
        self.cleared_at_version = self.version

    def _discard(self, entry: EntryView) -> None:
        del self._by_index[entry.index]
        self._command_count -= len(entry.rows)
        self._size_bytes -= entry.size_bytes

    def record_timing(self, index: int, term: int, node_name: str, timing: EntryTiming) -> None:
        """Store one node's timing for an entry. The entry itself may be added later."""
        entry = self.find(index, term)
        if entry is not None:
            entry.timings[node_name] = timing
            return
        if len(self._pending_timings) >= _MAX_PENDING_TIMINGS:
            del self._pending_timings[next(iter(self._pending_timings))]
        self._pending_timings.setdefault((index, term), {})[node_name] = timing

    def rows_since(self, version: int, entry_filter: EntryFilter, limit: int) -> NewRows:
        """Return the newest `limit` matching rows that were added after `version`."""
        result: deque[LogRow] = deque()
        skipped_count = 0
        for entry in reversed(self._entries):
            if entry.added_at_version <= version:
                break
            rows = entry_filter.select_rows(entry)
            capacity = limit - len(result)
            if capacity:
                result.extendleft(reversed(rows[-capacity:]))
            skipped_count += max(len(rows) - capacity, 0)
        return NewRows(list(result), skipped_count)

    def rows_before(
        self, index: int, position: int, entry_filter: EntryFilter, limit: int
    ) -> list[LogRow]:
        """Return the last `limit` matching rows before command `position` of entry `index`."""
        result: deque[LogRow] = deque()
        for entry in reversed(self._entries):
            if entry.index > index:
                continue
            rows = entry_filter.select_rows(entry)
            if entry.index == index:
                rows = [row for row in rows if row.position < position]
            result.extendleft(reversed(rows))
            if len(result) >= limit:
                break
        return list(result)[-limit:]
