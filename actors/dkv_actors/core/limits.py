"""The limits that a node enforces.

A limit that only one module needs is defined there, unless it affects the result of applying an
entry. The limits of the client protocol are in `dkv._limits`, and those of the Raft log in
`dkv_actors.core.raft.settings`.
"""

from typing import NamedTuple

from dkv._errors import Misconfigured
from dkv._limits import (
    INT_MAX,
    KIB,
    MAX_MESSAGE_BYTES,
    MAX_SUB_REVISIONS,
    MAX_TXN_LIST_LENGTH,
    MAX_VALUE_BYTES,
    MIB,
    MS,
    SECOND,
    RequestLimits,
)
from dkv_actors.core.timing import Timing

# -- Revisions ------------------------------------------------------------------------------------
# The revision of a new, empty store. As in etcd, the first write gets the next one.
INITIAL_REVISION = 1
MAX_REVISION = INT_MAX // MAX_SUB_REVISIONS  # 51 bits, which fit into a JavaScript number.
# How far beyond the current revision a watch may start in a cluster that was restored from backup.
MAX_WATCH_AHEAD_REVISIONS = 10_000_000

# -- Sessions, transactions, leases and access control --------------------------------------------
# These limits affect the result of applying a log entry, so a change needs a new feature level.
# A session that is idle for longer may be evicted for a new session. A client that still awaits a
# response retries within this time, so its session does not count as idle.
SESSION_IDLE_MS = 3_000
# Size of the responses that a principal's sessions cache for retries.
MAX_SESSION_BYTES_PER_PRINCIPAL = 32 * MIB
# A session whose cached responses are larger cannot run transactions.
MAX_SESSION_CACHE_BYTES = 2 * MIB
MAX_TXN_READ_BYTES = 1 * MIB  # Total size of the values read. A single value may be larger.
# All leases must fit into the first part of a backup.
MAX_LEASES = 110_000
# Only short leases may take this last part of the limit, so that leaked leases cannot stop locks.
RESERVED_LEASES = 10_000
MAX_SHORT_LEASE_TTL_MS = 60_000  # The TTL of etcd's locks and elections, unless one is given.
# At the quota, locks and job claims may add a tenth to the live data. That is more than the keys of
# a work queue grow if all its jobs are retried.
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

# -- Client messages ------------------------------------------------------------------------------
MAX_DETAILED_ERRORS = 16  # Further errors in the same response carry only their code.
FRAME_MARGIN_BYTES = 64 * KIB  # Allowance for the headers of a command, an entry and a message.

# -- Live data and history -------------------------------------------------------------------------
# What the quota charges for each key beyond its bytes, to cover its memory in the indexes.
# An index takes about 200 bytes per key, and a node has two while it receives a snapshot. This
# affects the result of applying a log entry.
KEY_OVERHEAD_BYTES = 512
# Holds a million values of 256 bytes, but no more tiny keys than fit into 1 GiB of memory.
DEFAULT_QUOTA_BYTES = 768 * MIB
# Old values take only disk space, but a deleted key stays in memory, after a restart in two copies.
# Counting its tombstone this many times keeps such keys within 2/5 of --history-bytes-max.
TOMBSTONE_KEY_WEIGHT = 4

# -- Reads and watches ----------------------------------------------------------------------------
# The cache of key versions. When the sizes of the cached values shift, heap fragmentation can add
# two thirds to this, which is why the documentation says 64 MiB.
READ_CACHE_BYTES = 36 * MIB
WATCH_RESPONSE_BYTES = 256 * KIB  # Bytes per response. The last event may exceed this limit.
WATCH_MARGIN_MS = 500  # The part of a request's TTL that is reserved for sending the response.

# -- Client load per node, per principal and per connection ---------------------------------------
# Requests in flight, weighted by their size and the kinds of their operations.
MAX_REQUESTS_IN_FLIGHT = 32_768
MAX_REQUESTS_PER_CONNECTION = 8_192
MAX_REQUESTS_PER_PRINCIPAL = MAX_REQUESTS_IN_FLIGHT // 2
MAX_WATCHES = 20_000
MAX_WATCHES_PER_PRINCIPAL = 15_000
MAX_WATCHES_PER_CONNECTION = 10_000
# How long a range stays in a watch hint after its poll has ended, at least.
WATCH_HINT_RETENTION_US = 15 * SECOND

# -- Connections to the client and peer ports -----------------------------------------------------
MAX_CONNECTIONS = 16_384  # Per node, if the file descriptor limit allows. Each takes 40 KiB.

# -- Write backpressure ---------------------------------------------------------------------------
# Puts are rejected when free disk space is below the smaller of 64 MiB and 1/20 of the disk.
MAX_LOW_WATER_BYTES = 64 * MIB
LOW_WATER_DIVISOR = 20
# Data takes up to this many times its size on disk. SQLite writes it to the WAL and then to the
# database, in pages that may be only half full.
SPACE_AMPLIFICATION = 4
# After a period in which clients could not renew, such as an election, no lease or session expires
# for this long, or for two election timeouts if that is longer.
EXPIRY_GRACE_US = 3 * SECOND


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
