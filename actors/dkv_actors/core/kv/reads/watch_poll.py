"""One long-poll request of a watch.

A watch is a series of polls. The node keeps no state between them: each response has a cursor with
which the next poll can continue on any node. Events and progress travel in the same response, so a
progress notification can never overtake an event.

A poll with a credit stays pending after a response, which is then called a *push*. Each push uses
up some of the credit, so a client that stops reading is sent only a bounded amount.

A cursor holds the cluster id and a version id.

A cluster whose data directories were all replaced by older copies keeps its id, and issues the same
version ids for other changes. A cursor therefore also names the log entry at which it was issued. A
node serves it only if it has applied that entry, as in Raft's consistency check (thesis, §3.5).

Comparing revisions would not do, because the evidence disappears once the cluster passes the
watch's revision again. A cursor from before the terms that `terms.py` keeps is accepted unchecked.
"""

from collections.abc import Sequence

from msgspec import Raw
from msgspec.msgpack import encode
from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import INT_MAX, MAX_SUB_REVISIONS
from dkv._protocol import ops
from dkv._protocol.cursor import Cursor, read_cursor
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ranges import KeyRange, check_range
from dkv._protocol.results import NO_LOCK_HOLDER, LockHolder, WatchEvent, WatchResult
from dkv_actors.core.kv.key_index import latest_id
from dkv_actors.core.kv.response import OperationRejectedError, pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.version import Version, last_id_in, version_bytes
from dkv_actors.core.limits import WATCH_RESPONSE_BYTES

_EVENT_US = 1
# What a push costs in addition to its events. This covers its cursors and other fields.
_PUSH_OVERHEAD_BYTES = 128
ROLLED_BACK_MESSAGE = (
    "the cluster's data was rolled back to an older copy, so changes that this watch has covered "
    "may be gone; read the keys again, and start a new watch"
)


class WatchPoll:
    """A validated poll and its progress through the history.

    Attributes:
        op: The client's request.
        range: The watched keys.
        position: The version id up to which all changes have been delivered or filtered out.
        may_start_search: False once a `ChangeSearch` for this poll has been too much for one step.
    """

    def __init__(self, state: State, op: ops.Watch) -> None:
        """Validate a request and determine its start position.

        Raises:
            InvalidRequestError: The request's arguments are invalid, or this node has not applied
                the log entry that the cursor names.
            OperationRejectedError: The start position is compacted or belongs to another cluster.
        """
        check_range(op.start, op.end)
        self.op = op
        self.range = KeyRange(op.start, op.end)
        self.position = state.last_id
        self.may_start_search = True
        if op.cursor:
            if op.revision:
                raise InvalidRequestError(
                    Code.BAD_REQUEST,
                    "the watch argument `cursor` cannot be combined with `revision`",
                )
            cursor = read_cursor(op.cursor)
            self.position = cursor.version_id
            if cursor.cluster != state.incarnation.cluster_id:
                raise self.compacted_error(state)
            _check_not_rolled_back(state, cursor)
        elif op.revision:
            self.position = min(last_id_in(op.revision - 1), INT_MAX)
            if self.is_compacted(state, self.position + 1):
                raise self.compacted_error(state)
            self._check_not_lost(state, op.revision)
        self._credit = op.credit
        # Where the next response begins.
        self._reported_cursor = op.cursor or self._cursor(state).pack()

    def _cursor(self, state: State) -> Cursor:
        index = state.applied_index
        term_id = state.recent_terms.id_at(index)
        return Cursor(state.incarnation.cluster_id, self.position, term_id, index)

    def _check_not_lost(self, state: State, start: int) -> None:
        """Reject a client that has seen writes which were lost in a restore.

        Restoring a backup loses the writes that were made after it. A client that resumes from
        within a gap has therefore seen writes that no longer exist.

        Cursors need no such check, because they contain the cluster id, which a restore changes.
        """
        gaps = state.incarnation.gaps
        first_revision = gaps.first_watchable(start)
        if gaps.is_far_ahead(start, state.revision):
            first_revision = state.revision
        if first_revision != start:
            raise OperationRejectedError(Code.COMPACTED, self._earliest_start(first_revision))

    def _earliest_start(self, oldest_revision: int) -> int:
        """Return the first revision that this poll can watch, given where the history starts.

        The oldest revision's own versions are available, but not the versions that they replaced.
        A poll with `prev_kv` needs those, so it must start one revision later.
        """
        return max(oldest_revision + 1 if self.op.prev_kv else oldest_revision, 1)

    def is_compacted(self, state: State, version_id: int) -> bool:
        """Return whether compaction may delete data that the event for this version needs."""
        return version_id // MAX_SUB_REVISIONS < self._earliest_start(state.compacted_revision)

    def compacted_error(self, state: State) -> OperationRejectedError:
        """Return the error that reports the revision from which the client can watch instead."""
        first_revision = state.incarnation.gaps.first_watchable(state.compacted_revision)
        return OperationRejectedError(Code.COMPACTED, self._earliest_start(first_revision))

    def has_stale_access_version(self, state: State) -> bool:
        """Return whether the client also watches the access rules, and they have changed."""
        # `op.access` is the last version number of the rules that the client has seen, or 0.
        return self.op.access != 0 and self.op.access != state.access.version

    def advance(self, version_id: int) -> None:
        """Move `position` forward to the given id, unless it is already further."""
        if version_id > self.position:
            self.position = version_id

    def is_single_key_unchanged(self, state: State) -> bool:
        """Return whether the poll is for one key that has not changed since `position`.

        The key index can tell even if `position` is compacted.
        """
        start, end = self.range
        return end == start + b"\0" and 0 < latest_id(state.key_index.get(start)) <= self.position

    def read(
        self, state: State, ids: list[int], through_id: int, loaded: Sequence[Version] = ()
    ) -> tuple[list[Raw], int]:
        """Read events, and advance to `through_id` or until the response is full.

        Args:
            state: The state to read.
            ids: The sorted ids of all changes in the range between `position` and `through_id`.
            through_id: The version id up to which `ids` is complete.
            loaded: The versions with these ids, if the caller has read them already.

        Returns:
            The events that pass the filter, and the number of bytes read from the store.

        Raises:
            OperationRejectedError: An event needs a previous value that has been purged.
        """
        events: list[Raw] = []
        size = 0
        count = 0
        op = self.op
        while count < len(ids) and len(events) < op.limit and size < WATCH_RESPONSE_BYTES:
            batch = slice(count, count + op.limit - len(events))
            room = WATCH_RESPONSE_BYTES - size
            for version in loaded[batch] or state.cache.get_many(ids[batch], room):
                count += 1
                size += version_bytes(version)
                if not op.only or op.only == ("deletes" if version.value is None else "puts"):
                    previous = None
                    if op.prev_kv and version.version != 1:
                        previous = self._read_previous(state, version)
                        size += version_bytes(previous)
                    events.append(_encode_event(version, previous))
                if size >= WATCH_RESPONSE_BYTES:
                    break
        state.budget.charge(count * _EVENT_US)
        self.advance(ids[count] - 1 if count < len(ids) else through_id)
        return events, size

    def _read_previous(self, state: State, version: Version) -> Version:
        previous_id = version.previous_id
        # Purging deletes the value that a change replaced before it reaches the change itself.
        may_be_purged = self.is_compacted(state, version.id)
        if may_be_purged and not state.store.scan(previous_id - 1, through=previous_id):
            raise self.compacted_error(state)
        return state.cache.get(previous_id)

    def expects_same_response(self, other: WatchPoll) -> bool:
        """Return whether the next response of another poll is also valid for this one."""
        has_same_start = self._reported_cursor == other._reported_cursor
        return has_same_start and _query(self.op) == _query(other.op)

    def mark_reported(self, other: WatchPoll) -> None:
        """Record that the client gets the response that another poll has just packed."""
        self.position = other.position
        self._reported_cursor = other._reported_cursor

    def spend_credit(self, events: list[Raw]) -> bool:
        """Charge a push of these events to the credit, and return whether it was sufficient."""
        self._credit -= _PUSH_OVERHEAD_BYTES + sum(map(len, events))
        return self._credit >= 0

    def pack_response(self, state: State, events: list[Raw], has_more: bool = False) -> bytes:
        """Serialize the next response, with a cursor at `position`. `has_more` marks a push."""
        cursor = self._cursor(state)
        result = WatchResult(
            events=events,
            cursor=cursor.pack(),
            complete_revision=cursor.complete_revision,
            is_at_revision_end=cursor.is_at_revision_end,
            access_version=state.access.version if self.op.access else 0,
            start_cursor=self._reported_cursor,
            more=has_more,
            lock_holder=_find_lock_holder(state, self.op.lock),
        )
        self._reported_cursor = result.cursor
        return pack_response(state.revision, [result])


def _check_not_rolled_back(state: State, cursor: Cursor) -> None:
    """Raise `InvalidRequestError` unless the state includes the entry that a cursor names."""
    if cursor.log_index > state.applied_index:
        # This node may merely lag. The gateway finds out, and clients never see this code.
        raise InvalidRequestError(Code.FUTURE_REVISION, "this node has not reached the cursor")
    term_id = state.recent_terms.id_at(cursor.log_index)
    if term_id and term_id != cursor.term_id:
        raise InvalidRequestError(Code.COMPACTED, ROLLED_BACK_MESSAGE)


def _find_lock_holder(state: State, name: bytes) -> LockHolder:
    lease = state.lock_queue(name, 0).first if name else 0
    if not lease:
        return NO_LOCK_HOLDER
    version = state.version(latest_id(state.key_index[b"%b/%x" % (name, lease)]))
    age_ms = state.cluster_time_ms - version.cluster_time_ms
    return LockHolder(lease, version.id // MAX_SUB_REVISIONS, age_ms)


def _query(op: ops.Watch) -> ops.Watch:
    """Return what a poll asks for, without its starting point and its delivery options."""
    return replace(op, revision=0, cursor=b"", wait_ms=0, lazy=False, credit=0)


def _encode_event(version: Version, previous: Version | None) -> Raw:
    revision, sub_revision = divmod(version.id, MAX_SUB_REVISIONS)
    event = WatchEvent(
        version.key,
        version.value,
        revision,
        version.create_revision,
        version.version,
        version.author,
        version.timestamp_ms,
        version.lease,
        sub_revision,
        previous.to_item() if previous else None,
    )
    return Raw(encode(event))


def watch_from_now(state: State, op: ops.Watch) -> bytes:
    """Respond to a poll that has no revision or cursor with a cursor at the current revision."""
    return WatchPoll(state, op).pack_response(state, [])
