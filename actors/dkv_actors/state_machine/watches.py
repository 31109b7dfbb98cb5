"""Holds the polls of watches until they have events or their time is over.

A poll is *waiting* if it has seen everything. A change in its range makes it *catch up*: it looks
for its changes in steps, until it is answered or waits again. Each certificate name has one job for
that, so the polls of one name cannot keep events from another. Changes that come meanwhile share
an answer.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from functools import partial

from dkv.errors import Code
from dkv.kv.reads.range_index import ALL_KEYS, KeyRange, RangeIndex, contains_any
from dkv.kv.reads.watch_poll import MAX_DIRECT_LOOKUPS, WatchPoll
from dkv.kv.response import OperationRejectedError, pack_rejection
from dkv.kv.sorted_set import SortedSet
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, STEP_US
from dkv.limits import MAX_SUB_REVISIONS, MS, NEVER_US, WATCH_MARGIN_MS, WATCH_RESPONSE_BYTES
from dkv.messages.address import Local
from dkv.messages.messages import AwaitChanges, ReadResponse
from dkv.packing import unpack_fast
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv_actors.state_machine.job_runner import Job, JobRunner

# What an answer costs the node, with the poll that follows it. A turn must not make more answers
# than the gateway can send, or the next polls pile up before the requests of writers.
_ANSWER_US = 200
_BYTES_PER_US = 32
_SLICES = 16  # of history, that are kept; each takes about as much memory as an answer
_BATCH_BITS = 64
_LATE = "this node has more events to tell than it could within the request's time"

_Changes = list[tuple[int, bytes]]  # (id, key), in the order of the ids


class _Poll(WatchPoll):
    def __init__(self, state: State, msg: AwaitChanges, now_us: int) -> None:
        self.caller = msg.caller
        (raw_op,) = unpack_fast(msg.read, use_list=False)
        self.op = ops.Watch.from_wire(raw_op)
        if denial := state.check_access(self.caller, self.op):
            raise InvalidRequestError(Code.DENIED, denial.message())
        super().__init__(state, self.op)
        wait_ms = 0 if self.has_stale_access_version(state) else msg.wait_ms
        self.batch = msg.batch
        self.until_us = now_us + wait_ms * MS
        self.name = self.caller.name
        self.deadline_us = now_us + msg.ttl_ms * MS
        self.awaited = self.range  # a change of these keys wakes it
        self.timer = 0  # its element of `_timers`, if it has one


class _Group:
    """The polls of one name that await the same keys, by batch. They are woken together."""

    def __init__(self) -> None:
        self.waiting: dict[int, _Poll] = {}
        self.behind: OrderedDict[int, _Poll] = OrderedDict()


class Watches:
    """Call `wake` when `State.changed` has changes. The answers go to the runner's outbox."""

    def __init__(self, runner: JobRunner) -> None:
        self._runner = runner
        self._polls: dict[int, _Poll] = {}  # by batch
        self._groups: dict[KeyRange, dict[str, _Group]] = {}  # by awaited keys and name
        self._ranges = RangeIndex()  # the keys of `_groups`
        self._behind: dict[str, OrderedDict[KeyRange, _Group]] = {}  # by name, for its job
        self._timers = SortedSet(0)  # when a wait ends, and the batch in the low bits
        self._timer_us = NEVER_US  # until when the job of the timers sleeps
        self._recent: _Changes = []  # all changes after the id `_recent_after`
        self._recent_after = 0
        self._slices: deque[tuple[int, _Changes, int]] = deque(maxlen=_SLICES)  # between two ids
        self._was_used = False  # since `_recent` was last shortened

    def __len__(self) -> int:
        return len(self._polls)

    def add(self, msg: AwaitChanges) -> None:
        state = self._runner.state
        if not (state.is_loaded and state.is_bootstrapped):
            return self._answer(msg.batch, pack_rejection(Code.NOT_READY, 0))
        try:
            poll = self._polls[msg.batch] = _Poll(state, msg, self._runner.now_us)
        except InvalidRequestError as error:
            return self._answer(
                msg.batch, pack_rejection(error.code, state.revision, error.message)
            )
        except OperationRejectedError as refused:
            return self._answer(msg.batch, refused.pack_response(state.revision))
        if state.recorded_changes is None:
            self._begin_recording(state)
        self._was_used = True
        # Without room in the index, any change wakes the poll. A refusal would let one client,
        # which fills the index, end the watches of others.
        if poll.range not in self._groups and not self._ranges.add(poll.range):
            poll.awaited = ALL_KEYS
            if ALL_KEYS not in self._groups:
                self._ranges.add(ALL_KEYS)
        groups = self._groups.setdefault(poll.awaited, {})
        group = groups.get(poll.name) or groups.setdefault(poll.name, _Group())
        if poll.position >= state.last_id:
            return self._wait(poll, group)
        group.behind[poll.batch] = poll
        return self._schedule(poll.name, poll.awaited, group)

    def forget(self, batch: int) -> None:
        """Drop a poll, if it has no answer yet."""
        poll = self._polls.pop(batch, None)
        if poll is None:
            return
        if poll.timer:
            self._timers.remove(poll.timer)
        groups = self._groups[poll.awaited]
        group = groups[poll.name]
        if group.waiting.pop(batch, None) is None:
            self._unschedule(poll, group)
        if not group.waiting and not group.behind:
            del groups[poll.name]
            if not groups:
                del self._groups[poll.awaited]
                self._ranges.remove(poll.awaited)

    def check_access(self) -> None:
        """Begin to refuse the polls that are not allowed any more, and to answer those that asked
        to hear of the change."""
        if self._polls:
            self._runner.start("access of watches", self._refuse_denied)

    def _refuse_denied(self, state: State) -> Job:
        end_us = state.budget.spent_us + STEP_US
        for poll in list(self._polls.values()):
            state.budget.charge(OPERATION_US)
            is_allowed = poll.batch in self._polls and self._is_allowed(state, poll)
            if is_allowed and poll.has_stale_access_version(state):
                self._answer(poll.batch, poll.pack_response(state, []))
            if state.budget.spent_us >= end_us:
                yield None
                end_us = state.budget.spent_us + STEP_US

    def _is_allowed(self, state: State, poll: _Poll) -> bool:
        """Whether a poll may be told anything now. If not, it is refused."""
        if denial := state.check_access(poll.caller, poll.op):
            self._answer(poll.batch, pack_rejection(Code.DENIED, state.revision, denial.message()))
        return denial is None

    def replace_state(self, state: State) -> None:
        """Call this before the runner gets the state of a snapshot. Its changes were never applied
        here, so the waiting polls must read them from history."""
        self.wake()
        for keys in self._groups:
            self._wake_range(keys, self._runner.state.last_id)
        self._begin_recording(state)

    def _answer(self, batch: int, answer: bytes) -> None:
        self.forget(batch)
        self._runner.state.budget.charge(_ANSWER_US)
        self._runner.out.append((Local.GATEWAY, ReadResponse(batch, (0,), (answer,))))

    # -- waiting ---------------------------------------------------------------------------------
    def _begin_recording(self, state: State) -> None:
        state.start_recording()
        self._recent = []
        self._recent_after = state.last_id

    def wake(self) -> None:
        """Take the changes from the state, and wake the polls that wait for them. Memory keeps at
        least as many as the largest revision has. Without polls, the state stops recording."""
        state = self._runner.state
        if not state.recorded_changes:
            return
        if self._groups:
            changed = sorted([key for _id, key in state.recorded_changes])
            for keys in dict.fromkeys(self._ranges.containing(changed)):
                self._wake_range(keys, state.recorded_changes[0][0] - 1)
        self._recent += state.recorded_changes
        state.start_recording()
        if len(self._recent) > 2 * MAX_SUB_REVISIONS:
            self._recent_after = self._recent[-MAX_SUB_REVISIONS - 1][0]
            del self._recent[:-MAX_SUB_REVISIONS]
            if not (self._polls or self._was_used):
                state.stop_recording()
                self._recent = []
            self._was_used = False

    def _wake_range(self, keys: KeyRange, version_id: int) -> None:
        """None of these keys has changed up to this id since their polls began to wait."""
        for name, group in self._groups[keys].items():
            if group.waiting:
                for poll in group.waiting.values():
                    if poll.position < version_id:
                        poll.position = version_id
                group.behind.update(group.waiting)
                group.waiting = {}
                self._schedule(name, keys, group)

    def _wait(self, poll: _Poll, group: _Group) -> None:
        group.waiting[poll.batch] = poll
        if not poll.timer:
            poll.timer = poll.until_us << _BATCH_BITS | poll.batch
            self._timers.add(poll.timer)
            if poll.until_us < self._timer_us:
                self._timer_us = poll.until_us
                self._runner.start("timers of watches", self._end_waits)

    def _end_waits(self, state: State) -> Job:
        """Answer the waiting polls whose time is over. The others see to that themselves."""
        while timer := next(self._timers.iter_from(0), 0):
            self._timer_us, batch = divmod(timer, 1 << _BATCH_BITS)
            if self._timer_us <= self._runner.now_us:
                self.wake()
                poll = self._polls[batch]
                self._timers.remove(timer)
                poll.timer = 0
                is_waiting = batch in self._groups[poll.awaited][poll.name].waiting
                if is_waiting and self._is_allowed(state, poll):
                    poll.position = max(poll.position, state.last_id)
                    self._answer(batch, poll.pack_response(state, []))
            yield self._timer_us if self._timer_us > self._runner.now_us else None
        self._timer_us = NEVER_US

    # -- catching up -----------------------------------------------------------------------------
    def _schedule(self, name: str, keys: KeyRange, group: _Group) -> None:
        if name not in self._behind:
            self._behind[name] = OrderedDict()
            self._runner.start(f"watches of {name}", partial(self._catch_up, name))
        self._behind[name][keys] = group

    def _unschedule(self, poll: _Poll, group: _Group) -> None:
        del group.behind[poll.batch]
        if not group.behind:
            del self._behind[poll.name][poll.awaited]

    def _catch_up(self, name: str, state: State) -> Job:
        """Groups take turns, so thousands of watchers of one key do not delay other watches."""
        groups = self._behind[name]
        while groups:
            self.wake()
            keys, group = next(iter(groups.items()))
            poll = next(iter(group.behind.values()))
            groups.move_to_end(keys)
            group.behind.move_to_end(poll.batch)
            try:
                if self._is_allowed(state, poll):
                    self._step(state, poll, group)
            except OperationRejectedError as refused:
                self._answer(poll.batch, refused.pack_response(state.revision))
            yield None
        del self._behind[name]

    def _step(self, state: State, poll: _Poll, group: _Group) -> None:
        now_us = self._runner.now_us
        ids, through = self._find(state, poll)
        if ids and now_us > poll.deadline_us:  # or all time would go to unwanted answers
            self._answer(poll.batch, pack_rejection(Code.BUSY, state.revision, _LATE))
            return
        events, size = poll.read(state, ids, through)
        state.budget.charge(size // _BYTES_PER_US)
        has_seen_all = poll.position >= state.last_id
        extra_us = 0 if has_seen_all else WATCH_MARGIN_MS * MS // 2  # or it would never catch up
        if events or now_us >= poll.until_us + extra_us:
            self._answer(poll.batch, poll.pack_response(state, events))
        elif has_seen_all:
            self._unschedule(poll, group)
            self._wait(poll, group)

    def _find(self, state: State, poll: _Poll) -> tuple[list[int], int]:
        """Return the next changes of a poll, and the id up to which there are no others. Raises
        `OperationRejectedError` if they are compacted."""
        recent = self._recent
        is_recent = poll.position >= self._recent_after
        first = bisect_left(recent, (poll.position + 1,))
        is_near = is_recent and len(recent) - first <= MAX_DIRECT_LOOKUPS
        if not is_near and (ids := poll.find_changes_by_key(state)) is not None:
            return ids, state.last_id
        if is_recent:
            last = first + MAX_SUB_REVISIONS
            changes = recent[first:last]
            through = recent[last][0] - 1 if last < len(recent) else state.last_id
        elif poll.is_compacted(state, poll.position + 1):
            raise poll.compacted_error(state)
        else:
            changes, through = self._slice_after(state, poll.position)
        state.budget.charge(len(changes) // 8)
        start, end = poll.range
        ids = [version_id for version_id, key in changes if start <= key and (not end or key < end)]
        # A recent change is told even after a compaction, if this replica has not deleted it yet.
        if ids and ids[0] <= state.purging_id and poll.is_compacted(state, ids[0]):
            raise poll.compacted_error(state)
        return ids, through

    def _slice_after(self, state: State, after: int) -> tuple[_Changes, int]:
        """Return the next changes, and the id before the one after them. When a node dies,
        thousands of polls come here, so they share what was read."""
        for first, changes, through in self._slices:
            if first <= after < through:
                return changes[bisect_left(changes, (after + 1,)) :], through
        return self._read_history(state, after)

    def _read_history(self, state: State, after: int) -> tuple[_Changes, int]:
        """Read a slice. All polls that are in it and want none of its changes move on at once."""
        size = WATCH_RESPONSE_BYTES // 4
        changes = [(version.id, version.key) for version in state.store.scan(after, size)]
        following = changes and state.store.scan(changes[-1][0], 1)
        through = following[0].id - 1 if following else state.last_id
        keys = sorted([key for _id, key in changes])
        among = [poll for poll in self._polls.values() if after <= poll.position < through]
        for poll in among:
            if not contains_any(poll.range, keys):
                poll.position = through
        state.budget.charge(size // _BYTES_PER_US + len(self._polls) // 8 + len(among))
        self._slices.appendleft((after, changes, through))
        return changes, through
