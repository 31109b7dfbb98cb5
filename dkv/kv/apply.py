"""Apply log entries to a replica's state, and return the answers to the requests in them.

All replicas must come to the same state, whatever version of dkv they run. So what an operation
does, and what is refused, depends only on the log, the cluster's limits and the feature level at
that place in the log, and never changes: what shall be different gets a new operation or argument,
of a higher level. Golden logs in the tests show that each release still gives the same states.

Every committed operation gets an answer, an invalid one an error. Only an entry of an unknown kind
stops the node, because a newer version of dkv wrote it.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, get_args
from zlib import crc32

from dkv.errors import Code, ExitCode, FatalError
from dkv.kv.access import Access, Grant, Revocation
from dkv.kv.key_index import ABSENT, latest_id, pack_latest, unpack_latest
from dkv.kv.leases import LeaseRecord
from dkv.kv.records import GAPS_RECORD, NONCE_RECORD
from dkv.kv.response import OperationFailure, OperationRejectedError, pack_rejection, pack_response
from dkv.kv.revision_gaps import FIXED_JUMP, final_gaps
from dkv.kv.sessions import CachedResponse
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, TURN_WORK_US, Steps, run_to_completion
from dkv.kv.store import SUM_MASK
from dkv.kv.txn import KeyChanges, TxnEvaluator
from dkv.kv.version import Version, last_compacted_id, version_hash
from dkv.kv.version_cache import VersionCache
from dkv.limits import KIB, MAX_KEYS_PER_REQUEST, MAX_SUB_REVISIONS, MAX_THROTTLED_DELETE_KEYS
from dkv.messages.entries import (
    NO_CERTIFICATE,
    Caller,
    Entry,
    EntryKind,
    read_level,
    read_nonce,
    read_state_hash,
)
from dkv.packing import new, new_packer, pack, unpack_fast
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.schema import Operation, RawOp
from dkv.protocol.txn import Txn, read_txn
from dkv.protocol.validation import Validator
from dkv.release import FEATURE_LEVEL_4, TXN_LEVEL

_VERSION_BYTES = 512  # about the memory that a version takes until it is committed
_COMMANDS = int(EntryKind.COMMANDS)
_LENGTH_BYTES = 4
_SKIP_BYTES = 4  # session ids come round after a million leaders


_SIMPLE_PUT_LENGTH = 4  # ["put", key, value, expected]
_AccessChange = (
    ops.AccessGrant
    | ops.AccessRemove
    | ops.AccessForget
    | ops.AccessRequire
    | ops.AccessUser
    | ops.AccessRevoke
    | ops.AccessUnrevoke
)


class EntryResults(NamedTuple):
    """The packed answers to the requests of one entry, and the batch that it was made of. `node` is
    "" if the entry has no requests. `commands` is the number of their operations."""

    node: str
    boot_id: int
    batch: int
    responses: tuple[bytes, ...]
    commands: int


NO_RESULTS = EntryResults("", 0, 0, (), 0)


class Applier:
    """Applies entries to a state. No result depends on what it remembers of earlier entries."""

    def __init__(self, state: State) -> None:
        self._state = state
        # About what transactions and expiry have written, which the size of their entry does not
        # show. The reader of this number sets it to 0.
        self.expanded_bytes = 0
        self._beginnings = VersionCache()
        # of the versions that are being written
        self._author = ""
        self._wall = 0
        self._caller = Caller("")  # of the request that is being applied
        self._changed_keys = 0  # by the deletes and transactions of that request
        self._pause_us = 0  # at this `work_us` a long entry yields
        self._pack = new_packer()  # reused: a new packer per call takes twice the time
        self._raw_op: RawOp = ()  # The current operation, exactly as the client sent it.
        self._handlers: dict[type, Callable[[Any], Any]] = {
            ops.Put: self._put,
            ops.Delete: self._delete,
            ops.DeleteRange: self._delete_range,
            ops.Compact: self._compact,
            ops.Begin: self._begin,
            ops.OpenSession: self._open_session,
            ops.KeepAlive: self._keep_alive,
            ops.CloseSession: self._close_session,
            Txn: self._transact,
            ops.Renew: self._renew,
            **dict.fromkeys((ops.Add, ops.Copy, ops.Grant, ops.Revoke), self._alone),
            **dict.fromkeys(get_args(_AccessChange), self._change_access),
            ops.AccessTokenKey: self._set_token_key,
        }

    # -- entries ---------------------------------------------------------------------------------
    def apply(self, entry: Entry) -> EntryResults:
        """Apply the next entry at once."""
        return run_to_completion(self.apply_in_steps(entry))

    def apply_in_steps(self, entry: Entry) -> Steps[EntryResults]:
        """Apply the next entry and return its results. It yields only after a whole turn's work,
        between two operations; the state must not be used before the last step.

        Raises `Fault` if this replica must stop: its state differs from the majority's, or the
        entry is of a newer version."""
        state = self._state
        assert entry.index == state.applied_index + 1, (entry.index, state.applied_index)
        state.cluster_time_ms = entry.cluster_time_ms
        self._wall = entry.wall_ms
        state.begins_term = entry.term != state.term
        outcome = NO_RESULTS
        state.budget.charge(OPERATION_US + len(entry.payload) // KIB)
        if entry.kind == _COMMANDS:
            node, boot, batch, requests = unpack_fast(entry.payload, use_list=False)  # a `Batch`
            self._pause_us = state.budget.spent_us + TURN_WORK_US
            answers = []
            commands = 0
            for request in requests:
                answers.append((yield from self._apply_request(request)))
                commands += len(request[5])
            outcome = new(EntryResults, (node, boot, batch, tuple(answers), commands))
        elif entry.kind == EntryKind.EXPIRE:
            self._expire(entry.cluster_time_ms)
        elif entry.kind == EntryKind.NOOP and state.begins_term and state.is_bootstrapped:
            # Copies of all directories that are put back have the same nonce, but elect a leader.
            state.sessions.skip_ids(entry.checksum[:_SKIP_BYTES])
        elif entry.kind == EntryKind.BOOTSTRAPPED:
            self._finalize_restore(entry)
            self._set_level(read_level(entry.payload))
            self._delete_orphaned_keys()
            self._set_nonce(read_nonce(entry.payload))
        elif entry.kind == EntryKind.CONFIG_CHANGE:
            self._set_level(read_level(entry.payload))
        elif entry.kind == EntryKind.STATE_HASH:
            state.verify_hash(*read_state_hash(entry.payload))
        elif entry.kind > EntryKind.CONFIG_CHANGE:
            raise FatalError(
                ExitCode.NEWER_NEEDED,
                f"entry {entry.index} is of kind {entry.kind}, which this version does not know: "
                "a newer version of dkv is needed here",
            )
        state.id_sum &= SUM_MASK
        state.state_hash = (state.state_hash + state.sessions.take_response_hash()) & SUM_MASK

        state.applied_index = entry.index
        state.term = entry.term
        state.checksum = entry.checksum
        state.recent_hashes.append(state.state_hash)
        return outcome

    def _finalize_restore(self, opened: Entry) -> None:
        """Replace the provisional revision of a restored cluster (see `revision_gaps`)."""
        state = self._state
        is_restored = state.revision >= FIXED_JUMP  # nothing is written before OPENED
        if is_restored and read_level(opened.payload) >= FEATURE_LEVEL_4:
            gaps = final_gaps(state.incarnation.gaps, state.revision, opened.wall_ms)
            state.revision = gaps.ranges[-1].last + 1
            state.incarnation = state.incarnation._replace(gaps=gaps)
            state.records.put(GAPS_RECORD, gaps)
            state.state_hash += crc32(gaps.pack())

    def _keeps_compacted_revision(self, level: int) -> bool:
        """Whether a restored cluster's history still begins at the backup's compacted revision.

        Operators often compact just before they save. A watch must be able to resume from there.
        """
        state = self._state
        if level < FEATURE_LEVEL_4 or not state.incarnation.gaps.is_lost(
            state.compacted_revision + 1
        ):
            return False
        return bool(state.store.scan(state.compacted_id - MAX_SUB_REVISIONS, 1, state.compacted_id))

    def _set_level(self, level: int) -> None:
        state = self._state
        gains_watches = state.checker.level < TXN_LEVEL <= level
        if gains_watches and state.compacted_revision and not self._keeps_compacted_revision(level):
            # A restored cluster comes here at OPENED. A watch may begin at the compacted revision,
            # whose tombstones an old backup lacks. So history now begins with the next one.
            state.revision = max(state.revision, state.compacted_revision + 1)
            self._compact(ops.Compact(revision=state.compacted_revision + 1))
        state.checker = Validator(state.limits, level)

    def _delete_orphaned_keys(self) -> None:
        """Delete restored keys whose lease is not in the backup, as if it had expired."""
        state = self._state
        self._author = ""
        for lease in sorted({*state.leased_keys.lease_by_key.values()} - state.leases.by_id.keys()):
            self._write(dict.fromkeys(state.leased_keys.keys(lease), (None, lease)))

    def _set_nonce(self, nonce: bytes) -> None:
        state = self._state
        if nonce:
            state.incarnation = state.incarnation._replace(nonce=nonce)
            state.records.put(NONCE_RECORD, state.incarnation)
            state.sessions.skip_ids(nonce)

    # -- requests --------------------------------------------------------------------------------
    def _apply_request(self, request: tuple[Any, ...]) -> Steps[bytes]:
        """Apply a request, whose fields are those of `entries.Request`, and return its answer.
        Every put runs this on every node, so it makes few calls and few temporary objects."""
        state = self._state
        author, session_id, first, lowest, digest, ops = request[:6]
        self._author = author
        caller = self._caller = Caller(author, *(request[6] if len(request) > 6 else ()))
        if caller.user_role and state.checker.level < FEATURE_LEVEL_4:
            # All members must decide alike. Those that run dkv 0.4 take the password id for a
            # certificate's key, and so ignore it unless that key is revoked.
            as_certificate = caller._replace(user_role="")
            if not state.access.is_revoked(as_certificate):
                caller = self._caller = caller._replace(key=b"")
        if state.access.is_revoked(caller):  # before it can use a session
            return pack_rejection(Code.DENIED, state.revision, count=len(ops))
        if not session_id:
            return (yield from self._execute(ops))
        session = state.sessions.use(session_id, author, state.cluster_time_ms)
        if isinstance(session, Code):
            return pack_rejection(session, state.revision, count=len(ops))
        answer = session.deduplicate(first, len(ops), lowest, digest)
        if answer is None:
            answer = yield from self._execute(ops)
            state.sessions.record(
                session_id, session, CachedResponse(first, len(ops), digest, answer)
            )
            if state.checker.level >= FEATURE_LEVEL_4:
                state.sessions.limit_memory(author, session_id)
        elif isinstance(answer, Code):
            return pack_rejection(answer, state.revision, count=len(ops))
        return answer

    def _execute(self, raw_ops: tuple[RawOp, ...]) -> Steps[bytes]:
        """Execute operations one after the other, and return their packed answer. A refused one
        does not stop the others.

        Sessions remember the answer, and the state hash covers it, so it has no sentences."""
        state = self._state
        self._changed_keys = 0
        results = []
        errors = []
        parse = state.checker.parse
        handlers = self._handlers
        caller = self._caller
        leases = state.leases.by_id
        op: Operation | Txn
        for place, raw_op in enumerate(raw_ops):
            if state.budget.spent_us >= self._pause_us:
                yield
                self._pause_us = state.budget.spent_us + TURN_WORK_US
            state.budget.charge(OPERATION_US)
            try:
                self._raw_op = raw_op
                op = parse(raw_op)
                if op.kind.route != "write":  # no gateway lets one into the log
                    raise OperationRejectedError(Code.INVALID)
                if type(op) is ops.Txn:
                    op = self._read_txn(op.body)
                if state.access.check(caller, op, leases):  # `State.check_access`
                    raise OperationRejectedError(Code.DENIED)
                results.append(handlers[type(op)](op))
            except OperationRejectedError as refused:
                errors.append(refused.to_failure(place))
                results.append(None)
            except InvalidRequestError as malformed:
                errors.append(OperationFailure(place, malformed.code))
                results.append(None)
        return pack_response(state.revision, results, errors)

    # -- operations: each returns its result, or raises OperationRejectedError --------------------------
    def _put(self, op: ops.Put) -> int:
        state = self._state
        # A put that was sent with more arguments runs as a transaction, even if they are all nil.
        # Replicas must agree on this, because it affects the error format and the key budget.
        if len(self._raw_op) > _SIMPLE_PUT_LENGTH:
            self._alone(op)
            return state.revision
        if op.expected is not None:
            state.check_revision(op.key, op.expected)
        revision = state.revision = state.revision + 1
        self._add(revision * MAX_SUB_REVISIONS, op.key, op.value, 0)
        return revision

    def _delete(self, op: ops.Delete) -> int:
        if not self._state.check_revision(op.key, op.expected):
            return 0
        self._write({op.key: (None, 0)})
        return self._state.revision

    def _delete_range(self, op: ops.DeleteRange) -> tuple[int, bool]:
        if op.end and op.end <= op.start:
            raise OperationRejectedError(Code.INVALID)
        limit = op.limit
        if self._is_over_budget():
            limit = min(limit, MAX_THROTTLED_DELETE_KEYS)
        keys, more = self._state.existing_keys(op.start, op.end, limit)
        self._write(dict.fromkeys(keys, (None, 0)))
        return len(keys), more

    def _is_over_budget(self) -> bool:
        """Whether the current request must do no more bulk deletes.

        A request is applied as a whole while all others wait. A thousand bulk deletes in it could
        take longer than the TTL of other users' leases.
        """
        return (
            self._changed_keys >= MAX_KEYS_PER_REQUEST
            and self._state.checker.level >= FEATURE_LEVEL_4
        )

    def _compact(self, op: ops.Compact) -> tuple[int]:
        """End history at a revision. All replicas refuse reads as of earlier revisions from this
        entry on; each deletes the old versions when it has time."""
        state = self._state
        revision = op.revision
        keep = op.keep
        if revision is not None and keep is not None:
            raise OperationRejectedError(Code.INVALID)
        end = max(state.revision - (keep or 0), 0) if revision is None else revision
        if end > state.revision:
            raise OperationRejectedError(Code.FUTURE_REVISION)
        if state.checker.level >= FEATURE_LEVEL_4:
            # A lost revision is no error: Kubernetes compacts to one that it noted minutes ago.
            start = state.revision if revision is None else revision
            end = state.incarnation.gaps.count_back(start, keep or 0)
        if end > state.compacted_revision:
            state.compacted_revision = end
            state.compacted_id = last_compacted_id(end)
            state.state_hash += crc32(b"compacted %d" % end)
        return (state.compacted_revision,)

    def _begin(self, _op: ops.Begin) -> None:
        """Let an empty store be at revision 1, as etcd's clients expect it."""
        self._state.revision = max(self._state.revision, 1)

    def _open_session(self, _op: ops.OpenSession) -> tuple[int, int]:
        state = self._state
        state.budget.charge(len(state.sessions) // 4)  # it may search them for an idle one
        has_priority = self._caller.is_admin and state.checker.level >= FEATURE_LEVEL_4
        session_id = state.sessions.open(self._author, state.cluster_time_ms, has_priority)
        if session_id is None:
            raise OperationRejectedError(Code.SESSIONS_FULL)
        return session_id, state.limits.session_ttl_ms

    def _keep_alive(self, op: ops.KeepAlive | ops.CloseSession) -> None:
        session = self._state.sessions.use(op.session, self._author, self._state.cluster_time_ms)
        if isinstance(session, Code):
            raise OperationRejectedError(session)

    def _close_session(self, op: ops.CloseSession) -> None:
        self._keep_alive(op)
        self._state.sessions.close(op.session)

    def _change_access(self, op: _AccessChange) -> bool:
        if not self._caller.is_admin:  # an older gateway cannot check operations that it lacks
            raise OperationRejectedError(Code.DENIED)
        state = self._state
        stamp = (self._author, self._wall)
        old: Access = state.access
        match op:
            case ops.AccessGrant():
                access = old.grant(op.name, Grant(op.prefix, op.write, *stamp))
            case ops.AccessRemove():
                access = old.remove(op.name, op.prefix, op.write)
            case ops.AccessForget():
                access = old.forget(op.name)
            case ops.AccessRequire():
                access = old.require(op.on)
            case ops.AccessUser():
                access = old.set_user(op.name, op.role, op.password, *stamp)
            case ops.AccessUnrevoke():
                access = old.unrevoke((op.name, op.serial, op.author, op.key), self._caller)
            case ops.AccessRevoke():
                revocation = Revocation(op.name, op.serial, op.until, op.key, *stamp)
                if state.checker.level < FEATURE_LEVEL_4:
                    access = old.revoke_at_level_3(revocation)
                else:
                    access = old.revoke(revocation, self._caller)
        own = None if isinstance(op, ops.AccessRequire) else access.principals.get(op.name)
        state.budget.charge(
            (len(old.principals) + len(old.users)) // 4
            + len(old.revoked)
            + (own.size // 8 if own else 0)
        )
        if access is not old:
            state.set_access(access)
            # The hash covers the operation as sent: omitted, nil and default arguments differ.
            state.state_hash += crc32(pack((self._raw_op, stamp)))
        return access is not old

    def _set_token_key(self, op: ops.AccessTokenKey) -> None:
        # Only a node's own etcd port may do this. Otherwise a stolen admin certificate could plant
        # a key that outlasts its revocation, and that no list of users shows.
        if self._caller.serial != NO_CERTIFICATE.serial:
            raise OperationRejectedError(Code.DENIED)
        state = self._state
        access = state.access.set_token_key(op.name, op.password_id, op.public_key)
        state.set_access(access)
        state.budget.charge(len(access.principals) + len(access.users) + len(access.revoked))
        state.state_hash += crc32(op.password_id + op.public_key)

    # -- transactions and leases -----------------------------------------------------------------
    def _read_txn(self, body: bytes) -> Txn:
        txn = read_txn(body, self._state.checker)
        self._state.budget.charge(len(body) // OPERATION_US)  # it may have hundreds of small parts
        return txn

    def _alone(self, op: Operation) -> Any:
        """Execute an operation as a transaction of its own."""
        return self._transact(Txn((), (op,), ()))[1][0]

    def _transact(self, txn: Txn) -> tuple[bool, list[Any], int, int]:
        state = self._state
        decision = TxnEvaluator(state, self._cached_beginning, self._caller)
        succeeded, results = decision.evaluate(txn)
        is_bulk_delete = (
            bool(decision.revoked) and len(decision.changes) > MAX_THROTTLED_DELETE_KEYS
        )
        if is_bulk_delete and self._is_over_budget():
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        for lease, ttl_ms in decision.granted.items():
            self._start_ttl(lease, ttl_ms, self._author)
        self._write(decision.changes)
        for lease in decision.revoked:
            self._end_lease(lease)
        return succeeded, results, state.revision, len(decision.changes)

    def _cached_beginning(self, key: bytes, size: int) -> tuple[bytes, int]:
        """As `State.beginning`. An entry may ask a thousand times about a large value."""
        version_id = latest_id(self._state.key_index[key])
        known = self._beginnings.get(key, version_id) or b""
        length = int.from_bytes(known[:_LENGTH_BYTES])
        if len(known) < _LENGTH_BYTES + min(size, length):
            value, length = self._state.value_prefix(key, 2 * size)  # sizes may rise bit by bit
            known = length.to_bytes(_LENGTH_BYTES) + value
            self._beginnings.put(key, version_id, known)
        return known[_LENGTH_BYTES : _LENGTH_BYTES + size], length

    def _renew(self, op: ops.Renew) -> int:
        record = self._state.leases.by_id.get(op.lease)
        if record is None:
            return 0
        self._start_ttl(op.lease, record.ttl_ms, record.owner)
        return record.ttl_ms

    def _start_ttl(self, lease: int, ttl_ms: int, owner: str) -> None:
        state = self._state
        deadline = state.cluster_time_ms + ttl_ms
        state.leases.set(lease, LeaseRecord(ttl_ms, deadline, owner))
        state.state_hash += crc32(b"lease %d until %d" % (lease, deadline))

    def _end_lease(self, lease: int) -> None:
        self._state.leases.remove(lease)
        self._state.state_hash += crc32(b"lease %d ended" % lease)

    def _expire(self, tick: int) -> None:
        """End the sessions and leases that are due. The keys of each lease take one revision."""
        state = self._state
        state.sessions.expire(tick)
        self._author = ""
        for lease in list(state.leases.expired(tick, state.leased_keys)):
            self._write(dict.fromkeys(state.leased_keys.keys(lease), (None, lease)))
            self._end_lease(lease)

    # -- versions --------------------------------------------------------------------------------
    def _write(self, changes: KeyChanges) -> None:
        """Write changes, if there are any, as the next revision."""
        state = self._state
        self._changed_keys += len(changes)
        state.revision += bool(changes)
        state.budget.charge(OPERATION_US * len(changes))
        first_id = state.revision * MAX_SUB_REVISIONS
        for version_id, (key, (value, lease)) in enumerate(changes.items(), first_id):
            self._add(version_id, key, value, lease)
            self.expanded_bytes += _VERSION_BYTES + len(key) + len(value or b"")

    def _add(self, version_id: int, key: bytes, value: bytes | None, lease: int) -> None:
        """Add a version of the present revision; the value None deletes an existing key.
        `applying` reduces the sums to 64 bits after the entry."""
        state = self._state
        latest = state.key_index.get(key)
        previous, created, count = unpack_latest(latest)
        if value is None:
            created = count = 0
            state.keys.delete(key, version_id)
        elif count:
            count += 1
        else:
            created = state.revision
            count = 1
            if previous <= state.compacted_id:
                previous = 0  # a tombstone, which another replica may have deleted already
            state.keys.create(key, version_id, was_deleted=latest != ABSENT)
        if lease or state.leased_keys.lease_by_key:
            state.leased_keys.attach(key, lease if count else 0)
        if state.changed is not None:
            state.changed.append((version_id, key))
        state.id_sum += version_id
        version = Version(
            version_id,
            key,
            value,
            created,
            count,
            lease,
            self._author,
            state.cluster_time_ms,
            self._wall,
            previous,
        )
        state.state_hash += version_hash(version)
        state.key_index[key] = pack_latest(version_id, created, count)
        state.store.add(version)
