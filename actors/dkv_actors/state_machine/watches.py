"""Holds the long-poll requests of watches until they have events or time out.

Polls come from the gateway, which identifies each by a batch number. As in etcd, a poll is *synced*
if it has seen every change so far. A change in its range makes the poll *unsynced*. A background
job then searches for its events, until the poll gets a response or is synced again. Changes that
arrive in the meantime are included in that response. If the poll has enough credit, the response is
*pushed*: the poll stays here, synced again, for further events. Equal polls that are next in line
share that push, so its events are found, read and encoded once.

Each principal has its own job, so that one principal's watches cannot starve those of another.
"""

from bisect import bisect_right
from collections import OrderedDict, deque
from functools import partial
from itertools import compress
from operator import attrgetter
from typing import NamedTuple

from msgspec import Raw

from dkv._errors import Code
from dkv._limits import MAX_SUB_REVISIONS, MS, NEVER_US
from dkv._packing import unpack_fast
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ranges import ALL_KEYS, KeyRange
from dkv_actors.core.kv.reads.change_search import ChangeSearches
from dkv_actors.core.kv.reads.range_index import RangeIndex, contains_any
from dkv_actors.core.kv.reads.watch_poll import WatchPoll
from dkv_actors.core.kv.response import OperationRejectedError, pack_rejection
from dkv_actors.core.kv.sorted_set import SortedSet
from dkv_actors.core.kv.state import ChangedKey, State
from dkv_actors.core.kv.steps import KEYS_PER_STEP, OPERATION_US, STEP_US
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import WATCH_MARGIN_MS, WATCH_RESPONSE_BYTES
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AwaitChanges, MemberWatches, ReadResponse, WatchPush
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.watch_hints import HintMatcher, HintReporter

# A client sends its next poll as soon as it gets a response, so this cost covers both. It limits
# the responses per turn to what the gateway can handle. Otherwise the new polls would pile up in
# the gateway and delay write requests. A push costs the same, so that the first clients of a large
# fan-out already process their events while the node serves the others.
_RESPONSE_US = 200
# The cost of each further poll that shares a push. Most of it is the gateway's work.
_SHARED_PUSH_US = 40
# How many bytes can be read, and how many keys compared, per microsecond of the budget.
_BYTES_PER_US = 32
_COMPARISONS_PER_US = 8
# The time to scan a small version in the store.
_SCANNED_VERSION_US = 3
# Comparing up to this many buffered changes is cheaper than any search.
_FEW_CHANGES = 256
# At least this many recent changes are buffered, which is enough for the largest revision.
_MIN_RECENT_CHANGES = MAX_SUB_REVISIONS
# In memory, a cached segment of the history is about as large as one response.
_SEGMENT_BYTES = WATCH_RESPONSE_BYTES // 4
_MAX_CACHED_SEGMENTS = 16
# A poll with a very short wait could expire again and again before the search reaches its events.
# An unsynced poll may therefore overrun its wait by this much. The time is taken from
# WATCH_MARGIN_MS, the part of a request's timeout that is reserved for sending the response.
_CATCH_UP_GRACE_US = WATCH_MARGIN_MS * MS // 2
_BATCH_BITS = 64
_OVERLOADED_MESSAGE = (
    "the node is overloaded and could not deliver watch events before the request timed out"
)


class _Poll(WatchPoll):
    """An authorized poll with its scheduling state.

    Attributes:
        position: The version id up to which the poll has seen all changes (inherited).
        wait_until_us: When to respond even if there are no events.
        deadline_us: When the client stops waiting for the response.
        wake_range: The keys whose changes make the poll unsynced. It contains the watched range.
        timer: The poll's element in `Watches._timers`, or 0.
    """

    def __init__(self, state: State, msg: AwaitChanges, now_us: int) -> None:
        (raw_op,) = unpack_fast(msg.read, use_list=False)
        op = ops.Watch.from_wire(raw_op)
        if denial := state.check_access(msg.caller, op):
            raise InvalidRequestError(Code.DENIED, denial.message())
        super().__init__(state, op)
        self.batch = msg.batch
        self.caller = msg.caller
        self.principal = msg.caller.name
        # A poll may also watch the access rules. It returns at once if they have changed.
        wait_ms = 0 if self.has_stale_access_version(state) else msg.wait_ms
        self.wait_until_us = now_us + wait_ms * MS
        self.deadline_us = now_us + msg.ttl_ms * MS
        self.wake_range = self.range
        self.timer = 0

    def can_share_push(self, authorized: _Poll, now_us: int) -> bool:
        """Return whether this poll may get the next push of one that has just been authorized."""
        # A principal's certificates can have different roles, and be revoked separately.
        return (
            self.caller == authorized.caller
            and now_us < self.wait_until_us
            and self.expects_same_response(authorized)
        )


class _Group:
    """The polls that share a principal and a wake range, by batch number."""

    def __init__(self) -> None:
        self.synced: dict[int, _Poll] = {}
        self.unsynced: OrderedDict[int, _Poll] = OrderedDict()


class _ChangeSegment(NamedTuple):
    """All changes with `after_id < version_id <= through_id`, in order."""

    after_id: int
    through_id: int
    changes: list[ChangedKey]


class Watches:
    """The pending polls of all clients. Responses go to the runner's outbox."""

    def __init__(self, runner: JobRunner) -> None:
        self._runner = runner
        self._polls: dict[int, _Poll] = {}
        # The groups by wake range and principal, and a search index over those ranges.
        self._groups: dict[KeyRange, dict[str, _Group]] = {}
        self._ranges = RangeIndex()
        # Each principal's groups that have unsynced polls, in round-robin order.
        self._unsynced: dict[str, OrderedDict[KeyRange, _Group]] = {}
        # A timer is an integer with the expiry time in its high bits and the batch in its low bits.
        self._timers = SortedSet(0)
        self._next_timer_us = NEVER_US
        # This buffer holds every change after `_recent_after_id`.
        self._recent: list[ChangedKey] = []
        self._recent_after_id = 0
        self._had_poll_since_trim = False
        self._segment_cache: deque[_ChangeSegment] = deque(maxlen=_MAX_CACHED_SEGMENTS)
        self._searches = ChangeSearches()
        self._hint_reporter = HintReporter(runner, self._list_hinted_ranges)
        self._hint_matcher = HintMatcher(runner)

    def __len__(self) -> int:
        return len(self._polls)

    def add(self, msg: AwaitChanges) -> None:
        """Register a poll, or reject it immediately if it cannot be served."""
        state = self._runner.state
        if not (state.is_loaded and state.is_bootstrapped):
            self._respond(msg.batch, pack_rejection(Code.NOT_READY, 0))
            return
        try:
            poll = _Poll(state, msg, self._runner.now_us)
        except InvalidRequestError as error:
            self._respond(msg.batch, pack_rejection(error.code, state.revision, error.message))
        except OperationRejectedError as error:
            self._respond(msg.batch, error.pack_response(state.revision))
        else:
            self._register(state, poll)

    def _register(self, state: State, poll: _Poll) -> None:
        self._polls[poll.batch] = poll
        if state.recorded_changes is None:
            self._begin_recording(state)
        self._had_poll_since_trim = True
        if not poll.op.lazy:
            self._hint_reporter.add(poll.range)
        # If the range index is full, wake the poll on every change. Rejecting the poll would let a
        # client that fills the index break the watches of other clients.
        if poll.range not in self._groups and not self._ranges.add(poll.range):
            poll.wake_range = ALL_KEYS
            if ALL_KEYS not in self._groups:
                self._ranges.add(ALL_KEYS)
        groups = self._groups.setdefault(poll.wake_range, {})
        if poll.principal not in groups:
            groups[poll.principal] = _Group()
        group = groups[poll.principal]
        if poll.position >= state.last_id:
            self._add_synced(poll, group)
        else:
            group.unsynced[poll.batch] = poll
            self._schedule(poll.principal, poll.wake_range, group)

    def remove(self, batch: int) -> None:
        """Remove a poll, if it is still pending, without responding."""
        poll = self._polls.pop(batch, None)
        if poll is None:
            return
        if poll.timer:
            self._timers.remove(poll.timer)
        groups = self._groups[poll.wake_range]
        group = groups[poll.principal]
        if group.synced.pop(batch, None) is None:
            self._remove_unsynced(poll, group)
        if not group.synced and not group.unsynced:
            del groups[poll.principal]
            if not groups:
                del self._groups[poll.wake_range]
                self._ranges.remove(poll.wake_range)

    def replace_state(self, state: State) -> None:
        """Switch to a snapshot's state. This must be called before `JobRunner.replace_state`.

        The snapshot's changes were never recorded here, so all polls must read them from the store.
        """
        self.wake()
        for key_range in self._groups:
            self._wake_range(key_range, self._runner.state.last_id)
        self._begin_recording(state)

    def _respond(self, batch: int, response: bytes) -> None:
        self.remove(batch)
        self._runner.state.budget.charge(_RESPONSE_US)
        msg = ReadResponse(batch=batch, indexes=(0,), responses=(response,))
        self._runner.outbox.append((Local.GATEWAY, msg))

    # -- watch hints -----------------------------------------------------------------------------
    def watch_for_member(self, msg: MemberWatches) -> None:
        """Look out for the changes that the clients of another member watch."""
        self._hint_matcher.update(msg)
        if self._runner.state.recorded_changes is None:
            self._begin_recording(self._runner.state)

    def _list_hinted_ranges(self) -> list[KeyRange]:
        return [poll.range for poll in self._polls.values() if not poll.op.lazy]

    # -- authorization ---------------------------------------------------------------------------
    def check_access(self) -> None:
        """Start reauthorizing all polls, and notifying those that also watch the access rules."""
        if self._polls:
            self._runner.start("reauthorize watches", self._reauthorize_all)

    def _reauthorize_all(self, state: State) -> Job:
        yield_at_us = state.budget.spent_us + STEP_US
        for poll in list(self._polls.values()):
            state.budget.charge(OPERATION_US)
            is_allowed = poll.batch in self._polls and self._authorize(state, poll)
            if is_allowed and poll.has_stale_access_version(state):
                self._respond(poll.batch, poll.pack_response(state, []))
            if state.budget.spent_us >= yield_at_us:
                yield None
                yield_at_us = state.budget.spent_us + STEP_US

    def _authorize(self, state: State, poll: _Poll) -> bool:
        """Return whether a poll is still permitted, and reject the poll if it is not."""
        if denial := state.check_access(poll.caller, poll.op):
            self._respond(poll.batch, pack_rejection(Code.DENIED, state.revision, denial.message()))
        return denial is None

    # -- synced polls ----------------------------------------------------------------------------
    def _begin_recording(self, state: State) -> None:
        state.start_recording()
        self._recent = []
        self._recent_after_id = state.last_id

    def wake(self) -> None:
        """Consume `State.recorded_changes`, and mark the affected polls as unsynced."""
        state = self._runner.state
        changes = state.recorded_changes
        if not changes:
            return
        state.start_recording()
        self._hint_matcher.match(changes)
        if self._groups:
            keys = sorted([change.key for change in changes])
            for key_range in dict.fromkeys(self._ranges.containing(keys)):
                self._wake_range(key_range, changes[0].version_id - 1)
        self._recent += changes
        if len(self._recent) > 2 * _MIN_RECENT_CHANGES:
            self._trim_recent(state)

    def _trim_recent(self, state: State) -> None:
        self._recent_after_id = self._recent[-_MIN_RECENT_CHANGES - 1].version_id
        del self._recent[:-_MIN_RECENT_CHANGES]
        # Writes should not pay for recording while no client watches.
        if not self._polls and not self._had_poll_since_trim and not self._hint_matcher.summaries:
            state.stop_recording()
            self._recent = []
        self._had_poll_since_trim = False

    def _wake_range(self, key_range: KeyRange, synced_id: int) -> None:
        """Mark a range's synced polls as unsynced. They have missed nothing up to `synced_id`."""
        for principal, group in self._groups[key_range].items():
            if group.synced:
                # One write can wake thousands of polls in a single turn, so avoid a call for each.
                for poll in group.synced.values():
                    if poll.position < synced_id:
                        poll.position = synced_id
                group.unsynced.update(group.synced)
                group.synced = {}
                self._schedule(principal, key_range, group)

    def _add_synced(self, poll: _Poll, group: _Group) -> None:
        group.synced[poll.batch] = poll
        if not poll.timer:
            poll.timer = poll.wait_until_us << _BATCH_BITS | poll.batch
            self._timers.add(poll.timer)
            if poll.wait_until_us < self._next_timer_us:
                self._next_timer_us = poll.wait_until_us
                self._runner.start("watch timers", self._run_timers)

    def _run_timers(self, state: State) -> Job:
        """Respond to synced polls whose wait has expired. `_sync_step` handles unsynced polls."""
        while timer := next(self._timers.iter_from(0), 0):
            self._next_timer_us, batch = divmod(timer, 1 << _BATCH_BITS)
            if self._next_timer_us > self._runner.now_us:
                yield self._next_timer_us
                continue
            self.wake()
            poll = self._polls[batch]
            self._timers.remove(timer)
            poll.timer = 0
            is_synced = batch in self._groups[poll.wake_range][poll.principal].synced
            if is_synced and self._authorize(state, poll):
                poll.advance(state.last_id)
                self._respond(batch, poll.pack_response(state, []))
            yield None
        self._next_timer_us = NEVER_US

    # -- unsynced polls --------------------------------------------------------------------------
    def _schedule(self, principal: str, key_range: KeyRange, group: _Group) -> None:
        if principal not in self._unsynced:
            self._unsynced[principal] = OrderedDict()
            self._runner.start(("sync watches", principal), partial(self._sync_polls, principal))
        self._unsynced[principal][key_range] = group

    def _remove_unsynced(self, poll: _Poll, group: _Group) -> None:
        del group.unsynced[poll.batch]
        if not group.unsynced:
            del self._unsynced[poll.principal][poll.wake_range]

    def _sync_polls(self, principal: str, state: State) -> Job:
        """Serve a principal's groups round-robin, so that a hot key cannot delay other watches."""
        groups = self._unsynced[principal]
        while groups:
            self.wake()
            key_range, group = next(iter(groups.items()))
            poll = next(iter(group.unsynced.values()))
            groups.move_to_end(key_range)
            group.unsynced.move_to_end(poll.batch)
            try:
                if self._authorize(state, poll):
                    self._sync_step(state, poll, group)
            except OperationRejectedError as error:
                self._respond(poll.batch, error.pack_response(state.revision))
            yield None
        del self._unsynced[principal]

    def _sync_step(self, state: State, poll: _Poll, group: _Group) -> None:
        now_us = self._runner.now_us
        ids, through_id, loaded = self._find_changes(state, poll)
        if ids and now_us > poll.deadline_us:
            # Shed the load. Otherwise an overloaded node would spend all its time on responses
            # that no client is waiting for.
            self._respond(
                poll.batch, pack_rejection(Code.BUSY, state.revision, _OVERLOADED_MESSAGE)
            )
            return
        events, size = poll.read(state, ids, through_id, loaded)
        state.budget.charge(size // _BYTES_PER_US)
        is_synced = poll.position >= state.last_id
        grace_us = 0 if is_synced else _CATCH_UP_GRACE_US
        has_expired = now_us >= poll.wait_until_us + grace_us
        # A poll that is still catching up gets no pushes, so that its client sets the pace.
        if events and is_synced and not has_expired and poll.spend_credit(events):
            self._push(state, poll, group, events)
        elif events or has_expired:
            self._respond(poll.batch, poll.pack_response(state, events))
        elif is_synced:
            self._mark_synced(poll, group)

    def _mark_synced(self, poll: _Poll, group: _Group) -> None:
        self._remove_unsynced(poll, group)
        self._add_synced(poll, group)

    def _push(self, state: State, poll: _Poll, group: _Group, events: list[Raw]) -> None:
        """Push events to a poll, and to as many of the equal polls behind it as fit into a step."""
        self._mark_synced(poll, group)
        state.budget.charge(_RESPONSE_US)
        others: list[_Poll] = []
        cost_us = _SHARED_PUSH_US + sum(map(len, events)) // _BYTES_PER_US
        while group.unsynced and (1 + len(others)) * cost_us < STEP_US:
            other = next(iter(group.unsynced.values()))
            if not (other.can_share_push(poll, self._runner.now_us) and other.spend_credit(events)):
                break
            self._mark_synced(other, group)
            state.budget.charge(cost_us)
            others.append(other)
        response = poll.pack_response(state, events, has_more=True)
        for other in others:
            other.mark_reported(poll)
        push = WatchPush((poll.batch, *[other.batch for other in others]), response)
        self._runner.outbox.append((Local.GATEWAY, push))

    def _find_changes(self, state: State, poll: _Poll) -> tuple[list[int], int, list[Version]]:
        """Find a poll's next changes in the cheapest source: the buffer, its keys, or a scan.

        Returns:
            The version ids of the changes, the id up to which that list is complete, and their
            versions if a scan has just read them.

        Raises:
            OperationRejectedError: The changes have been compacted.
        """
        recent = self._recent
        is_buffered = poll.position >= self._recent_after_id
        first = _index_after(recent, poll.position)
        search = None
        if not is_buffered or len(recent) - first > _FEW_CHANGES:
            if poll.is_single_key_unchanged(state):
                return [], state.last_id, []
            search = self._searches.advance(state, poll, self._estimate_scan_us(state, poll))
        if search and search.is_complete:
            # A filter may drop some changes, so offer more than the poll asks for.
            return *search.changes_after(poll.position, poll.op.limit + KEYS_PER_STEP), []
        scanned: list[Version] = []
        if is_buffered:
            stop = first + _MIN_RECENT_CHANGES
            changes = recent[first:stop]
            through_id = recent[stop].version_id - 1 if stop < len(recent) else state.last_id
        elif poll.is_compacted(state, poll.position + 1):
            raise poll.compacted_error(state)
        elif search and search.has_turn and not self._cached_segment(poll.position):
            return [], poll.position, []
        else:
            after_id = poll.position
            if not (segment := self._cached_segment(after_id)):
                scanned = state.store.scan(after_id, _SEGMENT_BYTES)
                segment = self._add_segment(state, after_id, scanned)
            changes = segment.changes[_index_after(segment.changes, after_id) :]
            through_id = segment.through_id
        state.budget.charge(len(changes) // _COMPARISONS_PER_US)
        start, end = poll.range
        matches = [start <= change.key and (not end or change.key < end) for change in changes]
        ids = [change.version_id for change in compress(changes, matches)]
        # A compacted change can be delivered as long as its version is still in the store. Versions
        # up to `purged_id` may already have been deleted.
        if ids and ids[0] <= state.purged_id and poll.is_compacted(state, ids[0]):
            raise poll.compacted_error(state)
        if search:
            search.record_scan(len(changes), len(ids), poll.op.limit)
        return ids, through_id, list(compress(scanned, matches))

    def _estimate_scan_us(self, state: State, poll: _Poll) -> int:
        count = state.keys.count_versions_after(poll.position)
        if poll.position >= self._recent_after_id:
            return count // _COMPARISONS_PER_US
        return _SEGMENT_BYTES // _BYTES_PER_US + count * _SCANNED_VERSION_US

    def _cached_segment(self, after_id: int) -> _ChangeSegment | None:
        for segment in self._segment_cache:
            if segment.after_id <= after_id < segment.through_id:
                return segment
        return None

    def _add_segment(self, state: State, after_id: int, versions: list[Version]) -> _ChangeSegment:
        """Turn the versions that follow an id in the store into a segment of the history.

        When another node fails, thousands of watches move here and need the same history. The
        segment is therefore cached, and all polls for which it has no events skip it right away.
        """
        next_versions = state.store.scan(versions[-1].id, 1) if versions else []
        through_id = next_versions[0].id - 1 if next_versions else state.last_id
        keys = sorted([version.key for version in versions])
        polls = [poll for poll in self._polls.values() if after_id <= poll.position < through_id]
        for poll in polls:
            if not contains_any(poll.range, keys):
                poll.advance(through_id)
        state.budget.charge(
            _SEGMENT_BYTES // _BYTES_PER_US + len(self._polls) // _COMPARISONS_PER_US + len(polls)
        )
        changes = [ChangedKey(version.id, version.key) for version in versions]
        segment = _ChangeSegment(after_id, through_id, changes)
        self._segment_cache.appendleft(segment)
        return segment


def _index_after(changes: list[ChangedKey], version_id: int) -> int:
    """Return the index of the first change whose id is greater than `version_id`."""
    return bisect_right(changes, version_id, key=attrgetter("version_id"))
