"""Holds the polls of watches until they have events or their time is over.

Each poll is in one of three places:

    ready     It is looked at next, with the recent changes in memory, or the keys of a small range.
    waiting   It has seen everything. The next change in its range makes it ready.
    lagging   It needs older changes. One slice of history is read per step, for all that need it.

A step does a bounded amount of work and is followed by a pause in proportion, so that watches
cannot take the node from writers. Changes collect meanwhile, and then share an answer. The work is
only an estimate, so the next step also waits until the gateway has sent the answers. Certificate
names take turns, so that the polls of one cannot keep events from the others.
"""

from bisect import bisect_left
from collections import Counter, OrderedDict
from itertools import takewhile

from dkv.errors import Code
from dkv.kv.answer import OperationRefused, refusal
from dkv.kv.range_index import ALL_KEYS, KeyRange, RangeIndex
from dkv.kv.sorted_set import SortedSet
from dkv.kv.state import State
from dkv.kv.watch_poll import WatchPoll
from dkv.limits import KIB, MS, WATCH_MARGIN_MS
from dkv.messages import AwaitChanges, ChangesFound
from dkv.packing import unpack_fast
from dkv.wire.operations import Malformed, arguments_of

_RECENT_MIN = 2_048  # changes that are kept in memory; up to twice as many
_NEAR = 128  # so many are searched faster than the keys of a range
_SLICE_BYTES = 64 * KIB
_STEP_US = 5 * MS  # of work per step, as the next four numbers estimate it
_LOOK_US, _BYTES_PER_US, _SKIPPED_PER_US = 10, 32, 8
# The gateway must send the answer and read the next poll. If answers came faster than that, those
# to writers would queue after them.
_ANSWER_US = 400
_LAG_US = WATCH_MARGIN_MS * MS // 2  # a lagging poll may read for so long after its time is over
_BATCH_BITS = 64
_LATE = "this node has more events to tell than it could within the request's time"

_Changes = list[tuple[int, bytes]]  # (row, key), in the order of the rows


class _Poll(WatchPoll):
    def __init__(self, state: State, letter: AwaitChanges, now_us: int) -> None:
        super().__init__(state, arguments_of(unpack_fast(letter.read, use_list=False)[0]))
        self.batch, self.until_us = letter.batch, now_us + letter.wait_ms * MS
        self.name, self.deadline_us = letter.name, now_us + letter.ttl_ms * MS
        self.awaited = self.range  # a change of these keys wakes it
        self.timer = self.until_us << _BATCH_BITS | self.batch
        self.slice: tuple[_Changes, int] | None = None  # of history, for it; and its last row


_Turns = OrderedDict[KeyRange, OrderedDict[int, _Poll]]  # the ready polls of a name, by batch


class Watches:
    def __init__(self, state: State) -> None:
        self._state = state
        self._polls: dict[int, _Poll] = {}  # by batch
        # By name and range. Both take turns: thousands of watchers of one key do not delay others.
        self._ready: OrderedDict[str, _Turns] = OrderedDict()
        self._waiting: dict[KeyRange, dict[int, _Poll]] = {}
        self._ranges, self._timers = RangeIndex(), SortedSet(0)  # of those that wait
        self._lagging: list[_Poll] = []
        self._slices = 0  # how many were read
        # By name; few, for the authority has signed each.
        self._last_slice: Counter[str] = Counter()  # the number of the last one in its turn
        self._with_slice: Counter[str] = Counter()  # its ready polls that hold one
        self._recent: _Changes = []  # all changes after the row `_recent_after`
        self._recent_after = 0
        self._was_used = False  # since `_recent` was last shortened
        self._answers: list[tuple[int, bytes]] = []
        self._pause_us = 0  # no step before this time
        self._awaits_gateway = False

    def __len__(self) -> int:
        return len(self._polls)

    @property
    def due_us(self) -> int | None:
        """When `step` has something to do although nothing has changed."""
        if self._awaits_gateway:
            return None
        if self._ready or self._lagging:
            return self._pause_us
        return next(self._timers.since(0)) >> _BATCH_BITS if self._waiting else None

    def add(self, letter: AwaitChanges, now_us: int) -> None:
        state = self._state
        try:
            poll = self._polls[letter.batch] = _Poll(state, letter, now_us)
        except Malformed as error:
            self._answers.append((letter.batch, refusal(error.code, state.revision, error.words)))
        except OperationRefused as refused:
            self._answers.append((letter.batch, refused.answer(state.revision)))
        else:
            if state.changed is None:
                self._begin_recording()
            self._was_used = True
            self._make_ready(poll)

    def forget(self, batch: int) -> None:
        """Drop a poll, if this batch is one. One that lags is left out by the next step."""
        poll = self._polls.pop(batch, None)
        if poll is None:
            return
        if batch in self._waiting.get(poll.awaited, ()):
            self._stop_waiting(poll)
        elif batch in self._ready.get(poll.name, _Turns()).get(poll.range, ()):
            self._take_ready(poll)

    def go_on(self) -> None:
        """Allow the next step, because the gateway has sent the answers of the last one."""
        self._awaits_gateway = False

    def replace_state(self, state: State) -> None:
        """Continue after a snapshot was installed. Its changes were never applied here, so the
        waiting polls must read them from history."""
        self._take_changes()
        for poll in [poll for polls in self._waiting.values() for poll in polls.values()]:
            self._wake(poll, self._state.last_row)
        self._state = state
        self._begin_recording()

    def step(self, now_us: int) -> ChangesFound | None:
        """Work on the polls after entries were applied. Returns the answers that are complete."""
        self._take_changes()
        if self._awaits_gateway:
            return None
        if self._waiting:
            due = takewhile(lambda timer: timer >> _BATCH_BITS <= now_us, self._timers.since(0))
            for timer in list(due):
                self._wake(self._polls[timer % (1 << _BATCH_BITS)], self._state.last_row)
        if (self._ready or self._lagging) and now_us >= self._pause_us:
            work_us = self._read_history(now_us) + self._look_at_ready(now_us)
            # Unused time counts for one step, so a few polls never pause.
            self._pause_us = max(self._pause_us, now_us - _STEP_US) + work_us
        if not self._answers:
            return None
        answers, self._answers = self._answers, []
        self._awaits_gateway = bool(self._ready)
        return ChangesFound(tuple(answers), self._awaits_gateway)

    # -- recent changes --------------------------------------------------------------------------
    def _begin_recording(self) -> None:
        self._state.changed, self._recent, self._recent_after = [], [], self._state.last_row

    def _take_changes(self) -> None:
        state = self._state
        if not state.changed:
            return
        for row, key in state.changed if self._waiting else ():
            for keys in self._ranges.containing(key):
                for poll in list(self._waiting[keys].values()):
                    self._wake(poll, row - 1)
        self._recent += state.changed
        state.changed = []
        if len(self._recent) > 2 * _RECENT_MIN:
            self._recent_after = self._recent[-_RECENT_MIN - 1][0]
            del self._recent[:-_RECENT_MIN]
            if not (self._polls or self._was_used):
                state.changed = None
            self._was_used = False

    # -- ready -----------------------------------------------------------------------------------
    def _make_ready(self, poll: _Poll) -> None:
        ranges = self._ready.setdefault(poll.name, OrderedDict())
        ranges.setdefault(poll.range, OrderedDict())[poll.batch] = poll
        if poll.slice:
            self._with_slice[poll.name] += 1

    def _take_ready(self, poll: _Poll) -> None:
        ranges = self._ready[poll.name]
        del ranges[poll.range][poll.batch]
        if not ranges[poll.range]:
            del ranges[poll.range]
        if not ranges:
            del self._ready[poll.name]
        if poll.slice:
            self._with_slice[poll.name] -= 1

    def _look_at_ready(self, now_us: int) -> int:
        work_us = 0
        while self._ready and work_us < _STEP_US:
            name, ranges = next(iter(self._ready.items()))
            self._ready.move_to_end(name)
            work_us += self._look_at_ranges(ranges, now_us)
        return work_us

    def _look_at_ranges(self, ranges: _Turns, now_us: int) -> int:
        work_us = 0
        while ranges and work_us < _STEP_US:
            keys, polls = next(iter(ranges.items()))
            ranges.move_to_end(keys)
            poll = next(iter(polls.values()))
            self._take_ready(poll)
            work_us += self._look_at(poll, now_us)
        return work_us

    def _look_at(self, poll: _Poll, now_us: int) -> int:
        """Answer a poll, or put it where it belongs. Returns the work, in microseconds."""
        state, began_us = self._state, self._state.work_us
        try:
            found = self._find(poll)
        except OperationRefused as refused:
            return self._answer(poll, refused.answer(state.revision))
        work_us = _LOOK_US + state.work_us - began_us
        if found is None:
            self._lagging.append(poll)
            return work_us
        if found[0] and now_us > poll.deadline_us:  # or all time would go to unwanted answers
            return work_us + self._answer(poll, refusal(Code.BUSY, state.revision, _LATE))
        events, size = poll.read(state, *found)
        work_us += size // _BYTES_PER_US
        has_seen_all = poll.after >= state.last_row
        if events or now_us >= poll.until_us + (0 if has_seen_all else _LAG_US):
            return work_us + self._answer(poll, poll.answer(state, events))
        if has_seen_all:
            self._wait(poll)
        else:
            self._make_ready(poll)
        return work_us

    def _find(self, poll: _Poll) -> tuple[list[int], int] | None:
        """Return the next changes of a poll and the row up to which there are no others, or None if
        it needs a slice of history. Raises `OperationRefused` if they are compacted."""
        state, (start, end) = self._state, poll.range
        is_recent = poll.after >= self._recent_after
        found, poll.slice = (self._recent, state.last_row) if is_recent else poll.slice, None
        changes, through = found or ([], 0)
        first = bisect_left(changes, (poll.after + 1,))
        is_near = is_recent and len(changes) - first <= _NEAR
        if not is_near and (rows := poll.rows_by_keys(state)) is not None:
            return rows, state.last_row
        if found is None:
            return None
        state.work_us += (len(changes) - first) // _SKIPPED_PER_US
        rows = [row for row, key in changes[first:] if start <= key and (not end or key < end)]
        # A recent change is told even after a compaction, if this replica has not deleted it yet.
        may_be_deleted = rows and (not is_recent or rows[0] <= state.deleting)
        if may_be_deleted and poll.is_before_history(state, rows[0]):
            raise poll.compacted(state)
        return rows, through

    def _answer(self, poll: _Poll, answer: bytes) -> int:
        del self._polls[poll.batch]
        self._answers.append((poll.batch, answer))
        return _ANSWER_US

    # -- waiting ---------------------------------------------------------------------------------
    def _wait(self, poll: _Poll) -> None:
        """If the index has no room for its range, any change wakes the poll. A refusal would let
        one client, which fills the index, end the watches of others."""
        poll.awaited = next(
            keys
            for keys in (poll.range, ALL_KEYS)
            if keys in self._waiting or self._ranges.add(keys)
        )
        self._waiting.setdefault(poll.awaited, {})[poll.batch] = poll
        self._timers.add(poll.timer)

    def _wake(self, poll: _Poll, row: int) -> None:
        """Nothing in the range of a waiting poll has changed up to this row."""
        self._stop_waiting(poll)
        poll.after = max(poll.after, row)
        self._make_ready(poll)

    def _stop_waiting(self, poll: _Poll) -> None:
        self._timers.remove(poll.timer)
        polls = self._waiting[poll.awaited]
        del polls[poll.batch]
        if not polls:
            del self._waiting[poll.awaited]
            self._ranges.remove(poll.awaited)

    # -- lagging ---------------------------------------------------------------------------------
    def _read_history(self, now_us: int) -> int:
        """Read one slice for all lagging polls that are in it. Returns the work, in
        microseconds."""
        state, lagging = self._state, self._drop_compacted()
        after = self._choose_slice(lagging)
        if after is None:
            self._lagging = lagging
            return len(lagging) // _SKIPPED_PER_US
        self._lagging = []
        changes, through = _read_slice(state, after)
        keys, passed = sorted([key for _row, key in changes]), []
        for poll in lagging:
            if not after <= poll.after < through:
                self._lagging.append(poll)
            elif _has_key(poll.range, keys):
                poll.slice = changes, through
                self._make_ready(poll)
            elif through >= self._recent_after or now_us >= poll.until_us + _LAG_US:
                poll.after, poll.slice = through, ([], through)
                self._make_ready(poll)
            else:
                poll.after = through
                passed.append(poll)
        self._lagging += passed
        return 2 * len(changes) + len(lagging)

    def _choose_slice(self, lagging: list[_Poll]) -> int | None:
        """Return the row after which to read. A name gets no slice before it has used its last one,
        or slices would fill the memory.

        Every other slice is for the next name's poll that has waited longest. The others are for
        the one that lags most, so that it catches up with more polls and shares their slices."""
        polls = [poll for poll in lagging if not self._with_slice.get(poll.name)]
        if not polls:
            return None
        self._slices += 1
        if not self._slices % 2:
            return min([poll.after for poll in polls])
        first = min(polls, key=lambda poll: self._last_slice[poll.name])
        self._last_slice[first.name] = self._slices
        return first.after

    def _drop_compacted(self) -> list[_Poll]:
        """Refuse the lagging polls whose next changes may be deleted, and return the others."""
        state = self._state
        for poll in [poll for poll in self._lagging if poll.after < state.floor]:
            if poll.batch in self._polls and poll.is_before_history(state, poll.after + 1):
                self._answer(poll, poll.compacted(state).answer(state.revision))
        return [poll for poll in self._lagging if poll.batch in self._polls]


def _read_slice(state: State, after: int) -> tuple[_Changes, int]:
    """Return the next changes, and the row before the one after them. That row ends a revision,
    unless the revision has more changes."""
    changes = [(version[0], version[1]) for version in state.store.scan(after, _SLICE_BYTES)]
    following = changes and state.store.scan(changes[-1][0], 1)
    return changes, following[0][0] - 1 if following else state.last_row


def _has_key(keys: KeyRange, ordered: list[bytes]) -> bool:
    start, end = keys
    place = bisect_left(ordered, start)
    return place < len(ordered) and (not end or ordered[place] < end)
