"""The limits of the etcd port, beyond those of the node to which it passes its calls."""

from dkv._limits import KIB, MAX_VALUE_BYTES, MIB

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
