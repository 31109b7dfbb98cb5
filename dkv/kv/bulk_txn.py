"""Evaluates, in steps, a transaction whose ranges or leases have too many keys for one turn.

`TxnEvaluator` tries every transaction first, and gives up after a few thousand keys. From feature
level 4, `BulkTxnEvaluator` then starts over. Ordinary transactions thus do not pay for the ability
to pause.

Nothing else uses the state while a log entry is applied. A read-only transaction, however, lets
entries be applied between its steps. Compares therefore read the revision at which they started.
"""

import math
from collections.abc import Callable, Iterator
from itertools import islice

from dkv.errors import Code
from dkv.kv.key_index import unpack_latest
from dkv.kv.response import OperationRejectedError
from dkv.kv.results import BranchResult
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, STEP_US, Steps
from dkv.kv.txn import DELETION, HANDLERS, RELATIONS, KeyWrite, TxnEvaluator, WriteSet
from dkv.limits import MAX_SUB_REVISIONS, MAX_TXN_KEYS, MAX_TXN_PASSES
from dkv.messages.entries import Caller
from dkv.protocol import ops
from dkv.protocol.txn import Compare, TxnBody

_COMPARE_US = 2
# A compare reads a whole batch before it tests any key. The size thus affects whether a limit is
# exceeded, and must never change.
_BATCH_KEYS = 512


class BulkTxnEvaluator(TxnEvaluator):
    """A `TxnEvaluator` that compares and deletes any number of keys."""

    def __init__(
        self, state: State, read_prefix: Callable[[bytes, int], tuple[bytes, int]], caller: Caller
    ) -> None:
        super().__init__(state, read_prefix, caller)
        self._last_visible_id = state.last_id
        self._remaining_visits = 0
        self._remaining_scans = math.inf
        self._yield_at_us = state.budget.spent_us + STEP_US
        self._lock_queues: dict[ops.LockQueue, object] = {}
        # The changes other than range deletes and revocations. They must fit into one revision.
        self._single_changes: WriteSet = {}
        self._puts_since_read: list[bytes] = []
        self._has_stamp = False

    def evaluate_in_steps(
        self, txn: TxnBody, max_scanned_keys: float = math.inf
    ) -> Steps[BranchResult]:
        """Like `evaluate`, but yield after every `STEP_US` of work.

        `max_scanned_keys` limits the visits that do not delete a key. Unlike a deletion, such work
        can be repeated without first writing the keys again.
        """
        self._remaining_scans = max_scanned_keys
        state = self._state
        self._remaining_visits = MAX_TXN_PASSES * (_count_covered_keys(state, txn) + MAX_TXN_KEYS)
        # Lock queues have no history, so they are read before the first pause.
        self._lock_queues = {
            part: self._lock_queue(part) for part in txn.parts() if type(part) is ops.LockQueue
        }
        result = yield from self._branch_in_steps(txn)
        self._move_puts_last()
        # A stamp names the revision of its key, which was not known when the stamp was made.
        if self._has_stamp and len(self.changes) > MAX_SUB_REVISIONS:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        self._check_range_conflicts(self._single_changes)
        self._check_leases(self._single_changes)
        return result

    def _branch_in_steps(self, txn: TxnBody) -> Steps[BranchResult]:
        succeeded = True
        for compare in txn.compares:
            succeeded = succeeded and (yield from self._compare_in_steps(compare))
        results: list[object] = []
        try:
            for op in txn.then if succeeded else txn.otherwise:
                result = yield from self._operation_in_steps(op)
                results.append(result)
                yield from self._pause_if_due(OPERATION_US)
        except OperationRejectedError as error:
            error.txn_index = len(results)
            raise
        return BranchResult(succeeded, results)

    def _operation_in_steps(self, op: ops.Operation | TxnBody) -> Steps[object]:
        match op:
            case TxnBody():
                return (yield from self._branch_in_steps(op))
            case ops.DeleteRange():
                self._reserved_ranges.append((op.start, op.end))
                keys = self._state.keys.between(op.start, op.end, self._last_visible_id)
                return (yield from self._delete_in_steps(keys, DELETION))
            case ops.Revoke():
                self._mark_revoked(op.lease)
                keys = self._state.leased_keys.iter_from(op.lease)
                return (yield from self._delete_in_steps(keys, KeyWrite(None, op.lease)))
            case ops.LockQueue():
                return self._lock_queues[op]
            case ops.Get() | ops.List():
                self._move_puts_last()
            case ops.Put(stamp=True):
                self._has_stamp = True
        return HANDLERS[type(op)](self, op)

    def _pause_if_due(self, cost_us: int) -> Steps[None]:
        state = self._state
        state.budget.charge(cost_us)
        if state.budget.spent_us >= self._yield_at_us:
            yield
            self._yield_at_us = state.budget.spent_us + STEP_US
            if state.compacted_id > self._last_visible_id:
                raise OperationRejectedError(Code.COMPACTED)

    def _count_visits(self, count: int, *, scanned: int) -> None:
        self._remaining_visits -= count
        self._remaining_scans -= scanned
        if self._remaining_visits < 0 or self._remaining_scans < 0:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)

    # -- compares --------------------------------------------------------------------------------
    def _compare_in_steps(self, compare: Compare) -> Steps[bool]:
        yield from self._pause_if_due(OPERATION_US)
        holds = RELATIONS[compare.relation]
        start = compare.key
        end = start + b"\0" if compare.end is None else compare.end
        if compare.target == "count" and self._state.last_id == self._last_visible_id:
            # Nothing has changed since the transaction began, so the index has the answer.
            count = self._state.keys.live.count(start, max(start, end) if end else None)
            self._count_visits(count, scanned=0)
            return holds(count, compare.operand)
        between = self._state.keys.between
        count = 0
        while keys := list(islice(between(start, end, self._last_visible_id), _BATCH_KEYS)):
            targets = [self._read_visible_target(compare.target, key) for key in keys]
            existing = [target for target in targets if target is not None]
            count += len(existing)
            self._count_visits(len(existing), scanned=len(existing))
            yield from self._pause_if_due(_COMPARE_US * len(keys))
            if compare.target != "count" and not all(
                holds(target, compare.operand) for target in existing
            ):
                return False
            start = keys[-1] + b"\0"
        if compare.target == "count":
            return holds(count, compare.operand)
        return count > 0 or (compare.target != "value" and holds(0, compare.operand))

    def _read_visible_target(self, target: str, key: bytes) -> bytes | int | None:
        """Return a property that a key had when the transaction began, or None if it was absent."""
        state = self._state
        version_id, created, put_count = unpack_latest(state.key_index.get(key))
        lease = self._current_lease(key)
        while version_id > self._last_visible_id:
            newer = state.version(version_id)
            version_id = newer.previous_id
            # A creation follows a tombstone or nothing, and that tombstone may have been purged.
            if newer.version == 1 and version_id <= self._last_visible_id:
                return None
            older = state.version(version_id)
            created = older.created
            put_count = older.version
            lease = older.lease
        if not put_count:
            return None
        match target:
            case "value":
                value = state.version(version_id).value or b""
                self._count_read_bytes(len(value))
                return value
            case "lease":
                return lease
            case "revision":
                return version_id // MAX_SUB_REVISIONS
        return created if target == "created" else put_count

    # -- changes ---------------------------------------------------------------------------------
    def _delete_in_steps(self, keys: Iterator[bytes], deletion: KeyWrite) -> Steps[int]:
        changes = self.changes
        count_before = len(changes)
        while batch := list(islice(keys, _BATCH_KEYS)):
            self._count_visits(len(batch), scanned=sum(map(changes.__contains__, batch)))
            for key in batch:
                if changes.setdefault(key, deletion).value is not None:
                    raise OperationRejectedError(Code.INVALID)
            yield from self._pause_if_due(len(batch))
        return len(changes) - count_before

    def _stage(self, key: bytes, write: KeyWrite) -> None:
        if key in self.changes:
            raise OperationRejectedError(Code.INVALID)
        if len(self._single_changes) == MAX_SUB_REVISIONS:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        self.changes[key] = write
        self._single_changes[key] = write
        if write.value is not None:
            self._puts_since_read.append(key)

    def _move_puts_last(self) -> None:
        """Order the puts after the deletions, if the changes need more than one revision.

        Clients expect a key that they put to have the transaction's revision, which is the last
        one. A put cannot move past a read, because a read sees the changes that precede it.
        """
        if len(self.changes) > MAX_SUB_REVISIONS:
            for key in self._puts_since_read:
                self.changes[key] = self.changes.pop(key)
        self._puts_since_read = []


def _count_covered_keys(state: State, txn: TxnBody) -> int:
    """Count the keys of a transaction's leases, plus the distinct keys in its ranges."""
    ranges = []
    leases = set()
    for part in txn.parts():
        if isinstance(part, Compare) and part.end is not None:
            ranges.append((part.key, part.end))
        elif isinstance(part, ops.DeleteRange):
            ranges.append((part.start, part.end))
        elif isinstance(part, ops.Revoke):
            leases.add(part.lease)
    count = sum(map(state.leased_keys.count, leases))
    counted_until = b""
    for start, end in sorted(ranges):
        if not end or end > counted_until:
            count += state.keys.live.count(max(start, counted_until), end or None)
            counted_until = end
        if not end:
            break
    return count
