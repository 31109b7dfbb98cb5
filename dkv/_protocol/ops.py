"""The operations that clients can request, one class each.

On the wire, an operation is an array: the class name in snake case, then the fields in order. An
argument that is nil, or omitted at the end, has its default value. docs/protocol.md specifies each
operation in full, and a test compares its tables with these declarations.

Each class has a `kind` with the operation's metadata, and `Rules(minimum, maximum)` bounds the
value or length of an argument. `schema.py` defines their fields, in particular:

    scope         the keys or lease for which the caller needs permission
    weight        the extra cost for fair scheduling, where a small `put` or `get` costs 1
    is_sequenced  whether a client session can deduplicate retries by sequence number
    needs_space   whether it is rejected while disk space is low
    allows_nodes  whether a node's certificate may request it
    returns       the type of the result
    level         the feature level that enables it, once all members support that level
    txn_level     the feature level from which a transaction may contain it

A new operation, argument or choice needs a new feature level (see `dkv._release`). Add arguments at
the end. CONTRIBUTING.md has a worked example.
"""

from typing import Annotated, Any

from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import (
    DEFAULT_LIST_LIMIT,
    INT_MAX,
    MAX_HISTORY_LIMIT,
    MAX_LEASE_ID,
    MAX_LEASE_TTL_MS,
    MAX_LIST_LIMIT,
    MAX_MARKER_BYTES,
    MAX_NAME_BYTES,
    MAX_RANGE_DELETE_KEYS,
    MAX_SPACE_DEPTH,
    MAX_TAIL_ENTRIES,
    MAX_TAIL_WAIT_MS,
    MAX_TAKE_KEYS,
    MAX_WATCH_CREDIT_BYTES,
    MAX_WATCH_EVENTS,
    MAX_WATCH_WAIT_MS,
)
from dkv._protocol import results, status
from dkv._protocol.access import AccessList
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.long_history import MAX_CUTS_BYTES
from dkv._protocol.ranges import check_range
from dkv._protocol.schema import (
    BuiltInRole,
    Choice,
    OperationKind,
    RawOp,
    Rules,
    Scope,
    describe_arguments,
    to_snake_case,
)
from dkv._protocol.schema import Operation as Operation
from dkv._release import BOOTSTRAP_LEVEL

# The description and the class of every operation, by wire name.
OPERATIONS: dict[str, OperationKind] = {}
CLASSES: dict[str, type[Operation]] = {}

# Stands in for unknown operation names, so that no client-chosen text reaches logs or metrics.
UNKNOWN_OPERATION = "unknown"


def register[OperationT: Operation](op_class: type[OperationT]) -> type[OperationT]:
    """Add an operation to the protocol, and fill in the name and arguments of its `kind`."""
    name = to_snake_case(op_class.__name__)
    op_class.kind = replace(op_class.kind, name=name, arguments=describe_arguments(op_class))
    OPERATIONS[name] = op_class.kind
    CLASSES[name] = op_class
    return op_class


# -- Shared argument types and templates for `kind` ------------------------------------------------
_KEY_LIMIT = "key_bytes_max"  # A maximum that is a string names a field of `RequestLimits`.
_Key = Annotated[bytes, Rules(1, _KEY_LIMIT, scope=Scope.KEY)]
_RangeStart = Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.RANGE)]
_RangeEnd = Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.NOTHING)]
_LeaseId = Annotated[int, Rules(1, MAX_LEASE_ID, scope=Scope.LEASE)]
_EncodedTxn = Annotated[bytes, Rules(0, "request_bytes_max", scope=Scope.BODY)]
_MAX_TOKEN_BYTES = 2 * 4096
_PageToken = Annotated[bytes, Rules(0, _MAX_TOKEN_BYTES, scope=Scope.NOTHING)]
_Bytes32 = Annotated[bytes, Rules(32, 32, scope=Scope.NOTHING)]
# The range of a single key ends one byte after it.
_PermissionBound = Annotated[bytes, Rules(0, 4096 + 1, scope=Scope.NOTHING)]
_Name = Annotated[str, Rules(1, MAX_NAME_BYTES)]
_RoleName = Annotated[str, Rules(1, MAX_NAME_BYTES + 1)]  # A personal role is "@" and a name.
_Address = Annotated[str, Rules(0, 300)]
_PositiveInt = Annotated[int, Rules(minimum=1, scope=Scope.NOTHING)]
# These are for arguments that give access to no further key or lease.
_Flag = Annotated[bool, Rules(scope=Scope.NOTHING)]
_Number = Annotated[int, Rules(scope=Scope.NOTHING)]
_OptionalNumber = Annotated[int | None, Rules(scope=Scope.NOTHING)]
_DeleteLimit = Annotated[int, Rules(1, MAX_RANGE_DELETE_KEYS, scope=Scope.NOTHING, txn_level=None)]
_EVENT_FILTERS = (Choice(""), Choice("puts"), Choice("deletes"))

# The weight of operations that occupy the leader or have a large response.
_HEAVY_WEIGHT = 255
# The weight of reads that search the long history, with dozens of lookups for even a small result.
_HISTORY_WEIGHT = 15

_WRITE = OperationKind("write", BuiltInRole.WRITER, returns=int, is_sequenced=True)
_TXN_WRITE = replace(_WRITE, txn_level=BOOTSTRAP_LEVEL)
_SESSION = OperationKind("write", BuiltInRole.WRITER, returns=None, scope=Scope.NOTHING)
_ADMIN_WRITE = replace(_WRITE, role=BuiltInRole.ADMIN, scope=Scope.NOTHING)
_ACCESS = replace(_ADMIN_WRITE, returns=bool)
_READ = OperationKind("read", BuiltInRole.READER, returns=None)
_TXN_READ = replace(_READ, txn_level=BOOTSTRAP_LEVEL)
_LOCAL = OperationKind("local", BuiltInRole.READER, returns=None, scope=Scope.NOTHING)
# Clients need these operations to find another node, and operators to diagnose this one. A starting
# node needs `join_info` to learn that this one has data.
_ALWAYS_SERVED = replace(_LOCAL, allows_stale_access=True)
_LEADER = OperationKind(
    "leader", BuiltInRole.ADMIN, status.MemberList, weight=_HEAVY_WEIGHT, scope=Scope.NOTHING
)


# -- Writes ----------------------------------------------------------------------------------------
@register
class Put(Operation, frozen=True):
    """Set the value of a key.

    Attributes:
        key: The key.
        value: The new value.
        expected: Write only if the key was last modified at this revision; 0 if it must be absent.
        lease: The lease to attach the key to, or 0.
        ignore_lease: Keep the key's current lease.
        ignore_value: Keep the key's current value.
        sequential: Append a unique, increasing number to the key. It needs permission for all keys
            that start with `key`.
        suffix: What a sequential put appends after its number.
    """

    kind = replace(_TXN_WRITE, needs_space=True)

    key: _Key
    value: Annotated[bytes, Rules(0, "value_bytes_max", scope=Scope.NOTHING)]
    expected: _OptionalNumber = None
    lease: Annotated[int, Rules(0, MAX_LEASE_ID, scope=Scope.LEASE)] = 0
    ignore_lease: _Flag = False
    ignore_value: _Flag = False
    sequential: _Flag = False
    suffix: Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.NOTHING)] = b""


@register
class Delete(Operation, frozen=True):
    """Delete a key, optionally only if it was last modified at the `expected` revision."""

    kind = _TXN_WRITE

    key: _Key
    expected: _OptionalNumber = None


@register
class DeleteRange(Operation, frozen=True):
    """Delete up to `limit` keys in a range."""

    kind = replace(_TXN_WRITE, returns=results.DeleteRangeResult, weight=3)

    start: _RangeStart = b""
    end: _RangeEnd = b""
    limit: _DeleteLimit = MAX_RANGE_DELETE_KEYS


@register
class Compact(Operation, frozen=True):
    """Discard the history before `revision`, or all but the last `keep` revisions.

    With `cuts`, only the ranges that it lists lose their long history (see `long_history.py`).
    """

    kind = replace(_ADMIN_WRITE, returns=results.CompactResult)

    revision: int | None = None
    keep: int | None = None
    cuts: Annotated[bytes, Rules(0, MAX_CUTS_BYTES, level=8, scope=Scope.NOTHING)] = b""


@register
class Txn(Operation, frozen=True):
    """Execute a transaction. `txn.py` encodes and parses the body."""

    kind = replace(_TXN_WRITE, returns=results.TxnResult)

    body: _EncodedTxn


@register
class Add(Operation, frozen=True):
    """Add `by` to the decimal integer that a key holds."""

    kind = replace(_TXN_WRITE, needs_space=True)

    key: _Key
    by: Annotated[int, Rules(minimum=-INT_MAX - 1, scope=Scope.NOTHING)] = 1


@register
class Copy(Operation, frozen=True):
    """Copy or move all keys under `prefix` to the prefix `to`."""

    kind = replace(_TXN_WRITE, needs_space=True)

    prefix: Annotated[bytes, Rules(1, _KEY_LIMIT, scope=Scope.SOURCE)]
    to: Annotated[bytes, Rules(1, _KEY_LIMIT, scope=Scope.PREFIX)]
    move: bool = False


@register
class Take(Operation, frozen=True):
    """Mark the first free keys under a prefix, and return them. Only a transaction may contain it.

    The key PREFIX+NAME is free unless its marker, MARKERS+NAME, has a lease, or the transaction has
    changed either of them. The keys themselves stay as they are. No two of the four prefixes may
    overlap.

    Attributes:
        prefix: Where the keys are.
        markers: Where their markers are.
        value: The value of the new markers.
        lease: Their lease.
        ttl_ms: Unless this is 0, grant the lease when the transaction takes its first key. That
            lease *keeps its keys*: its end empties and detaches them instead of deleting them. A
            marker without a lease thus shows that its holder has not finished.
        limit: Stop once the transaction has taken this many keys.
        start: The lowest NAME.
        end: If not empty, the exclusive bound of NAME.
        second_prefix: If not empty, further keys, which are merged with the others by NAME. Of two
            keys with one NAME, the lower one is taken, and neither if either has been changed.
        notes: If not empty, also return the value of NOTES+NAME for each key.
        not_before_ms: Take nothing unless the leader's clock has reached this Unix time.
    """

    kind = replace(_WRITE, needs_space=True, returns=results.TakeResult, level=7, txn_level=7)

    prefix: Annotated[bytes, Rules(1, _KEY_LIMIT, scope=Scope.PREFIX)]
    markers: Annotated[bytes, Rules(1, _KEY_LIMIT, scope=Scope.PREFIX)]
    value: Annotated[bytes, Rules(0, MAX_MARKER_BYTES, scope=Scope.NOTHING)]
    lease: _LeaseId
    ttl_ms: Annotated[int, Rules(0, MAX_LEASE_TTL_MS, scope=Scope.NOTHING)] = 0
    limit: Annotated[int, Rules(1, MAX_TAKE_KEYS, scope=Scope.NOTHING)] = 1
    start: _RangeEnd = b""
    end: _RangeEnd = b""
    second_prefix: Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.PREFIX)] = b""
    notes: Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.PREFIX)] = b""
    not_before_ms: _Number = 0

    @property
    def prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of the keys to choose from."""
        return (self.prefix, self.second_prefix) if self.second_prefix else (self.prefix,)


@register
class LeaseGrant(Operation, frozen=True):
    """Create a lease with an id that the client chooses."""

    kind = _TXN_WRITE

    lease: _LeaseId
    ttl_ms: Annotated[int, Rules(0, MAX_LEASE_TTL_MS, scope=Scope.NOTHING)]


@register
class LeaseRevoke(Operation, frozen=True):
    """Revoke a lease and delete its keys."""

    kind = replace(_TXN_WRITE, weight=15)

    lease: _LeaseId


@register
class LeaseRenew(Operation, frozen=True):
    """Restart the TTL of a lease."""

    kind = replace(_WRITE, is_sequenced=False, is_renewal=True, is_reproposed=True)

    lease: _LeaseId


@register
class OpenSession(Operation, frozen=True):
    """Open a client session, which deduplicates retried writes (Raft thesis, section 6.3)."""

    kind = replace(_SESSION, returns=results.OpenSessionResult, is_reproposed=True)


@register
class KeepAlive(Operation, frozen=True):
    """Restart the TTL of a client session."""

    kind = _SESSION

    session: _PositiveInt


@register
class CloseSession(Operation, frozen=True):
    """Close a client session."""

    kind = _SESSION

    session: _PositiveInt


@register
class AccessRevoke(Operation, frozen=True):
    """Revoke certificates.

    Attributes:
        name: The principal whose certificates are revoked.
        serial: The highest serial number to revoke. It is below INT_MAX, the serial number of the
            node's own requests, which must never be revoked.
        until: When all of these certificates will have expired, in Unix seconds.
        key: If not empty, also revoke every certificate for this public key.
    """

    kind = _ACCESS

    name: _Name
    serial: Annotated[int, Rules(0, INT_MAX - 1)]
    until: int
    key: _Bytes32 = b""


@register
class AccessUnrevoke(Operation, frozen=True):
    """Delete the certificate revocation that matches all arguments."""

    kind = _ACCESS

    name: _Name
    serial: int
    author: _Name
    key: _Bytes32 = b""


@register
class AccessReset(Operation, frozen=True):
    """Delete all users and roles, and enable authentication. The revocations stay."""

    kind = _ACCESS


@register
class AccessTokenKey(Operation, frozen=True):
    """Store the public key that verifies a user's auth tokens.

    The key belongs to the password that `password_id` identifies. It is not stored if the user's
    password has changed in the meantime.
    """

    kind = replace(_ACCESS, returns=None, is_sequenced=False)

    name: _Name
    password_id: _Bytes32
    public_key: _Bytes32


@register
class AccessUserAdd(Operation, frozen=True):
    """Create a user that has no access until it is assigned a role."""

    kind = _ACCESS

    name: _Name
    password: Annotated[str, Rules(0, 128)] = ""


@register
class AccessUserDelete(Operation, frozen=True):
    """Delete an existing user and its personal role."""

    kind = _ACCESS

    name: _Name


@register
class AccessPassword(Operation, frozen=True):
    """Set the password hash of an existing user."""

    kind = _ACCESS

    name: _Name
    password: Annotated[str, Rules(0, 128)] = ""


@register
class AccessAssign(Operation, frozen=True):
    """Assign a role to the user `name`."""

    kind = _ACCESS

    name: _Name
    role: _RoleName


@register
class AccessUnassign(Operation, frozen=True):
    """Take a role from the user `name`."""

    kind = _ACCESS

    name: _Name
    role: _RoleName


@register
class AccessRoleAdd(Operation, frozen=True):
    """Create a role without permissions."""

    kind = _ACCESS

    name: _RoleName


@register
class AccessRoleDelete(Operation, frozen=True):
    """Delete a role, and take it from its users."""

    kind = _ACCESS

    name: _RoleName


@register
class AccessRoleGrant(Operation, frozen=True):
    """Permit a role to read, or also to write, the keys from `start` up to `end`.

    A personal role and its user are created if necessary. An existing permission to write the same
    range is reduced to reading only with `replace`.
    """

    kind = _ACCESS

    name: _RoleName
    start: _PermissionBound = b""
    end: _PermissionBound = b""
    write: bool = False
    replace: bool = False


@register
class AccessRoleRemove(Operation, frozen=True):
    """Remove a role's permission for exactly this range."""

    kind = _ACCESS

    name: _RoleName
    start: _PermissionBound = b""
    end: _PermissionBound = b""


@register
class AccessAuth(Operation, frozen=True):
    """Set whether even open etcd ports require authentication."""

    kind = _ACCESS

    on: bool


# -- Reads -----------------------------------------------------------------------------------------
@register
class Access(Operation, frozen=True):
    """Read the users, roles and certificate revocations."""

    kind = replace(_READ, returns=AccessList, scope=Scope.NOTHING)

    serializable: _Flag = False


@register
class Get(Operation, frozen=True):
    """Read one key, as of `revision` unless that is 0."""

    kind = replace(_TXN_READ, returns=results.GetResult, is_speculated=True)

    key: _Key
    serializable: _Flag = False
    revision: _Number = 0


@register
class List(Operation, frozen=True):
    """Read one page of the keys in a range.

    `token` continues after an earlier page. `full` adds each key's author, modification time and
    lease. `total` also counts the keys beyond this page. `suffix` leaves out the keys that do not
    end with it. With `suffix_length`, it is a row of alternatives of that many bytes each.
    """

    kind = replace(_TXN_READ, returns=results.ListResult)

    start: _RangeStart = b""
    end: _RangeEnd = b""
    limit: Annotated[int, Rules(1, MAX_LIST_LIMIT, scope=Scope.NOTHING)] = DEFAULT_LIST_LIMIT
    token: Annotated[bytes, Rules(0, _MAX_TOKEN_BYTES, scope=Scope.NOTHING, txn_level=None)] = b""
    revision: _Number = 0
    keys_only: _Flag = False
    count_only: _Flag = False
    serializable: _Flag = False
    full: _Flag = False
    total: _Flag = False
    suffix: Annotated[bytes, Rules(0, _KEY_LIMIT, level=8, scope=Scope.NOTHING)] = b""
    suffix_length: Annotated[int, Rules(level=8, scope=Scope.NOTHING)] = 0

    def check(self) -> None:
        """Raise `InvalidRequestError` if the arguments contradict each other."""
        check_range(self.start, self.end)
        if self.suffix and (self.count_only or self.total):
            raise InvalidRequestError(
                Code.BAD_REQUEST,
                "`suffix` cannot be combined with `count_only` or `total`; list the keys with "
                "`keys_only`, and count those",
            )
        if self.suffix_length and (not self.suffix or len(self.suffix) % self.suffix_length):
            raise InvalidRequestError(
                Code.BAD_REQUEST,
                f"`suffix` has {len(self.suffix)} bytes; pass one or more suffixes of "
                f"{self.suffix_length} bytes each, or omit `suffix_length`",
            )


@register
class ReadTxn(Operation, frozen=True):
    """Execute a read-only transaction, without writing to the Raft log."""

    kind = replace(_READ, returns=results.TxnResult)

    body: _EncodedTxn
    serializable: _Flag = False


@register
class Watch(Operation, frozen=True):
    """Long-poll for changes in a range.

    Attributes:
        start: The first key of the range.
        end: The exclusive end of the range. To watch a single key, it is that key plus a zero
            byte, so it may be one byte longer than the longest key.
        revision: The first revision to report, or 0.
        cursor: Resume after an earlier response. With neither a revision nor a cursor, the watch
            immediately returns a cursor for the current revision.
        wait_ms: How long to wait for the first event.
        limit: The maximum number of events.
        only: If not empty, report only events of this type.
        prev_kv: Include each key's previous value.
        access: If not 0, the version of the access rules that the client knows. The result then
            includes the current version.
        lazy: Do not make the leader expedite the changes in this range to a follower.
        credit: How many bytes the node may push in responses that leave the request pending.
        lock: If not empty, the name of a lock whose current holder each response includes.
    """

    kind = replace(_READ, returns=results.WatchResult, is_long_poll=True)

    start: _RangeStart = b""
    end: Annotated[bytes, Rules(0, 4096 + 1, scope=Scope.NOTHING)] = b""
    revision: _Number = 0
    cursor: Annotated[bytes, Rules(0, 64, scope=Scope.NOTHING)] = b""
    wait_ms: Annotated[int, Rules(0, MAX_WATCH_WAIT_MS, scope=Scope.NOTHING)] = 0
    limit: Annotated[int, Rules(1, MAX_WATCH_EVENTS, scope=Scope.NOTHING)] = 1_000
    only: Annotated[str, Rules(scope=Scope.NOTHING, choices=_EVENT_FILTERS)] = ""
    prev_kv: _Flag = False
    access: _Number = 0
    lazy: _Flag = False
    credit: Annotated[int, Rules(0, MAX_WATCH_CREDIT_BYTES, scope=Scope.NOTHING)] = 0
    lock: Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.LOCK)] = b""


@register
class WatchCancel(Operation, frozen=True):
    """Cancel the pending watch that this connection sent in the message `id`."""

    kind = replace(_ALWAYS_SERVED, returns=bool)

    id: _Number


@register
class History(Operation, frozen=True):
    """Read one page of the versions of a key."""

    kind = replace(_READ, returns=results.HistoryResult)

    key: _Key
    limit: Annotated[int, Rules(1, MAX_HISTORY_LIMIT, scope=Scope.NOTHING)] = 100
    token: _PageToken = b""
    serializable: _Flag = False


@register
class Changes(Operation, frozen=True):
    """Read one page of how the keys of a range differ between two revisions.

    Attributes:
        start: The range's first key.
        end: Its exclusive end, or empty for none.
        after: The earlier revision.
        through: The later revision.
        author: Return only the keys that this principal has changed, each compared with its state
            before that principal's last run of changes.
        all_versions: Instead, return every version in between that still exists, or only those
            of `author`.
        keys_only: Omit the values.
        skip_hidden: Pass over the names that are hidden below `start`, and only list their folders.
        token: The token of the previous page.
        serializable: Read the node's local state.
    """

    kind = replace(_READ, returns=results.ChangesResult, level=8, weight=_HISTORY_WEIGHT)

    start: _RangeStart = b""
    end: _RangeEnd = b""
    after: _Number = 0
    through: _Number = 0
    author: Annotated[str | None, Rules(0, _MAX_TOKEN_BYTES, scope=Scope.NOTHING)] = None
    all_versions: _Flag = False
    keys_only: _Flag = False
    skip_hidden: _Flag = False
    token: _PageToken = b""
    serializable: _Flag = False


@register
class HistoryStart(Operation, frozen=True):
    """Read the floors of a range, and perhaps find the revision that was current at a Unix time."""

    kind = replace(_READ, returns=results.HistoryStartResult, level=8, weight=_HISTORY_WEIGHT)

    start: _RangeStart = b""
    end: _RangeEnd = b""
    timestamp_ms: _OptionalNumber = None
    serializable: _Flag = False


@register
class Leases(Operation, frozen=True):
    """List the leases, or the keys of one lease. Keys that the caller may not read are omitted."""

    kind = replace(_READ, returns=results.LeasesResult, scope=Scope.NOTHING)

    lease: Annotated[int, Rules(0, MAX_LEASE_ID, scope=Scope.NOTHING)] = 0
    token: _PageToken = b""
    serializable: _Flag = False


@register
class LockQueue(Operation, frozen=True):
    """Find the holder of the lock `name`, and the last contender created before a revision.

    Both are identified by their lease ids. If `before` is 0, the latter is the last contender.
    """

    kind = replace(_TXN_READ, returns=results.LockQueueResult)

    name: Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.LOCK)]
    before: _Number = 0
    serializable: _Flag = False


@register
class Hash(Operation, frozen=True):
    """Read the state hash at a log index, or the latest hash if `index` is 0.

    It needs permission for all keys. Otherwise a caller could read the hashes before and after
    another client's write, and try out short values until one explains the difference.
    """

    kind = replace(_READ, returns=results.HashResult, scope=Scope.ALL)

    index: _Number = 0
    serializable: _Flag = False


@register
class Snapshot(Operation, frozen=True):
    """Read one page of a backup, starting after the version id `after`.

    Requests for later pages repeat `revision`, `applied_index`, `compact_revision` and `cluster_id`
    from the first result's `metadata`, so that all pages describe the same state.

    With `since`, read only the changes after that revision. The access rules are then included
    unless `access_tag` shows that the client has them.
    """

    kind = replace(
        _READ,
        returns=results.SnapshotResult,
        role=BuiltInRole.ADMIN,
        allows_backup=True,
        scope=Scope.NOTHING,
    )

    revision: int = 0
    after: int = 0
    applied_index: int = 0
    compact_revision: int = 0
    cluster_id: Annotated[bytes, Rules(0, 16, scope=Scope.NOTHING)] = b""
    serializable: bool = False
    since: int | None = None
    access_tag: Annotated[str, Rules(0, 64)] = ""


@register
class Space(Operation, frozen=True):
    """Report the space used under a prefix, grouped by the next `depth` path segments."""

    kind = replace(_READ, returns=results.SpaceResult)

    prefix: Annotated[bytes, Rules(0, _KEY_LIMIT, scope=Scope.PREFIX)] = b""
    depth: Annotated[int, Rules(0, MAX_SPACE_DEPTH, scope=Scope.NOTHING)] = 1
    token: Annotated[bytes, Rules(0, 64, scope=Scope.NOTHING)] = b""
    serializable: _Flag = False


# -- Node status, membership and authentication ----------------------------------------------------
@register
class Members(Operation, frozen=True):
    """Read this node's view of the members, the leader and its own size limits."""

    kind = replace(_ALWAYS_SERVED, returns=status.ClusterInfo)


@register
class Witness(Operation, frozen=True):
    """Ask a follower to confirm its leader, for a read that is sent to that leader."""

    kind = replace(_ALWAYS_SERVED, returns=results.WitnessResult, is_question=True, level=8)


@register
class Status(Operation, frozen=True):
    """Read the status of this node, which operators need most when it is overloaded."""

    kind = replace(
        _ALWAYS_SERVED,
        returns=status.NodeStatus,
        allows_overload=True,
        weight=_HEAVY_WEIGHT,
    )


@register
class Tail(Operation, frozen=True):
    """Long-poll for summaries of the log entries that were applied after the index `after`.

    `prefix` and `author` filter the operations in the entries, and `brief` omits the operations.
    """

    kind = replace(
        _LOCAL,
        returns=results.TailResult,
        role=BuiltInRole.ADMIN,
        is_long_poll=True,
        reads_log=True,
        weight=_HEAVY_WEIGHT,
        scope=Scope.ALL,
    )

    after: int = 0
    limit: Annotated[int, Rules(1, MAX_TAIL_ENTRIES)] = MAX_TAIL_ENTRIES
    wait_ms: Annotated[int, Rules(0, MAX_TAIL_WAIT_MS)] = 0
    prefix: Annotated[bytes | None, Rules(0, _KEY_LIMIT, scope=Scope.NOTHING)] = None
    author: Annotated[str | None, Rules(0, MAX_NAME_BYTES)] = None
    brief: bool = False


@register
class MemberList(Operation, frozen=True):
    """Read the leader's view of the members and their replication progress."""

    kind = replace(_LEADER, role=BuiltInRole.READER, is_read_only=True)


@register
class MemberAdd(Operation, frozen=True):
    """Add a member. Unless `learner` is set, it becomes a voter once it has caught up."""

    kind = _LEADER

    name: _Name
    peer_address: _Address = ""
    client_address: _Address = ""
    learner: bool = False


@register
class MemberRemove(Operation, frozen=True):
    """Remove a member. `force` overrides the availability checks."""

    kind = _LEADER

    name: _Name
    force: bool = False


@register
class MemberPromote(Operation, frozen=True):
    """Promote a learner to a voter. `force` overrides the availability checks."""

    kind = _LEADER

    name: _Name
    force: bool = False


@register
class MemberReplace(Operation, frozen=True):
    """Allow a member to rejoin with a new data directory."""

    kind = _LEADER

    name: _Name


@register
class MemberUpdate(Operation, frozen=True):
    """Change a member's addresses or certificate. An empty argument changes nothing."""

    kind = _LEADER

    name: _Name
    peer_address: _Address = ""
    client_address: _Address = ""
    certificate: Annotated[bytes, Rules(0, 4096, scope=Scope.NOTHING)] = b""


@register
class LeaderTransfer(Operation, frozen=True):
    """Transfer leadership to the member `name`, or let the leader choose if `name` is empty."""

    kind = replace(_LEADER, returns=results.LeaderTransferResult)

    name: Annotated[str, Rules(0, MAX_NAME_BYTES)] = ""


@register
class Join(Operation, frozen=True):
    """Join the cluster as a node that supports the levels up to `feature_level`.

    Any node with a certificate may send this request, even if it was never added as a member. The
    very high weight keeps such a node from taking much of the leader's time.
    """

    kind = replace(_LEADER, role=BuiltInRole.NONE, allows_nodes=True, weight=16 * _HEAVY_WEIGHT)

    name: _Name
    disk_id: _PositiveInt
    peer_address: _Address = ""
    client_address: _Address = ""
    feature_level: int = BOOTSTRAP_LEVEL


@register
class JoinInfo(Operation, frozen=True):
    """Read the cluster settings that a new node needs to create its data directory and join."""

    kind = replace(
        _ALWAYS_SERVED,
        returns=results.JoinInfoResult,
        role=BuiltInRole.NONE,
        allows_nodes=True,
    )


@register
class Authenticate(Operation, frozen=True):
    """Authenticate with a certificate. The weight reflects the cost of verifying its signature."""

    kind = replace(
        _ALWAYS_SERVED, returns=results.AuthenticateResult, role=BuiltInRole.NONE, weight=31
    )

    certificate: Annotated[bytes, Rules(1, 4096, scope=Scope.NOTHING)]


# -- Operations in wire format ---------------------------------------------------------------------
def from_wire(raw: RawOp) -> Operation:
    """Build an operation from its wire format. Use `Validator.parse` for untrusted input."""
    return CLASSES[raw[0]].from_wire(raw)


def operation(name: str, /, **arguments: Any) -> RawOp:
    """Build the wire format of an operation that is chosen at run time.

    Args:
        name: The operation's wire name.
        **arguments: Its arguments, which are not validated. None stands for the default.

    Raises:
        TypeError: The operation has no such argument.
    """
    values = [arguments.pop(argument.name, None) for argument in OPERATIONS[name].arguments]
    if arguments:
        raise TypeError(f"operation {name} has no argument named {', '.join(arguments)}")
    while values and values[-1] is None:
        values.pop()
    return name, *values


def operation_name(raw: object) -> str:
    """Return the name of a possibly invalid operation, or UNKNOWN_OPERATION."""
    if type(raw) is tuple and raw:
        name = raw[0]
        if type(name) is str and name in OPERATIONS:
            return name
    return UNKNOWN_OPERATION


def named_arguments(raw: RawOp) -> dict[str, Any]:
    """Return all arguments of a valid operation by name, including the defaults."""
    op_class = CLASSES[raw[0]]
    defaults = {argument.name: argument.default for argument in op_class.kind.arguments}
    return defaults | explicit_arguments(raw)


def explicit_arguments(raw: RawOp) -> dict[str, Any]:
    """Return by name the arguments that the sender specified. The operation may be invalid."""
    op_class = CLASSES.get(operation_name(raw))
    if op_class is None:
        return {}
    fields = zip(op_class.__struct_fields__, raw[1:], strict=False)
    return {name: value for name, value in fields if value is not None}
