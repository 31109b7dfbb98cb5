"""Answers `tail` requests: describes entries of the log, and what their commands resulted in.

An answer never contains the value of a key, and names only operations of the table. An entry or
command that cannot be parsed is described as such instead of raising an error, because an entry
that is not committed may hold anything.

A request passes consensus, the log and the state machine in turn. Between any two of them, a new
leader may replace entries. So an entry is identified by its index and its term.
"""

from collections import deque
from collections.abc import Iterator
from itertools import takewhile
from typing import Any, NamedTuple

from dkv.address import Instant
from dkv.entries import Batch, Entry, Kind, read_batch
from dkv.errors import Code
from dkv.index_times import IndexTimes
from dkv.kv.answer import pack_answer, read_answer
from dkv.kv.state import NO_RESULTS, EntryResults, State
from dkv.limits import MS, OUTCOMES_MAX, TAIL_APPLY_MS
from dkv.messages import LogShown
from dkv.packing import unpack
from dkv.wire.operations import Malformed, arguments_of
from dkv.wire.txn import READS, read_txn
from dkv.wire.writes import UNKNOWN, name_of

_TURN_COMMANDS = 128  # described per turn, plus the rest of an entry: about a millisecond
_KINDS = {int(kind): kind.name.lower() for kind in Kind}
_CODES = {int(code): code.name.lower() for code in Code}
_NO_BATCH = Batch("", 0, 0, ())

Outcome = tuple[int | None, str | None]  # a command's revision and code, None: not known


class EntryOutcomes:
    """The results of the last commands, by entry, and the time when each entry was applied."""

    def __init__(self, applied: int) -> None:
        self.applied = IndexTimes(applied)
        self._kept: dict[tuple[int, int], EntryResults] = {}  # by index and term
        self._order: deque[tuple[int, int]] = deque()
        self._count = 0

    def keep(self, index: int, term: int, results: EntryResults) -> None:
        if not results.commands:
            return
        self._kept[index, term] = results
        self._order.append((index, term))
        self._count += results.commands
        while self._count > OUTCOMES_MAX:
            self._count -= self._kept.pop(self._order.popleft()).commands

    def of(self, index: int, term: int) -> list[Outcome]:
        """The outcomes of an entry's commands; empty if it is not applied yet, or was applied too
        long ago."""
        results = self._kept.get((index, term), NO_RESULTS)
        found: list[Outcome] = []
        for answer in results.answers:
            found += _outcomes(answer, results.has_amounts)
        return found


class TailFilter(NamedTuple):
    """Which commands the request asks for."""

    prefix: bytes
    author: str
    brief: bool

    @property
    def is_open(self) -> bool:
        return not self.prefix and not self.author

    def passes(self, row: list[Any]) -> bool:
        _op, key, author, *_rest = row
        return key.startswith(self.prefix) and self.author in ("", author)


class Tailing:
    """One answer that is being prepared. `step` does one turn's share of the work, and returns the
    answer when it is complete."""

    def __init__(self, state: State, outcomes: EntryOutcomes, shown: LogShown, now_us: int) -> None:
        self._state, self._outcomes, self._shown = state, outcomes, shown
        self.batch = shown.batch
        # The latest time to answer, even if committed entries are not applied by then.
        self.until_us = now_us + min(shown.wait_ms, TAIL_APPLY_MS) * MS
        fields = arguments_of(unpack(shown.question, use_list=False))
        self._settled, self._committed = fields["settled"], fields["committed"]
        prefix, author = fields["prefix"] or b"", fields["author"] or ""
        self._filter = TailFilter(prefix, author, fields["brief"])
        asked = {moment[:2] for moment in shown.moments}  # only these continue what the reader has
        self._entries = deque(takewhile(lambda e: (e.index, e.term) in asked, shown.entries))
        self._last: Entry | None = None  # the last one that is described
        self._items: list[dict[str, Any]] = []
        pairs = zip(shown.moments, shown.saved_us, strict=True)
        self._moments = {m[0]: (*m, saved_us) for m, saved_us in pairs}

    def is_ready(self, applied: int, now_us: int) -> bool:
        """Whether the committed entries are applied, so that their results can be included."""
        return applied >= self._shown.commit or now_us >= self.until_us

    def step(self, now: Instant) -> bytes | None:
        looked = 0
        if self._committed:  # entries that are not applied yet are left for the next answer
            self._entries = deque(e for e in self._entries if e.index <= self._state.applied)
        while self._entries and looked < _TURN_COMMANDS:
            self._last = self._entries.popleft()
            looked += 1 + self._add_entry(self._last, now)
        return None if self._entries else self._answer(now)

    # -- entries ---------------------------------------------------------------------------------
    def _add_entry(self, entry: Entry, now: Instant) -> int:
        """Add the description of an entry, unless the filter drops it. Returns the number of its
        commands."""
        batch = _batch_of(entry)
        count = sum(len(ops) for *_rest, ops in batch.requests)
        is_brief = self._filter.brief and self._filter.is_open
        rows = [] if is_brief else self._commands(entry, batch, count)
        if not rows and not self._filter.is_open:
            return count
        item: dict[str, Any] = {
            "index": entry.index,
            "term": entry.term,
            "kind": _KINDS.get(entry.kind, f"kind {entry.kind}"),
            "origin": batch.node,
            "bytes": len(entry.payload),
            "proposed": entry.wall,
            **self._times(entry.index, now),
            "count": count,
        }
        if not self._filter.brief:
            item["commands"] = rows
        self._items.append(item)
        return count

    def _commands(self, entry: Entry, batch: Batch, count: int) -> list[list[Any]]:
        """[op, key, author, revision, size of the value in bytes, session, code] of each command"""
        outcomes = self._outcomes.of(entry.index, entry.term) or [(None, None)] * count
        rows: list[list[Any]] = []
        for author, session, *_sequences, ops in batch.requests:
            for op in ops:
                revision, code = outcomes[len(rows)]
                name, key, size = self._summary(op)
                rows.append([name, key, author, revision, size, session, code])
        return rows if self._filter.is_open else [row for row in rows if self._filter.passes(row)]

    def _summary(self, op: Any) -> tuple[str, bytes, int]:
        """Name, key and bytes of values. The key of a transaction is the first one that it may
        change, preferably one with the prefix that was asked for."""
        name, key = _subject(op)
        if name not in ("txn", "read"):
            is_key = len(key) <= self._state.limits.key_bytes_max
            return name, key if is_key else b"", _value_bytes(op)
        try:
            parts = [*read_txn(key, self._state.checker).parts()]
        except Malformed:
            parts = []
        keys = [key for kind, key in map(_subject, parts) if key and kind not in READS]
        keys.sort(key=lambda key: not key.startswith(self._filter.prefix))
        return name, keys[0] if keys else b"", sum(map(_value_bytes, parts))

    # -- times -----------------------------------------------------------------------------------
    def _times(self, index: int, now: Instant) -> dict[str, int | None]:
        """When the entry arrived at this node (wall clock, ms), and how many microseconds later it
        was saved, known to be committed, and applied. None where that is not known."""
        _index, _term, received_us, committed_us, saved_us = self._moments[index]
        wall = now.wall_ms - (now.us - received_us) // MS if received_us else None
        applied_us = self._outcomes.applied.when(index)
        reached = {"saved_us": saved_us, "committed_us": committed_us, "applied_us": applied_us}
        since = {
            name: max(us - received_us, 0) if us and received_us else None
            for name, us in reached.items()
        }
        return {"received": wall, **since}

    def _marks(self, now: Instant) -> list[list[Any]]:
        """News about entries that an earlier answer described: their times, and the results of
        their commands if the request shows all commands."""
        has_all = self._filter.is_open and not self._filter.brief
        marks = []
        for index, (_index, term, *_us) in self._moments.items():
            if index <= self._shown.after:
                times = self._times(index, now)
                reached = (times["saved_us"], times["committed_us"], times["applied_us"])
                outcomes = self._outcomes.of(index, term) if has_all else []
                marks.append([index, term, *reached, outcomes or None])
        return marks

    # -- the answer ------------------------------------------------------------------------------
    def _answer(self, now: Instant) -> bytes:
        shown, state = self._shown, self._state
        known = unpack(shown.known)
        after, after_term = shown.after, known["after_term"]
        if self._last is not None:
            after, after_term, *_rest = self._last
        elif shown.base > after:
            after, after_term = shown.base, 0
        marks = self._marks(now)
        detail = {
            **known,
            "wall": now.wall_ms,
            "cluster": state.incarnation.cluster if state.is_identified else b"",
            "first": shown.base + 1,
            "saved": shown.saved,
            "applied": state.applied,
            "compacted": shown.base > shown.after,
            "after": after,
            "after_term": after_term,
            "settled": self._settled_by(after, marks),
            "items": self._items,
            "marks": marks,
        }
        return pack_answer(state.revision, (detail,))

    def _settled_by(self, after: int, marks: list[list[Any]]) -> int:
        """The last entry about which this answer and those before it have reported everything."""
        told = after
        if self._settled and self._settled < self._shown.after:
            told = max(marks[-1][0] or 0, self._settled) if marks else after
        return min(told, after, self._shown.commit, self._state.applied)


class OpenTails:
    """All answers that are being prepared. Each turn works on one of them only, because the results
    of commands wait meanwhile."""

    def __init__(self) -> None:
        self._waiting: deque[Tailing] = deque()

    @property
    def due_us(self) -> int | None:
        return min([tailing.until_us for tailing in self._waiting], default=None)

    def add(self, tailing: Tailing) -> None:
        self._waiting.append(tailing)

    def step(self, applied: int, now: Instant) -> tuple[int, bytes] | None:
        """Work on one answer. Returns (batch, answer) if it is complete, else None."""
        ready = [t for t in self._waiting if t.is_ready(applied, now.us)]
        if not ready:
            return None
        tailing = ready[0]
        self._waiting.remove(tailing)
        answer = tailing.step(now)
        if answer is not None:
            return tailing.batch, answer
        tailing.until_us = now.us  # continue in the next turn
        self._waiting.append(tailing)
        return None


def _batch_of(entry: Entry) -> Batch:
    if entry.kind != Kind.COMMANDS:
        return _NO_BATCH
    try:
        batch = read_batch(entry.payload)
        return batch if all(type(ops) is tuple for *_rest, ops in batch.requests) else _NO_BATCH
    except Exception:  # no batch at all
        return _NO_BATCH


def _subject(op: Any) -> tuple[str, bytes]:
    """The name of an operation, and its key or the start of its range. Unsound operations are in
    the log, too."""
    name = name_of(op)
    has_key = name != UNKNOWN and len(op) > 1 and type(op[1]) is bytes
    return name, op[1] if has_key else b""


def _value_bytes(op: Any) -> int:
    match op:
        case ("put", _key, bytes(value), *_values):
            return len(value)
        case _:
            return 0


def _outcomes(answer: bytes, has_amounts: bool) -> Iterator[Outcome]:
    """The outcome of each command of a request. A change has its own revision, the others that of
    the whole answer. `has_amounts`: a result that is a number may be no revision."""
    errors, revision, results = read_answer(answer)
    codes = {error.place: _CODES[error.code] for error in errors}
    for place, result in enumerate(results):
        code = codes.get(place) or codes.get(None, "ok")
        match result:
            case int(own) if 0 < own <= revision and not has_amounts:
                yield own, code
            case (bool(), tuple(), int(own), *_changes):
                yield own, code
            case _:
                yield revision, code
