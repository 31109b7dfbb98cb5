"""Units, and the limits of the client protocol, which both clients and nodes need.

A constant's name ends in its unit. Limits that only a node enforces are in
`dkv_actors.core.limits`, and those of the etcd port in `dkv_services.etcd.limits`.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

KIB = 1024
MIB = 1024 * KIB

# Inside a node, durations are microseconds of monotonic time.
MS = 1_000
SECOND = 1_000_000
NEVER_US = 2**62  # A deadline that is never reached.

# -- Numbers, names and members -------------------------------------------------------------------
INT_MAX = 2**63 - 1  # SQLite's integers are signed.
MAX_NAME_BYTES = 63  # Node and certificate names are limited like a DNS label.
MAX_MEMBERS = 9
TESTIMONY_BYTES = 16  # The answer of one witness.
MAX_SUB_REVISIONS = 4096  # Mutations that can share one revision.

# -- Keys and values -------------------------------------------------------------------------------
MAX_KEY_BYTES = 4 * KIB
DEFAULT_VALUE_BYTES = 3 * MIB // 2  # The default of --value-bytes-max.
MAX_VALUE_BYTES = 16 * MIB  # The highest --value-bytes-max.

# -- Sessions, transactions and leases -----------------------------------------------------------
# These limits affect the result of applying a log entry, so a change needs a new feature level.
SEQUENCE_WINDOW = 1024  # Writes that one session may have in flight.
# Comparisons in one transaction, or operations in one branch.
# `RequestLimits.txn_ops_max` can raise this limit.
MAX_TXN_LIST_LENGTH = 128
MAX_TXN_PARTS = 8_192  # Limits both comparisons and operations, including nested transactions.
MAX_TXN_DEPTH = 16
MAX_TXN_KEYS = 4_096  # Existing keys in the ranges that a transaction compares, deletes or copies.
MAX_RANGE_DELETE_KEYS = 1_000
# The keys that one transaction may take. It stops before their size, with values, would pass the
# second limit, but can always take one.
MAX_TAKE_KEYS = 128
MAX_TAKE_BYTES = 64 * KIB
MAX_TXN_TAKES = 16  # The `take` operations that one transaction may execute.
MAX_MARKER_BYTES = 512  # The value with which `take` marks a key.
# The versions that one log entry may write beyond those in its payload, and the total size of their
# keys (see `dkv_actors.core.kv.entry_budget`). A lease has the same limits, so that one entry can
# end it.
MAX_IMPLICIT_KEYS = MAX_SUB_REVISIONS
MAX_IMPLICIT_KEY_BYTES = 1 * MIB
MAX_LEASE_ID = INT_MAX
MIN_LEASE_TTL_MS = 2_000
MAX_LEASE_TTL_MS = 9 * 10**12

# -- Client messages ------------------------------------------------------------------------------
MAX_OPERATIONS_PER_MESSAGE = 1024
MAX_APPLY_KEYS = 2_000  # The keys of a deployment. Its transaction compares each of them twice.
MAX_MESSAGE_BYTES = 256 * KIB  # Applies to messages with more than one operation.
# When disk space is low, transactions that add no data are still accepted, so that clients can
# delete keys. But their conditions take up space in the log. Such a request is therefore limited to
# this size, not counting the keys that it deletes. The client's batching stays below this limit.
MAX_CONDITION_BYTES = 128 * KIB
CLIENT_WINDOW_BYTES = 16 * MIB  # A client with more bytes in flight may get the error `busy`.
MAX_UNAUTHENTICATED_MESSAGE_BYTES = 16 * KIB
DEFAULT_REQUEST_TTL_MS = 5_000
MAX_REQUEST_TTL_MS = 600_000
# A client resends a request when it has heard nothing of it for three of these intervals.
PROGRESS_NOTICE_INTERVAL_US = 500 * MS

# -- Paginated reads, watches and `dkvctl tail` ---------------------------------------------------
DEFAULT_LIST_LIMIT = 1_000
MAX_LIST_LIMIT = 10_000  # Keys per page.
MAX_LIST_BYTES = 1 * MIB  # Bytes per page.
MAX_HISTORY_LIMIT = 1_000  # Versions per page.
MAX_SPACE_DEPTH = 16  # Path segments in a prefix of a space usage report.
MAX_WATCH_EVENTS = 10_000  # Events per response.
MAX_WATCH_CREDIT_BYTES = 256 * KIB  # Bytes that a node may push in response to one request.
MAX_WATCH_WAIT_MS = 60_000
# Log entries per response to `dkvctl tail`, which follows the entries that a node applies.
MAX_TAIL_ENTRIES = 256
MAX_TAIL_WAIT_MS = 10_000
# A follower tells the leader what its clients watch, in a summary of at most this size.
MAX_SUMMARY_RANGES = 128
MAX_SUMMARY_BOUND_BYTES = 128

# -- What a write stores --------------------------------------------------------------------------
VERSION_METADATA_BYTES = 100  # Allowance for a stored version, without its key and value.
# The most that one entry stores by deleting or copying keys that it does not name.
MAX_IMPLICIT_DELETE_BYTES = MAX_IMPLICIT_KEY_BYTES + MAX_IMPLICIT_KEYS * VERSION_METADATA_BYTES
MAX_IMPLICIT_COPY_BYTES = MAX_IMPLICIT_DELETE_BYTES + MAX_VALUE_BYTES
MAX_IMPLICIT_TAKE_BYTES = MAX_IMPLICIT_DELETE_BYTES + 1 * MIB  # An entry's budget for values.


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


def take_within_size[T](
    bytes_max: int, items: Sequence[T], size_of: Callable[[T], int]
) -> tuple[T, ...]:
    """Return the longest prefix of `items` that fits into `bytes_max`, but at least one item."""
    size = 0
    for count, item in enumerate(items):
        size += size_of(item)
        if count and size > bytes_max:
            return tuple(items[:count])
    return tuple(items)
