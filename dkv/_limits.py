"""Limits that clients and operators can run into.

A constant's name ends in its unit. Sizes that matter only inside a node are defined next to the
code that uses them.

Many limits apply per principal, which is the name of a client's certificate or user. The `ETCD_`
limits apply to the etcd port.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

from dkv._errors import Misconfigured

T = TypeVar("T")

KIB = 1024
MIB = 1024 * KIB

# Inside a node, durations are microseconds of monotonic time.
MS = 1_000
SECOND = 1_000_000
NEVER_US = 2**62  # A deadline that is never reached.

# -- Numbers, names and members -------------------------------------------------------------------
INT_MAX = 2**63 - 1  # SQLite's integers are signed.
MAX_NAME_BYTES = 63  # Node and certificate names are limited like a DNS label.
MAX_ARCHIVED_DIRECTORIES = 2  # Data directories that a node keeps from earlier memberships.
MAX_MEMBERS = 9
MAX_RESTORE_AHEAD_HOURS = 24  # How far in the future the deadline `dkv restore --until` may be.
MAX_SUB_REVISIONS = 4096  # Mutations that can share one revision.
# The revision of a new, empty store. As in etcd, the first write gets the next one.
INITIAL_REVISION = 1
MAX_REVISION = INT_MAX // MAX_SUB_REVISIONS  # 51 bits, which fit into a JavaScript number.
# How far beyond the current revision a watch may start in a cluster that was restored from backup.
MAX_WATCH_AHEAD_REVISIONS = 10_000_000

# -- Keys and values -------------------------------------------------------------------------------
MAX_KEY_BYTES = 4 * KIB
DEFAULT_VALUE_BYTES = 3 * MIB // 2  # The default of --value-bytes-max.
MAX_VALUE_BYTES = 16 * MIB  # The highest --value-bytes-max.

# -- Sessions, transactions, leases and access control --------------------------------------------
# These limits affect the result of applying a log entry, so a change needs a new feature level.
SEQUENCE_WINDOW = 1024  # Writes that one session may have in flight.
# A session that is idle for longer may be evicted for a new session. A client that still awaits a
# response retries within this time, so its session does not count as idle.
SESSION_IDLE_MS = 3_000
# Size of the responses that a principal's sessions cache for retries.
MAX_SESSION_BYTES_PER_PRINCIPAL = 32 * MIB
# A session whose cached responses are larger cannot run transactions.
MAX_SESSION_CACHE_BYTES = 2 * MIB
# Comparisons in one transaction, or operations in one branch.
# `RequestLimits.txn_ops_max` can raise this limit.
MAX_TXN_LIST_LENGTH = 128
MAX_TXN_PARTS = 8_192  # Limits both comparisons and operations, including nested transactions.
MAX_TXN_DEPTH = 16
MAX_TXN_KEYS = 4_096  # Existing keys in the ranges that a transaction compares, deletes or copies.
MAX_TXN_READ_BYTES = 1 * MIB  # Total size of the values read. A single value may be larger.
MAX_RANGE_DELETE_KEYS = 1_000
# The versions that one log entry may write beyond those in its payload, and the total size of their
# keys (see `dkv_actors.core.kv.entry_budget`). A lease has the same limits, so that one entry can
# end it.
MAX_IMPLICIT_KEYS = MAX_SUB_REVISIONS
MAX_IMPLICIT_KEY_BYTES = 1 * MIB
MAX_LEASE_ID = INT_MAX
MIN_LEASE_TTL_MS = 2_000
MAX_LEASE_TTL_MS = 9 * 10**12
# All leases must fit into the first part of a backup (see `dkv_actors.core.kv.reads.backup`).
MAX_LEASES = 110_000
# Only short leases may take this last part of the limit, so that leaked leases cannot stop locks.
RESERVED_LEASES = 10_000
MAX_SHORT_LEASE_TTL_MS = 60_000  # The TTL of etcd's locks and elections, unless one is given.
# At the quota, locks and job claims may add a tenth to the live data (see
# `dkv_actors.core.kv.quota`). That is more than the keys of a work queue grow if all its jobs are
# retried.
QUOTA_MARGIN_DIVISOR = 10
MIN_QUOTA_MARGIN_BYTES = 64 * KIB
QUOTA_LOCK_RESERVE_BYTES = 64 * KIB  # Beyond the margin, for claims that write only a leased key.
MAX_CLAIM_BYTES = 16 * KIB  # What one claim may add.
MAX_CLAIM_LEASE_KEYS = 16  # A lease with more keys holds data, such as Kubernetes events.
# The size of all users, roles, assignments and permissions. Each counts its strings plus 20 bytes.
MAX_ACCESS_BYTES = 2 * MIB
MAX_REVOCATIONS = 2_000  # Entries in the certificate revocation list.
# Extra entries that each admin can add when the list is full. Without them, an attacker with a
# stolen admin key could fill the list to avoid being revoked.
MAX_RESERVED_REVOCATIONS = 64
# Each user's permissions are indexed, so this counts a role's permissions once for each user.
MAX_ASSIGNED_PERMISSIONS = 100_000
MAX_USERS = 10_000

# -- Authentication on the etcd port --------------------------------------------------------------
MAX_PASSWORD_BYTES = 1 * KIB
MAX_PASSWORD_MEMORY_BYTES = 64 * MIB  # Argon2 memory cost. Two hashes are verified at a time.
MAX_BCRYPT_COST = 12  # About 0.3 s per check. Each step doubles the time; etcd's default is 10.
MAX_PASSWORD_PASSES = 4  # Argon2 time cost.
# Queued logins per host. Above this limit, only the first attempt of each connection is accepted.
ETCD_MAX_LOGINS = 128
ETCD_TOKEN_TTL_S = 3_600
ETCD_TOKEN_IDLE_S = 300  # After its TTL, a token stays valid at a port until it is idle this long.
ETCD_MAX_TOKENS_IN_USE = 10_000  # Tokens whose last use a port tracks.
# The port opens one dkv client for each password or certificate that has calls in flight.
ETCD_MAX_USER_CLIENTS = 256
# Slots beyond that limit, for users who have no client yet. Admins may use twice as many.
ETCD_SPARE_CLIENTS = 8

# -- Connections to the etcd port -----------------------------------------------------------------
ETCD_MAX_REQUEST_PARTS = 10_000  # Elements of all repeated fields in one request.
ETCD_MAX_HEADER_BYTES = 16 * KIB
ETCD_MAX_CONNECTIONS = 4_096  # Above this total, the user with the most connections loses one.
ETCD_LOGIN_CONNECTIONS = 512  # Extra slots that are reserved for unauthenticated connections.

# -- Resource budgets of the etcd port ------------------------------------------------------------
# --etcd-memory-max: memory for all users' connections, requests, responses and events.
ETCD_DEFAULT_MEMORY_BYTES = 512 * MIB
ETCD_MIN_MEMORY_BYTES = 128 * MIB  # Enough for the largest request or watch response.
ETCD_SMALL_MESSAGE_BYTES = 32 * KIB  # A request or response up to this size never waits for memory.
# A client is expected to send or read what it holds within ETCD_TRANSFER_S, but never faster than
# ETCD_FAST_BYTES_PER_S. It is slow once it has fallen behind that pace by ETCD_MAX_LAG_S.
ETCD_TRANSFER_S = 10
ETCD_FAST_BYTES_PER_S = 5 * MIB
ETCD_MAX_LAG_S = 2
ETCD_MAX_UNAUTHENTICATED_BYTES = 64 * MIB
ETCD_MAX_UNAUTHENTICATED_REQUEST_BYTES = 8 * KIB
# Size of the cancelled or timed-out requests that the node may not have read yet.
ETCD_MAX_ABANDONED_BYTES = 64 * MIB
# Requests that one user may have in flight at the node. Further requests wait.
ETCD_MAX_USER_READS = 96
ETCD_MAX_USER_RENEWALS = 8_192  # Near this limit, the user's streams read fewer requests ahead.
ETCD_MAX_USER_CATCH_UPS = 3  # Watches that read from history. Each may buffer a whole revision.
ETCD_MAX_RENEWALS = 1_024  # In flight per keep-alive stream. Further renewals wait.

# -- Watches on the etcd port (their number is limited like that of native watches) ---------------
# A stream with more unsent events queues no new ones. Its watches read them from history later.
ETCD_STREAM_QUEUE_BYTES = 4 * MIB
ETCD_RECENT_BYTES = 2 * MIB  # Cache of recent events, for catching up without querying the node.
# A watch is cancelled if one revision's events are larger than this part of --etcd-memory-max.
# Several streams may read or queue them at once, and each takes three times their size.
ETCD_REVISION_MEMORY_DIVISOR = 16
# The lower bound of that limit. One event can hold two values.
ETCD_MIN_REVISION_BYTES = 2 * MAX_VALUE_BYTES + 1 * MIB
ETCD_FRAGMENT_BYTES = 2 * MIB  # Larger responses are fragmented, if the watch allows that.

# -- Client messages ------------------------------------------------------------------------------
MAX_OPERATIONS_PER_MESSAGE = 1024
MAX_DETAILED_ERRORS = 16  # Further errors in the same response carry only their code.
MAX_MESSAGE_BYTES = 256 * KIB  # Applies to messages with more than one operation.
# When disk space is low, transactions that add no data are still accepted, so that clients can
# delete keys. But their conditions take up space in the log. Such a request is therefore limited to
# this size, not counting the keys that it deletes. The client's batching stays below this limit.
MAX_CONDITION_BYTES = 128 * KIB
FRAME_MARGIN_BYTES = 64 * KIB  # Allowance for the headers of a command, an entry and a message.
DEFAULT_REQUEST_TTL_MS = 5_000
MAX_REQUEST_TTL_MS = 600_000
# A client resends a request when it has heard nothing of it for three of these intervals.
PROGRESS_NOTICE_INTERVAL_US = 500 * MS

# -- Live data and history -------------------------------------------------------------------------
# What the quota charges for each key beyond its bytes, to cover its memory in the indexes.
# An index takes about 200 bytes per key, and a node has two while it receives a snapshot. This
# affects the result of applying a log entry.
KEY_OVERHEAD_BYTES = 512
# Holds a million values of 256 bytes, but no more tiny keys than fit into 1 GiB of memory.
DEFAULT_QUOTA_BYTES = 768 * MIB
# The defaults of --history-versions-max and --history-bytes-max.
DEFAULT_HISTORY_VERSIONS = 200_000
DEFAULT_HISTORY_BYTES = 320 * MIB
# Old values take only disk space, but a deleted key stays in memory, after a restart in two copies.
# Counting its tombstone this many times keeps such keys within 2/5 of --history-bytes-max.
TOMBSTONE_KEY_WEIGHT = 4

# -- Paginated reads, watches and `dkvctl tail` ---------------------------------------------------
DEFAULT_LIST_LIMIT = 1_000
MAX_LIST_LIMIT = 10_000  # Keys per page.
MAX_LIST_BYTES = 1 * MIB  # Bytes per page.
# The cache of key versions. When the sizes of the cached values shift, heap fragmentation can add
# two thirds to this, which is why the documentation says 64 MiB.
READ_CACHE_BYTES = 36 * MIB
MAX_HISTORY_LIMIT = 1_000  # Versions per page.
MAX_SPACE_PREFIXES = 1_000  # Key prefixes per page of a space usage report.
MAX_SPACE_DEPTH = 16  # Path segments in such a prefix.
MAX_WATCH_EVENTS = 10_000  # Events per response.
WATCH_RESPONSE_BYTES = 256 * KIB  # Bytes per response. The last event may exceed this limit.
MAX_WATCH_CREDIT_BYTES = 256 * KIB  # Bytes that a node may push in response to one request.
MAX_WATCH_WAIT_MS = 60_000
WATCH_MARGIN_MS = 500  # The part of a request's TTL that is reserved for sending the response.
# A node cancels its watches if it has no leader for this long, or for two election timeouts if that
# is longer.
WATCH_LEADERLESS_US = 3 * SECOND
# Log entries per response to `dkvctl tail`, which follows the entries that a node applies.
MAX_TAIL_ENTRIES = 256
TAIL_HISTORY_BYTES = 8 * MIB  # Memory for the recently applied entries that `tail` can show.
MAX_TAIL_WAIT_MS = 10_000

# -- Client load per node, per principal (certificate name) and per connection --------------------
# Requests in flight, weighted by their size and the kinds of their operations.
MAX_REQUESTS_IN_FLIGHT = 32_768
MAX_REQUESTS_PER_CONNECTION = 8_192
MAX_REQUESTS_PER_PRINCIPAL = MAX_REQUESTS_IN_FLIGHT // 2
CLIENT_WINDOW_BYTES = 16 * MIB  # A client with more bytes in flight may get the error `busy`.
# Messages that are queued for parsing. One principal may use half. Further messages get `busy`.
MAX_WAITING_BYTES = 128 * MIB
# Unsent responses. Above these limits, reads wait. One principal may use a quarter of the total.
MAX_UNSENT_BYTES_PER_CONNECTION = 8 * MIB
MAX_UNSENT_BYTES = 256 * MIB
MAX_WATCHES = 20_000
MAX_WATCHES_PER_PRINCIPAL = 15_000
MAX_WATCHES_PER_CONNECTION = 10_000
# Each changed key is matched against the watched prefixes with one lookup per distinct length.
MAX_WATCHED_PREFIX_LENGTHS = 64
MAX_WATCHED_RANGES = 256  # Each range that is neither a key nor a prefix costs a binary search.
# A follower tells the leader what its clients watch, in a summary of at most this size.
MAX_SUMMARY_RANGES = 128
MAX_SUMMARY_BOUND_BYTES = 128
WATCH_HINT_RETENTION_US = 15 * SECOND  # A poll's range stays in that summary at least this long.

# -- Connections to the client and peer ports -----------------------------------------------------
MAX_CONNECTIONS = 16_384  # Per node, if the file descriptor limit allows. Each takes 40 KiB.
MAX_PEER_CONNECTIONS = 1_024  # Includes connections that fail to authenticate.
MAX_UNAUTHENTICATED_MESSAGE_BYTES = 16 * KIB
MAX_UNAUTHENTICATED_MESSAGES = 100  # A connection that sends more is closed.
# Data that libzmq has received but the node has not read: per connection, for the unauthenticated
# connections of a port, and for a whole port. When a limit is exceeded, the connections with the
# most unread data are closed.
MAX_UNREAD_BYTES_PER_CONNECTION = 48 * MIB
MAX_UNAUTHENTICATED_UNREAD_BYTES = 20 * MIB
MAX_UNREAD_BYTES = 96 * MIB
# A closed connection can leave frames that the node has yet to process. A client whose public key
# has more such frames than this must wait before it reconnects.
MAX_ORPHANED_FRAMES = 10_000

# -- Audit log ------------------------------------------------------------------------------------
# Above these rates, only the first denial or admin action of each principal is logged.
MAX_DENIED_LINES_PER_S = 10
MAX_ADMIN_LINES_PER_S = 1_000

# -- Write backpressure ---------------------------------------------------------------------------
# The leader rejects puts if its key-value database, state.db, lags its log by more than this.
MAX_BACKLOG_BYTES = 64 * MIB
# Puts are rejected when free disk space is below the smaller of 64 MiB and 1/20 of the disk.
MAX_LOW_WATER_BYTES = 64 * MIB
LOW_WATER_DIVISOR = 20
# Data takes up to this many times its size on disk. SQLite writes it to the WAL and then to the
# database, in pages that may be only half full.
SPACE_AMPLIFICATION = 4
VERSION_METADATA_BYTES = 100  # Allowance for a stored version, without its key and value.
# The most that one entry stores by deleting or copying keys that it does not name.
MAX_IMPLICIT_DELETE_BYTES = MAX_IMPLICIT_KEY_BYTES + MAX_IMPLICIT_KEYS * VERSION_METADATA_BYTES
MAX_IMPLICIT_COPY_BYTES = MAX_IMPLICIT_DELETE_BYTES + MAX_VALUE_BYTES
# After a period in which clients could not renew, such as an election, no lease or session expires
# for this long, or for two election timeouts if that is longer.
EXPIRY_GRACE_US = 3 * SECOND


class RequestLimits(NamedTuple):
    """The largest requests that a node accepts from its clients, on either protocol.

    Members may differ in these, so only the gateway enforces them. Whatever is already in the log
    or in the store is subject to `REQUEST_CEILINGS` alone.

    Attributes:
        value_bytes_max: Maximum size of a value. The default is etcd's, which Kubernetes assumes.
        txn_ops_max: Maximum number of comparisons in a transaction, or operations in one branch.
        key_bytes_max: Maximum size of a key. Only tests change it.
    """

    value_bytes_max: int = DEFAULT_VALUE_BYTES
    txn_ops_max: int = MAX_TXN_LIST_LENGTH
    key_bytes_max: int = MAX_KEY_BYTES

    @property
    def request_bytes_max(self) -> int:
        """Maximum size of a request. A low value limit does not shrink transactions."""
        return max(self.value_bytes_max, DEFAULT_VALUE_BYTES) + 512 * KIB

    def to_dict(self) -> dict[str, int]:
        """Return the limits as the `members` operation reports them."""
        return self._asdict() | {"request_bytes_max": self.request_bytes_max}


REQUEST_CEILINGS = RequestLimits(MAX_VALUE_BYTES, MAX_SUB_REVISIONS)
MAX_REQUEST_BYTES = REQUEST_CEILINGS.request_bytes_max
# libzmq closes a connection that sends a larger frame. This does not depend on the node's settings,
# so a request that any member could accept gets a response from all of them.
MAX_CLIENT_FRAME_BYTES = MAX_REQUEST_BYTES + FRAME_MARGIN_BYTES


class StateLimits(NamedTuple):
    """Constants that affect the result of applying an entry. Only tests use other values.

    Attributes:
        session_ttl_ms: How long an unused client session is kept.
        sessions_max: Maximum number of client sessions.
        sessions_per_name_max: Maximum number of sessions per principal.
        state_hash_entries: Number of entries between two comparisons of the replicas' state hashes.
        requests: The largest requests that are applied.
        leases_max: Maximum number of leases.
        leases_reserved: The part of `leases_max` that only short leases may take.
    """

    session_ttl_ms: int = 600_000
    sessions_max: int = 20_000
    sessions_per_name_max: int = 5_000
    state_hash_entries: int = 1_024
    requests: RequestLimits = REQUEST_CEILINGS
    leases_max: int = MAX_LEASES
    leases_reserved: int = RESERVED_LEASES


STALL_US = (
    3 * SECOND
)  # A part of a node is stalled if one step takes longer (see `dkv_actors.core.health`).


class Timing(NamedTuple):
    """Raft's intervals and timeouts, in microseconds (Raft thesis §3.9, §6.2, §9.6).

    Attributes:
        heartbeat_us: Interval between heartbeats.
        election_us_min: Lower bound of the randomized election timeout.
        election_us_max: Upper bound of the randomized election timeout.
        step_down_us: A leader steps down if no quorum has responded for this long.
        append_delay_us: How long the leader may delay entries and commit notifications for
            followers that it does not need for a quorum, in order to batch them.
        append_delay_us_max: How far that delay may grow while a quorum keeps committing entries.
        stall_us: A leader steps down if a write to its own disk takes longer.
    """

    heartbeat_us: int = 100 * MS
    election_us_min: int = 500 * MS
    election_us_max: int = 1_000 * MS
    step_down_us: int = 1_000 * MS
    append_delay_us: int = 10 * MS
    append_delay_us_max: int = 40 * MS
    stall_us: int = STALL_US


class LogRetention(NamedTuple):
    """How much of its Raft log a node keeps.

    Attributes:
        catch_up_entries: Entries that are kept even though all members and state.db have them.
        entries: Maximum number of entries that are kept for a lagging member.
        step: The two counts trim the log in steps of this many entries.
        bytes: Maximum size of the entries that are kept for either reason.
    """

    catch_up_entries: int = 1_000
    entries: int = 50_000
    step: int = 256
    bytes: int = 1_024 * MIB


RETENTION = LogRetention()


def take_within_size(
    bytes_max: int, items: Sequence[T], size_of: Callable[[T], int]
) -> tuple[T, ...]:
    """Return the longest prefix of `items` that fits into `bytes_max`, but at least one item."""
    size = 0
    for count, item in enumerate(items):
        size += size_of(item)
        if count and size > bytes_max:
            return tuple(items[:count])
    return tuple(items)


def check_limits(limits: RequestLimits, timing: Timing) -> None:
    """Check that the configured limits and timeouts are consistent.

    Raises:
        Misconfigured: A value is out of range or contradicts another value.
    """
    rules = (
        (
            # With this minimum, an oversized value never shares a message with other operations.
            MAX_MESSAGE_BYTES <= limits.value_bytes_max <= MAX_VALUE_BYTES,
            f"--value-bytes-max must be between 256KiB and 16MiB, not {limits.value_bytes_max}",
        ),
        (
            MAX_TXN_LIST_LENGTH <= limits.txn_ops_max <= MAX_SUB_REVISIONS,
            f"--txn-ops-max must be between 128 and 4096, not {limits.txn_ops_max}",
        ),
        (
            2 * timing.heartbeat_us <= timing.election_us_min,
            f"the election timeout ({timing.election_us_min // MS} ms) must be at least twice the "
            f"heartbeat interval ({timing.heartbeat_us // MS} ms)",
        ),
        (
            timing.election_us_min < timing.election_us_max,
            f"the maximum election timeout ({timing.election_us_max // MS} ms) must be greater "
            f"than the minimum ({timing.election_us_min // MS} ms)",
        ),
    )
    for is_satisfied, rule in rules:
        if not is_satisfied:
            raise Misconfigured(f"invalid configuration: {rule}")
