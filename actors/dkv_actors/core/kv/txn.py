"""Evaluates a transaction into a write set, without modifying the state.

Every compare and operation sees the state from before the transaction. `Applier` then writes the
changes, which cannot fail, so no rollback is ever needed. The outcome equals sequential execution,
because a transaction is rejected if one of its operations depends on another's write.

Reads are not executed here. A read's result is a placeholder: the number of changes that precede
the read. The node that responds to the client fills in the real results (`reads/txn.py`). The
exception is `lock_queue`, whose index has no history. Like a compare, it is evaluated here, and
does not see the transaction's own writes.

Two parts do look at the transaction's earlier writes: `take`, and the compare target `present`.

A plain put does not come through here, so that the most common write avoids this overhead.
"""

import re
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Collection
from itertools import islice
from typing import Any

from msgspec import Struct

from dkv._errors import Code
from dkv._limits import (
    INT_MAX,
    MAX_IMPLICIT_KEY_BYTES,
    MAX_IMPLICIT_KEYS,
    MAX_SUB_REVISIONS,
    MAX_TXN_KEYS,
    MIN_LEASE_TTL_MS,
)
from dkv._protocol import ops
from dkv._protocol.ranges import end_of_prefix, sequential_key
from dkv._protocol.results import BranchResult, LockQueueResult
from dkv._protocol.txn import RELATIONS, TxnBody, TxnCompare
from dkv_actors.core.kv.entry_budget import ImplicitWrites
from dkv_actors.core.kv.key_index import is_live, latest_id, mod_revision, unpack_latest
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import OPERATION_US
from dkv_actors.core.kv.take import KeyChooser, TakePlaceholder
from dkv_actors.core.limits import MAX_TXN_READ_BYTES
from dkv_actors.core.messages.payloads import Caller

_INTEGER_PATTERN = re.compile(rb"-?[0-9]{1,19}")
# Used to estimate the CPU time of a `lease_revoke` operation.
_REVOKED_KEYS_PER_US = 10


class KeyWrite(Struct, frozen=True, gc=False):
    """A pending put or delete.

    Attributes:
        value: The new value, or None to delete the key.
        lease: The key's new lease, or the lease whose removal deletes the key. 0 means none.
    """

    value: bytes | None
    lease: int = 0


DELETION = KeyWrite(value=None)

# The pending writes by key. The insertion order determines their sub-revisions.
WriteSet = dict[bytes, KeyWrite]


def end_of_lease(state: State, lease: int) -> KeyWrite:
    """Return what the end of a lease does to each of its keys."""
    return KeyWrite(b"") if state.keeps_keys(lease) else KeyWrite(None, lease)


class TxnEvaluator:
    """Computes the effects of one transaction.

    Args:
        state: The state before the transaction.
        caller: The sender, who is already authorized for the keys that the transaction names.
        timestamp_ms: The leader's clock, which only `take` needs.

    Attributes:
        changes: The keys to put or delete.
        implicit_writes: The size of the changes whose key or value is not in the request.
        granted_leases: The TTL in milliseconds of each lease to create, by lease id.
        leases_of_takes: The ids of those among them that keep their keys.
        revoked_leases: The ids of the leases to remove.
        keys_of_revoked_leases: The keys that their end deletes or detaches.
    """

    def __init__(self, state: State, caller: Caller, timestamp_ms: int = 0) -> None:
        self._state = state
        self._caller = caller
        self._timestamp_ms = timestamp_ms
        self.changes: WriteSet = {}
        self.implicit_writes = ImplicitWrites()
        self.granted_leases: dict[int, int] = {}
        self.leases_of_takes: set[int] = set()
        self.revoked_leases: set[int] = set()
        self.keys_of_revoked_leases: list[bytes] = []
        self._chooser: KeyChooser | None = None
        # The keys that the first `_indexed_count` changes put, in order.
        self._put_keys: list[bytes] = []
        self._indexed_count = 0
        # The key ranges that are deleted or copied. A put into such a range is a conflict.
        self._reserved_ranges: list[tuple[bytes, bytes]] = []
        self._attaches_leases = False
        self._scanned_key_count = 0
        self._read_bytes = 0

    def evaluate(self, txn: TxnBody) -> BranchResult:
        """Evaluate the transaction, collect its effects in the attributes, and return its result.

        Raises:
            OperationRejectedError: An operation fails or conflicts, or a limit is exceeded.
        """
        result = self._evaluate_branch(txn)
        if self._reserved_ranges:
            self._check_range_conflicts()
        if self._attaches_leases:
            self._check_leases()
        return result

    def _evaluate_branch(self, txn: TxnBody) -> BranchResult:
        succeeded = all(map(self._compare_holds, txn.compares))
        results: list[object] = []
        try:
            for op in txn.then if succeeded else txn.otherwise:
                handler = _HANDLERS[type(op)]
                results.append(handler(self, op))
        except OperationRejectedError as error:
            error.txn_index = len(results)
            raise
        return BranchResult(succeeded, results)

    # -- compares --------------------------------------------------------------------------------
    def _compare_holds(self, compare: TxnCompare) -> bool:
        target = compare.target
        operand = compare.operand
        holds: Callable[[Any, Any], bool] = RELATIONS[compare.relation].operator
        if target == "present":
            end = compare.key + b"\0" if compare.end is None else compare.end
            return holds(int(self._is_present(compare.key, end)), operand)
        if compare.end is not None:
            keys = self._scan_keys(compare.key, compare.end)
        else:
            keys = (compare.key,) if self._exists(compare.key) else ()
        if target == "count":
            return holds(len(keys), operand)
        read = _TARGET_READERS[target]
        if not keys:
            # The numbers of a missing key are 0, and it has no bytes to compare.
            return type(operand) is int and holds(0, operand)
        return all(holds(read(self, key), operand) for key in keys)

    def _is_present(self, start: bytes, end: bytes) -> bool:
        """Return whether a range has a key, after the changes so far."""
        for key in islice(reversed(self.changes), len(self.changes) - self._indexed_count):
            if self.changes[key].value is not None:
                insort(self._put_keys, key)
        self._indexed_count = len(self.changes)
        if _has_key_in(self._put_keys, start, end):
            return True
        self._state.budget.charge(OPERATION_US)
        # Only the keys that the transaction has deleted count toward MAX_TXN_KEYS.
        for key in self._state.keys.between(start, end, INT_MAX):
            if key not in self.changes:
                return True
            self._state.budget.charge(1)
            self._scanned_key_count += 1
            if self._scanned_key_count > MAX_TXN_KEYS:
                raise OperationRejectedError(Code.TXN_TOO_LARGE)
        return False

    def _version(self, key: bytes) -> int:
        _version_id, _create_revision, version = unpack_latest(self._state.key_index[key])
        return version

    def _create_revision(self, key: bytes) -> int:
        _version_id, create_revision, _version = unpack_latest(self._state.key_index[key])
        return create_revision

    def _mod_revision(self, key: bytes) -> int:
        return mod_revision(self._state.key_index[key])

    # -- operations: each returns its result -----------------------------------------------------
    def _put(self, op: ops.Put) -> int:
        key = op.key
        lease = op.lease
        if (op.ignore_lease and lease) or (op.ignore_value and op.value):
            raise OperationRejectedError(Code.INVALID)
        if op.sequential:
            key = self._sequential_key(op)
        elif op.suffix:
            raise OperationRejectedError(Code.INVALID)
        if op.expected is not None:
            self._state.check_revision(key, op.expected)
        if (op.ignore_lease or op.ignore_value) and not self._exists(key):
            raise OperationRejectedError(Code.CONDITION_FAILED)
        if lease and lease not in self._state.leases.by_id and lease not in self.granted_leases:
            raise OperationRejectedError(Code.LEASE_NOT_FOUND)
        value = op.value
        if op.ignore_value:
            value = self._read_value(key)
            self._count_implicit((key,), len(value))
        self._stage_put(key, value, self._current_lease(key) if op.ignore_lease else lease)
        return 1

    def _sequential_key(self, op: ops.Put) -> bytes:
        """Return a new key with an increasing number, like a sequential node in ZooKeeper."""
        key = sequential_key(op.key, self._state.revision + 1, len(self.changes), op.suffix)
        # A key that was imported from another cluster may have the same number.
        self._state.check_revision(key, expected=0)
        return key

    def _add(self, op: ops.Add) -> int:
        """Increment the decimal integer in a key's value, and return the new number."""
        key = op.key
        text = self._read_value(key) if self._exists(key) else b"0"
        total = int(text) + op.by if _INTEGER_PATTERN.fullmatch(text) else None
        if total is None or not -INT_MAX - 1 <= total <= INT_MAX:
            raise OperationRejectedError(
                Code.CONDITION_FAILED, mod_revision(self._state.key_index[key])
            )
        self._stage_put(key, b"%d" % total, self._current_lease(key))
        return total

    def _delete(self, op: ops.Delete) -> int:
        self._reserved_ranges.append((op.key, op.key + b"\0"))
        return self._stage_delete(op.key) if self._state.check_revision(op.key, op.expected) else 0

    def _delete_range(self, op: ops.DeleteRange) -> int:
        keys = self._reserve_range(op.start, op.end)
        self._count_implicit(keys)
        return sum(map(self._stage_delete, keys))

    def _copy(self, op: ops.Copy) -> int:
        prefix = op.prefix
        target_prefix = op.to
        if prefix.startswith(target_prefix) or target_prefix.startswith(prefix):
            raise OperationRejectedError(Code.INVALID)
        keys = self._reserve_range(prefix, end_of_prefix(prefix))
        for key in keys:
            target = target_prefix + key[len(prefix) :]
            lease = self._current_lease(key) if op.move else 0
            # A moved key keeps its lease. The request does not name that lease, so it has not been
            # authorized yet.
            if lease and self._state.check_access(self._caller, ops.Put(target, b"", lease=lease)):
                raise OperationRejectedError(Code.DENIED)
            value = self._read_value(key)
            self._count_implicit((target, key) if op.move else (target,), len(value))
            self._stage_put(target, value, lease)
            if op.move:
                self._stage_delete(key)
        return len(keys)

    def _take(self, op: ops.Take) -> TakePlaceholder:
        self._chooser = self._chooser or KeyChooser(self._state, self.changes)
        names, next_name = self._chooser.choose(op, self._timestamp_ms >= op.not_before_ms)
        lease = op.lease
        ttl_ms = 0
        if names and op.ttl_ms and lease not in self.leases_of_takes:
            ttl_ms = self._grant(ops.LeaseGrant(lease, op.ttl_ms))
            self.leases_of_takes.add(lease)
        if names and lease not in self._state.leases.by_id and lease not in self.granted_leases:
            raise OperationRejectedError(Code.LEASE_NOT_FOUND)
        first_change = len(self.changes)
        markers = [op.markers + name for name in names]
        self._count_implicit(markers, len(markers) * len(op.value))
        for marker in markers:
            self._stage_put(marker, op.value, lease)
        return TakePlaceholder(first_change, len(names), next_name, ttl_ms, self._timestamp_ms)

    def _grant(self, op: ops.LeaseGrant) -> int:
        lease = op.lease
        leases = self._state.leases
        # A new lease must not adopt the keys that an earlier one with its id has left behind.
        has_orphans = lease in self._state.leased_keys.orphaned
        if lease in leases.by_id or lease in self.granted_leases or has_orphans:
            raise OperationRejectedError(Code.LEASE_EXISTS)
        pending_ttls_ms = self.granted_leases.values()
        if not leases.has_room(self._state.limits, self._caller, op.ttl_ms, pending_ttls_ms):
            raise OperationRejectedError(Code.LEASE_LIMIT_EXCEEDED)
        self.granted_leases[lease] = max(op.ttl_ms, MIN_LEASE_TTL_MS)
        return self.granted_leases[lease]

    def _revoke(self, op: ops.LeaseRevoke) -> int:
        lease = op.lease
        exists = lease in self._state.leases.by_id or lease in self.granted_leases
        if not exists or lease in self.revoked_leases:
            raise OperationRejectedError(Code.LEASE_NOT_FOUND)
        self.revoked_leases.add(lease)
        return self._stage_lease_deletes(lease)

    def _lock_queue(self, op: ops.LockQueue) -> LockQueueResult:
        return self._state.lock_queue(op.name, op.before)

    def _defer_read(self, op: ops.Get | ops.List) -> int:
        """Validate a read's revision, and return the placeholder for its result."""
        revision = op.revision
        if revision > self._state.revision:
            raise OperationRejectedError(Code.FUTURE_REVISION)
        if 0 < revision < self._state.compacted_revision:
            raise OperationRejectedError(Code.COMPACTED)
        if self._state.incarnation.gaps.is_lost(revision):
            raise OperationRejectedError(Code.COMPACTED)
        return len(self.changes)

    # -- the state before the transaction --------------------------------------------------------
    def _exists(self, key: bytes) -> bool:
        return is_live(self._state.key_index.get(key))

    def _current_lease(self, key: bytes) -> int:
        return self._state.leased_keys.lease_by_key.get(key, 0)

    def _read_value(self, key: bytes) -> bytes:
        """Return an existing key's value, which counts toward the read limit."""
        value = self._state.version(latest_id(self._state.key_index[key])).value or b""
        self._count_read_bytes(len(value))
        return value

    def _count_read_bytes(self, length: int) -> None:
        if self._read_bytes and self._read_bytes + length > MAX_TXN_READ_BYTES:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        self._read_bytes += length

    def _scan_keys(self, start: bytes, end: bytes) -> tuple[bytes, ...]:
        """Return the live keys in a range.

        Tombstones must not count toward MAX_TXN_KEYS. Replicas purge them at different times, so
        one replica could otherwise reject a transaction that another accepts.
        """
        keys, has_more = self._state.existing_keys(
            start, end, MAX_TXN_KEYS - self._scanned_key_count
        )
        if has_more:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        self._scanned_key_count += len(keys)
        return keys

    # -- changes ---------------------------------------------------------------------------------
    def _reserve_range(self, start: bytes, end: bytes) -> list[bytes]:
        """Forbid puts into a range, and return its keys that the transaction has not changed."""
        self._reserved_ranges.append((start, end))
        return [key for key in self._scan_keys(start, end) if key not in self.changes]

    def _count_implicit(self, keys: Collection[bytes], value_bytes: int = 0) -> None:
        self.implicit_writes.add(keys, value_bytes)
        if not self.implicit_writes.fits_one_entry:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)

    def _stage_put(self, key: bytes, value: bytes, lease: int) -> None:
        limits = self._state.limits.requests
        if len(key) > limits.key_bytes_max or len(value) > limits.value_bytes_max:
            raise OperationRejectedError(Code.TOO_LARGE)
        self._attaches_leases |= lease != 0
        self._stage(key, KeyWrite(value, lease))

    def _stage_delete(self, key: bytes) -> int:
        """Delete an existing key. Return 1, or 0 if an earlier operation has already deleted it."""
        if key in self.changes and self.changes[key].value is None:
            return 0
        self._stage(key, DELETION)
        return 1

    def _stage_lease_deletes(self, lease: int) -> int:
        """Delete a lease's keys, with the same count or error as `_stage_delete` on each in order.

        If the lease keeps its keys, they are detached instead.

        This uses bulk dict operations for speed. A transaction that fails leaves the lease in
        place, so one request can try to revoke the same large lease a thousand times.
        """
        if self._state.leased_keys.count(lease) > MAX_SUB_REVISIONS:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        changes = self.changes
        keys = self._state.leased_keys.keys(lease)
        deletions = dict.fromkeys(keys, end_of_lease(self._state, lease))
        self._state.budget.charge(len(keys) // _REVOKED_KEYS_PER_US)
        overlap = changes.keys() & deletions.keys()
        conflicts = [key for key in overlap if changes[key].value is not None]
        for key in overlap:
            del deletions[key]
        # Deleting one key at a time would stop at the first conflict.
        count = bisect_left(list(deletions), min(conflicts)) if conflicts else len(deletions)
        if len(changes) + count > MAX_SUB_REVISIONS:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        if conflicts:
            raise OperationRejectedError(Code.INVALID)
        self._count_implicit(deletions)
        changes.update(deletions)
        self.keys_of_revoked_leases += deletions
        return count

    def _stage(self, key: bytes, write: KeyWrite) -> None:
        if key in self.changes:
            raise OperationRejectedError(Code.INVALID)
        if len(self.changes) == MAX_SUB_REVISIONS:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        self.changes[key] = write

    def _check_range_conflicts(self) -> None:
        put_keys = sorted(key for key, write in self.changes.items() if write.value is not None)
        if any(_has_key_in(put_keys, start, end) for start, end in self._reserved_ranges):
            raise OperationRejectedError(Code.INVALID)

    def _check_leases(self) -> None:
        leased_keys = self._state.leased_keys
        attached = defaultdict(list)
        detached = defaultdict(list)
        for key, write in self.changes.items():
            detached[self._current_lease(key)].append(key)
            if write.lease and write.value is not None:
                attached[write.lease].append(key)
        # A key attached to a lease that the same transaction revokes would never be deleted.
        if not self.revoked_leases.isdisjoint(attached):
            raise OperationRejectedError(Code.INVALID)
        for lease, keys in attached.items():
            # A restored lease may exceed the limits. It cannot grow, but its keys can be updated.
            free_count = max(MAX_IMPLICIT_KEYS - leased_keys.count(lease), 0)
            free_bytes = max(MAX_IMPLICIT_KEY_BYTES - leased_keys.key_bytes(lease), 0)
            added_count = len(keys) - len(detached[lease])
            added_bytes = sum(map(len, keys)) - sum(map(len, detached[lease]))
            if added_count > free_count or added_bytes > free_bytes:
                raise OperationRejectedError(Code.LEASE_LIMIT_EXCEEDED)


def _has_key_in(sorted_keys: list[bytes], start: bytes, end: bytes) -> bool:
    index = bisect_left(sorted_keys, start)
    return index < len(sorted_keys) and (not end or sorted_keys[index] < end)


# For each of `TARGETS` that is a property of one key, the method that reads it.
_TARGET_READERS: dict[str, Callable[[TxnEvaluator, bytes], bytes | int]] = {
    "value": TxnEvaluator._read_value,
    "version": TxnEvaluator._version,
    "create_revision": TxnEvaluator._create_revision,
    "mod_revision": TxnEvaluator._mod_revision,
    "lease": TxnEvaluator._current_lease,
}
# For each operation that has a `txn_level`, the method that evaluates it.
_HANDLERS: dict[type, Callable[[TxnEvaluator, Any], Any]] = {
    ops.Put: TxnEvaluator._put,
    ops.Add: TxnEvaluator._add,
    ops.Delete: TxnEvaluator._delete,
    ops.DeleteRange: TxnEvaluator._delete_range,
    ops.Copy: TxnEvaluator._copy,
    ops.Take: TxnEvaluator._take,
    ops.LeaseGrant: TxnEvaluator._grant,
    ops.LeaseRevoke: TxnEvaluator._revoke,
    ops.LockQueue: TxnEvaluator._lock_queue,
    ops.Get: TxnEvaluator._defer_read,
    ops.List: TxnEvaluator._defer_read,
    TxnBody: TxnEvaluator._evaluate_branch,
}
