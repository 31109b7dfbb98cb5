"""Applies committed log entries to a replica's state, and produces the responses to their requests.

All replicas must reach the same state, even if they run different releases. The effect of an
operation, including whether it is rejected, may therefore depend only on the log, the cluster-wide
limits and the feature level at that log position. Existing behavior must never change; new behavior
needs a higher level. The tests enforce this by replaying recorded logs. For the same reason, expiry
uses cluster time.

Every committed operation gets a result or an error, even if it is malformed.

A large entry must not block the node's event loop. Operations therefore charge their estimated CPU
time to `state.budget`, which determines when to pause.

If an operation does not fit into its entry's budget, it and the rest of its request are deferred.
The session caches the unfinished response, and a retry of the request continues from there. Each
operation thus still executes once, and in order.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, NoReturn, get_args

from msgspec import Struct
from msgspec.structs import replace

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import KIB, MAX_SUB_REVISIONS
from dkv._packing import pack
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.long_history import unpack_cuts
from dkv._protocol.results import CompactResult, DeleteRangeResult, OpenSessionResult, TxnResult
from dkv._protocol.schema import Operation, RawOp
from dkv._protocol.txn import TxnBody, decode_txn
from dkv_actors.core.kv.access import AccessChange, apply_change
from dkv_actors.core.kv.entry_budget import EntryBudget, EntryFullError, ImplicitWrites
from dkv_actors.core.kv.leases import lease_owner
from dkv_actors.core.kv.quota import admit_below_quota, enforce_quota
from dkv_actors.core.kv.response import (
    OperationFailure,
    OperationRejectedError,
    is_unfinished,
    pack_rejection,
    pack_response,
    unpack_response,
)
from dkv_actors.core.kv.revision_gaps import final_gaps
from dkv_actors.core.kv.sessions import CachedResponse
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import OPERATION_US, TURN_WORK_US, Steps, run_to_completion
from dkv_actors.core.kv.txn import DELETION, TxnEvaluator, WriteSet, end_of_lease
from dkv_actors.core.limits import INITIAL_REVISION, MAX_SESSION_CACHE_BYTES
from dkv_actors.core.messages.entries import Entry, EntryKind, read_level, read_nonce
from dkv_actors.core.messages.payloads import Caller, Request, read_batch, read_state_hash

# The approximate memory overhead of a version that is not yet written to disk.
_UNCOMMITTED_VERSION_BYTES = 512
# The size of the random number of session ids that each new term skips (see `_apply_internal`).
# With this size, the ids wrap around only after about a million terms.
_SESSION_SKIP_BYTES = 4
_TXN_BYTES_PARSED_PER_US = 10
_LEASE_EXPIRY_US = 2 * OPERATION_US  # The estimated time to end a lease, apart from its keys.


class LeaseDeletion(Struct, frozen=True, gc=False):
    """The keys that a lease's end has deleted or detached in one revision. Expiry has no author."""

    author: str
    revision: int
    keys: tuple[bytes, ...]
    is_detached: bool = False


class EntryResults(Struct, frozen=True, gc=False):
    """The outcome of applying one log entry.

    Attributes:
        node: The node that proposed the entry, or empty if the entry has no client requests.
        boot_id: That node's boot id.
        batch: That node's number for the proposal.
        responses: The serialized response to each request.
        operation_count: The number of operations in the requests, less those of other entries.
        partial: For a request that spans several entries, the indexes of the operations that this
            one executed. The key is the request's index.
        lease_deletions: The keys that were deleted with their lease, which the entry does not name.
    """

    node: str
    boot_id: int
    batch: int
    responses: tuple[bytes, ...]
    operation_count: int
    partial: dict[int, range]
    lease_deletions: tuple[LeaseDeletion, ...] = ()


NO_RESULTS = EntryResults(node="", boot_id=0, batch=0, responses=(), operation_count=0, partial={})


def _finished_part(unfinished: bytes) -> tuple[list[object], list[OperationFailure]]:
    """Return the results and errors of the operations that were not deferred."""
    response = unpack_response(unfinished)
    errors = [error for error in response.errors if error.code != Code.DEFERRED]
    deferred_count = len(response.errors) - len(errors)
    return list(response.results[:-deferred_count]), errors


def _reject_outside_txn(_op: Operation) -> NoReturn:
    """Reject an operation whose result is read afterwards, which only a transaction's can be."""
    raise OperationRejectedError(Code.INVALID)


class Applier:
    """Applies entries to a `State`. It holds no replicated state of its own."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._expanded_bytes = 0
        self._yield_at_us = 0
        # The context of the entry, request and operation that are being applied.
        self._timestamp_ms = 0
        self._quota = 0
        self._caller = Caller("")
        self._entry_budget = EntryBudget()
        self._executed_part: range | None = None  # None stands for the whole request.
        self._raw_op: RawOp = ()
        self._lease_deletions: list[LeaseDeletion] = []
        # A handler returns the operation's result, or raises `OperationRejectedError`.
        self._handlers: dict[type, Callable[[Any], object]] = {
            ops.Put: self._put,
            ops.Delete: self._delete,
            ops.DeleteRange: self._delete_range,
            ops.Compact: self._compact,
            ops.OpenSession: self._open_session,
            ops.KeepAlive: self._keep_alive,
            ops.CloseSession: self._close_session,
            ops.LeaseRenew: self._renew,
            ops.LeaseRevoke: self._revoke,
            TxnBody: self._transact,
            ops.Take: _reject_outside_txn,
            **dict.fromkeys((ops.Add, ops.Copy, ops.LeaseGrant), self._execute_as_txn),
            **dict.fromkeys(get_args(AccessChange), self._change_access),
            ops.AccessTokenKey: self._set_token_key,
        }

    def replace_state(self, state: State) -> None:
        """Switch to another state. A discarded applier would hold its state in a cycle."""
        self._state = state

    def take_expanded_bytes(self) -> int:
        """Return the memory used by writes other than a plain `put` since the previous call.

        For a plain `put`, the caller can estimate the memory from the size of the log entry. But
        transactions, deletions and lease expiry can write far more than their entry contains.
        """
        size = self._expanded_bytes
        self._expanded_bytes = 0
        return size

    # -- entries ---------------------------------------------------------------------------------
    def apply(self, entry: Entry) -> EntryResults:
        """Apply the next entry without pausing. See `apply_in_steps`."""
        return run_to_completion(self.apply_in_steps(entry))

    def apply_in_steps(self, entry: Entry) -> Steps[EntryResults]:
        """Apply the next entry, yielding after every `TURN_WORK_US` of work.

        Nothing else may use the state until the generator is exhausted.

        Args:
            entry: The committed entry that follows `State.applied_index`.

        Returns:
            The responses to the entry's requests, of which an internal entry has none.

        Raises:
            FatalError: This replica has diverged, or a newer release wrote the entry.
        """
        state = self._state
        state.begin_entry(entry)
        state.budget.charge(OPERATION_US + len(entry.payload) // KIB)
        self._timestamp_ms = entry.timestamp_ms
        self._entry_budget = EntryBudget()
        self._yield_at_us = state.budget.spent_us + TURN_WORK_US
        if entry.kind == EntryKind.COMMANDS:
            batch = read_batch(entry.payload)
            self._quota = batch.quota
            responses = []
            count = 0
            partial = {}
            for index, request in enumerate(batch.requests):
                responses.append((yield from self._apply_request(request)))
                if self._executed_part is not None:
                    partial[index] = self._executed_part
                count += len(partial.get(index, request.ops))
            results = EntryResults(
                batch.node, batch.boot_id, batch.number, tuple(responses), count, partial
            )
        else:
            yield from self._apply_internal(entry)
            results = NO_RESULTS
        if self._lease_deletions:
            results = replace(results, lease_deletions=tuple(self._lease_deletions))
            self._lease_deletions.clear()
        state.finish_entry(entry)
        return results

    def _apply_internal(self, entry: Entry) -> Steps[None]:
        state = self._state
        # Keys that the cluster deletes by itself have no author.
        self._caller = Caller("")
        if entry.kind == EntryKind.EXPIRE:
            yield from self._expire(entry.cluster_time_ms)
        elif entry.kind == EntryKind.NOOP and state.begins_term and state.is_bootstrapped:
            # If all data directories are rolled back, for example to VM snapshots, the cluster
            # forgets session ids that clients still use. It must not issue those ids again. So each
            # new term skips a random number of ids, which is taken from the entry's checksum.
            state.sessions.skip_ids(entry.checksum[:_SESSION_SKIP_BYTES])
        elif entry.kind == EntryKind.BOOTSTRAPPED:
            self._finalize_restore(entry)
            state.set_feature_level(read_level(entry.payload))
            if nonce := read_nonce(entry.payload):
                state.set_nonce(nonce)
            self._delete_orphaned_keys()
        elif entry.kind == EntryKind.CONFIG_CHANGE:
            state.set_feature_level(read_level(entry.payload))
        elif entry.kind == EntryKind.STATE_HASH:
            state.verify_hash(*read_state_hash(entry.payload))
        elif entry.kind > max(EntryKind):
            raise FatalError(
                ExitCode.UPGRADE_REQUIRED,
                f"log entry {entry.index} has unknown type {entry.kind}; upgrade this node to a "
                "newer version of dkv",
            )

    def _expire(self, cluster_time_ms: int) -> Steps[None]:
        """Remove expired sessions and leases. The next EXPIRE entry takes those that do not fit."""
        state = self._state
        state.sessions.expire(cluster_time_ms)
        with suppress(EntryFullError):
            for lease in list(state.leases.expired(cluster_time_ms)):
                if state.budget.spent_us >= self._yield_at_us:
                    yield
                    self._yield_at_us = state.budget.spent_us + TURN_WORK_US
                state.budget.charge(_LEASE_EXPIRY_US)
                self._end_lease(lease)
        self._delete_orphaned_keys()

    def _finalize_restore(self, entry: Entry) -> None:
        """Set the revision at which a restored cluster continues, from the entry's timestamp.

        The gap that `dkv restore` chose is provisional. A new cluster has no such gap, and neither
        has one that keeps its backup's revision.
        """
        state = self._state
        if state.incarnation.gaps.is_lost(state.revision):
            state.set_final_gaps(final_gaps(state.incarnation.gaps, entry.timestamp_ms))
        can_compact = INITIAL_REVISION < state.compacted_revision < state.revision
        if can_compact and not self._has_compacted_revision():
            # A watch may start at the compacted revision, but an etcd snapshot can lack that
            # revision's tombstones. After compacting one more, no watch misses a deletion.
            state.compact(state.compacted_revision + 1, () if state.long_history else None)

    def _has_compacted_revision(self) -> bool:
        """Return whether the restored history includes the changes of the compacted revision."""
        state = self._state
        # A revision that the restore skipped has no tombstones that could be missing.
        if state.incarnation.gaps.is_lost(state.compacted_revision):
            return True
        # Check that a version of that revision is stored. `compacted_id` is its highest id.
        return bool(state.store.scan(state.compacted_id - MAX_SUB_REVISIONS, 1, state.compacted_id))

    def _delete_orphaned_keys(self) -> None:
        """Spend the rest of the entry's budget on keys whose lease no longer exists."""
        leased_keys = self._state.leased_keys
        for lease in sorted(leased_keys.orphaned):
            keys = self._entry_budget.select(leased_keys.iter_from(lease))
            if not keys:
                break
            self._delete_keys(keys, lease)

    # -- requests --------------------------------------------------------------------------------
    def _apply_request(self, request: Request) -> Steps[bytes]:
        """Execute a request unless it is a retry, and return its serialized response."""
        state = self._state
        count = len(request.ops)
        self._caller = Caller(request.author, *request.caller)
        self._executed_part = None
        # Check this first, so that a revoked caller cannot even fetch a cached response.
        if state.access.is_revoked(self._caller):
            return pack_rejection(Code.DENIED, state.revision, count=count)
        if not request.session:
            return (yield from self._execute(request.ops))
        session = state.sessions.use(request.session, request.author, state.cluster_time_ms)
        if isinstance(session, Code):
            return pack_rejection(session, state.revision, count=count)
        response = session.deduplicate(
            request.first_sequence, count, request.lowest_sequence, request.digest
        )
        if isinstance(response, Code):
            return pack_rejection(response, state.revision, count=count)
        if response is None or is_unfinished(response):
            response = yield from self._execute(request.ops, session.size_bytes, response)
            cache_entry = CachedResponse(request.first_sequence, count, request.digest, response)
            state.sessions.record(request.session, session, cache_entry)
            state.sessions.limit_memory(request.author, request.session)
        return response

    def _execute(
        self, raw_ops: tuple[RawOp, ...], cached_bytes: int = 0, unfinished: bytes | None = None
    ) -> Steps[bytes]:
        """Execute operations in order, continuing after failures, and serialize the response."""
        state = self._state
        budget = state.budget
        results, errors = _finished_part(unfinished) if unfinished else ([], [])
        first = len(results)
        if first:
            self._executed_part = range(first, len(raw_ops))
        op: Operation | TxnBody
        for index, raw_op in enumerate(raw_ops[first:], first):
            if budget.spent_us >= self._yield_at_us:
                yield
                self._yield_at_us = budget.spent_us + TURN_WORK_US
            budget.charge(OPERATION_US)
            self._raw_op = raw_op
            try:
                op = state.validator.parse(raw_op)
                # A correct node proposes only writes, but a bad entry must not crash replicas.
                if op.kind.route != "write":
                    raise OperationRejectedError(Code.INVALID)
                if type(op) is ops.Txn:
                    op = self._parse_txn(op.body, cached_bytes)
                if state.check_access(self._caller, op):
                    raise OperationRejectedError(Code.DENIED)
                results.append(self._handlers[type(op)](op))
            except EntryFullError:
                self._executed_part = range(first, index)
                deferred = range(index, len(raw_ops))
                errors += [OperationFailure(op_index, Code.DEFERRED) for op_index in deferred]
                results += [None] * len(deferred)
                break
            except OperationRejectedError as error:
                errors.append(error.to_failure(index))
                results.append(None)
            except InvalidRequestError as error:
                errors.append(OperationFailure(index, error.code))
                results.append(None)
        return pack_response(state.revision, results, errors)

    # -- keys ------------------------------------------------------------------------------------
    def _put(self, op: ops.Put) -> int:
        state = self._state
        # Only the evaluator knows these options. A plain `put` bypasses it for speed.
        has_options = op.lease or op.ignore_lease or op.ignore_value or op.sequential or op.suffix
        if has_options or not admit_below_quota(state, self._quota):
            self._execute_as_txn(op)
            return state.revision
        if op.expected is not None:
            state.check_revision(op.key, op.expected)
        version_id = state.begin_revision()
        state.add_version(version_id, op.key, op.value, 0, self._caller.name, self._timestamp_ms)
        return state.revision

    def _delete(self, op: ops.Delete) -> int:
        if not self._state.check_revision(op.key, op.expected):
            return 0
        self._write({op.key: DELETION})
        return self._state.revision

    def _delete_range(self, op: ops.DeleteRange) -> DeleteRangeResult:
        if op.end and op.end <= op.start:
            raise OperationRejectedError(Code.INVALID)
        keys, has_more = self._state.existing_keys(op.start, op.end, op.limit)
        batch = EntryBudget().select(keys)
        self._delete_keys(batch)
        return DeleteRangeResult(len(batch), has_more or len(batch) < len(keys))

    def _delete_keys(self, keys: Collection[bytes], lease: int = 0) -> None:
        """Delete keys that the entry does not name, or raise `EntryFullError`.

        The keys of a lease that keeps them are detached instead.
        """
        self._entry_budget.spend(ImplicitWrites(len(keys), sum(map(len, keys))))
        changes = dict.fromkeys(keys, end_of_lease(self._state, lease))
        self._write(changes)
        if lease:
            self._record_lease_deletion(keys, changes)

    def _record_lease_deletion(self, keys: Collection[bytes], changes: WriteSet) -> None:
        author = self._caller.name
        revision = self._state.revision
        if deleted := tuple(key for key in keys if changes[key].value is None):
            self._lease_deletions.append(LeaseDeletion(author, revision, deleted))
        if len(deleted) < len(keys):
            detached = tuple(key for key in keys if changes[key].value is not None)
            self._lease_deletions.append(LeaseDeletion(author, revision, detached, True))

    def _write(self, changes: WriteSet) -> None:
        """Write the changes, if there are any, as one new revision."""
        if not changes:
            return
        state = self._state
        first_id = state.begin_revision()
        author = self._caller.name
        state.budget.charge(OPERATION_US * len(changes))
        for version_id, (key, write) in enumerate(changes.items(), first_id):
            state.add_version(version_id, key, write.value, write.lease, author, self._timestamp_ms)
            self._expanded_bytes += _UNCOMMITTED_VERSION_BYTES + len(key) + len(write.value or b"")

    def _compact(self, op: ops.Compact) -> CompactResult:
        state = self._state
        if op.revision is not None and op.keep is not None:
            raise OperationRejectedError(Code.INVALID)
        revision = state.revision if op.revision is None else op.revision
        keep = op.keep or 0
        if revision > state.revision:
            raise OperationRejectedError(Code.FUTURE_REVISION)
        try:
            cuts = unpack_cuts(op.cuts) if op.cuts else None
        except InvalidRequestError:
            raise OperationRejectedError(Code.INVALID) from None
        # Kubernetes compacts to a revision that it observed minutes earlier. After a restore, that
        # revision may lie in a gap. Instead of rejecting it, `count_back` treats it as the last
        # revision before the gap.
        state.compact(state.incarnation.gaps.count_back(revision, keep), cuts)
        return CompactResult(state.compacted_revision)

    # -- sessions and leases ---------------------------------------------------------------------
    def _open_session(self, _op: ops.OpenSession) -> OpenSessionResult:
        state = self._state
        # Opening a session may scan all sessions for one to evict.
        state.budget.charge(len(state.sessions) // 4)
        has_priority = state.access.permissions_for(self._caller).is_admin
        session_id = state.sessions.open(self._caller.name, state.cluster_time_ms, has_priority)
        if session_id is None:
            raise OperationRejectedError(Code.TOO_MANY_SESSIONS)
        return OpenSessionResult(session_id, state.limits.session_ttl_ms)

    def _keep_alive(self, op: ops.KeepAlive | ops.CloseSession) -> None:
        state = self._state
        session = state.sessions.use(op.session, self._caller.name, state.cluster_time_ms)
        if isinstance(session, Code):
            raise OperationRejectedError(session)

    def _close_session(self, op: ops.CloseSession) -> None:
        # This verifies that the session exists and belongs to the caller.
        self._keep_alive(op)
        self._state.sessions.close(op.session)

    def _renew(self, op: ops.LeaseRenew) -> int:
        record = self._state.leases.by_id.get(op.lease)
        if record is None:
            return 0
        self._state.set_lease(
            op.lease, record.ttl_ms, record.owner, self._state.keeps_keys(op.lease)
        )
        return record.ttl_ms

    def _revoke(self, op: ops.LeaseRevoke) -> object:
        leased_keys = self._state.leased_keys
        size = ImplicitWrites(leased_keys.count(op.lease), leased_keys.key_bytes(op.lease))
        if size.fits_one_entry or op.lease not in self._state.leases.by_id:
            return self._execute_as_txn(op)
        self._end_lease(op.lease)
        return size.key_count

    def _end_lease(self, lease: int) -> None:
        """Remove a lease, and delete or detach its keys in one revision.

        Only a restored lease can have more keys than fit into an entry. The rest are orphaned.

        Raises:
            EntryFullError: The keys do not fit into the rest of this entry.
        """
        keys = EntryBudget().select(self._state.leased_keys.iter_from(lease))
        self._delete_keys(keys, lease)
        self._state.remove_lease(lease)

    # -- access control --------------------------------------------------------------------------
    def _change_access(self, op: AccessChange) -> bool:
        """Change the access rules, and return whether the operation had any effect."""
        state = self._state
        old = state.access
        state.budget.charge(old.count_rows() + len(old.revoked))
        new = apply_change(old, op, self._caller, self._timestamp_ms)
        if new is old:
            return False
        # The second argument goes into the hash with which replicas compare their states. It must
        # contain the operation exactly as it was sent. Encoding `op` again could give other bytes,
        # because parsing replaces omitted and nil arguments with their defaults.
        state.set_access(new, pack((self._raw_op, (self._caller.name, self._timestamp_ms))))
        return True

    def _set_token_key(self, op: ops.AccessTokenKey) -> None:
        # It has no result, because it is retried without a session.
        self._change_access(op)

    # -- transactions ----------------------------------------------------------------------------
    def _parse_txn(self, body: bytes, cached_bytes: int) -> TxnBody:
        # The check of the body would let a reader pass if the transaction only reads.
        if self._state.access.check_kind(self._caller, ops.Txn.kind):
            raise OperationRejectedError(Code.DENIED)
        # A session must fit into one message of a snapshot, along with the responses that it has
        # cached. Only the results of transactions are large enough to prevent that.
        if cached_bytes > MAX_SESSION_CACHE_BYTES:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        txn = decode_txn(body, self._state.validator)
        self._state.budget.charge(len(body) // _TXN_BYTES_PARSED_PER_US)
        return txn

    def _execute_as_txn(self, op: Operation) -> object:
        (result,) = self._transact(TxnBody(compares=(), then=(op,), otherwise=())).results
        return result

    def _transact(self, txn: TxnBody) -> TxnResult:
        state = self._state
        evaluator = TxnEvaluator(state, self._caller, self._timestamp_ms)
        branch = evaluator.evaluate(txn)
        enforce_quota(state, self._quota, txn, evaluator.changes)
        change_count = len(evaluator.changes)
        if evaluator.implicit_writes.key_count:
            self._entry_budget.spend(evaluator.implicit_writes)
        for lease, ttl_ms in evaluator.granted_leases.items():
            keeps_keys = lease in evaluator.leases_of_takes
            state.set_lease(lease, ttl_ms, lease_owner(self._caller), keeps_keys)
        self._write(evaluator.changes)
        if evaluator.keys_of_revoked_leases:
            self._record_lease_deletion(evaluator.keys_of_revoked_leases, evaluator.changes)
        for lease in evaluator.revoked_leases:
            state.remove_lease(lease)
        return TxnResult(branch.succeeded, branch.results, state.revision, change_count)
