"""The JSON payloads of the dashboard's event stream, which `page/store.js` consumes.

A `TypedDict` is serialized as an object. A `NamedTuple` is serialized as an array, so its field
order matters. Three field names recur:

- `author`: who made a change.
- `problem`: an error message. If a table cannot be read, this is its only field. A key tree
  that was read in part has both a problem and rows.
"""

from typing import NamedTuple, TypedDict

# Bytes as a string if they are valid UTF-8, and otherwise as {"base64": ...}.
JsonBytes = str | dict[str, str]


class CertificateExpiry(TypedDict):
    """The first to expire of a node's own certificates and its CA."""

    name: str  # Such as "server certificate".
    expires_at_ms: int
    expires_soon: bool


class NodeSummary(TypedDict):
    """The state of one node."""

    name: str
    address: str
    version: str  # Empty until the node has reported its status.
    disk_free_bytes: int | None  # None until the node has reported its status.
    certificate: CertificateExpiry | None  # None if the node runs with --insecure.
    up: bool
    denied: str  # Why the node rejects the dashboard's certificate, if it does.
    is_log_denied: bool  # Whether that certificate lacks permission to read the Raft log.
    role: str
    term: int
    applied: int  # The applied index.
    lag_entries: int | None
    log_bytes: int | None
    live_bytes: int
    quota_bytes: int  # 0 if there is no quota.
    state_bytes: int | None
    leases: int
    actors: list[float]  # The fraction of time that each of the node's four actors was busy.
    problem: str
    uncommitted: int  # The number of entries after the commit index.
    unapplied: int  # The number of committed entries after the applied index.
    warnings: list[str]  # The options in which this node differs from another.


class LogProgress(NamedTuple):
    """How much of the log a node has persisted and applied."""

    persisted_index: int
    applied_index: int


class LeaderPeriod(TypedDict):
    """An interval, in Unix milliseconds, in which the term and the leader did not change."""

    term: int
    leader: str  # Empty if there was no leader.
    since: int
    until: int | None  # None for the current period.


class PlotSample(NamedTuple):
    """The throughput, write latency and lag during one second. Unknown values are None."""

    time_s: int
    commands_per_s: int | None
    p50_ms: float | None
    p99_ms: float | None
    max_lag_entries: int | None


class LogRow(NamedTuple):
    """One command in the Raft log, together with the metadata of its log entry."""

    log_index: int
    term: int
    position: int  # The command's position within the entry.
    op: str
    key: JsonBytes | None
    author: str
    revision: int
    value_bytes: int | None
    proposed_at_ms: int
    latency_ms: float | None
    error_code: str
    detail: JsonBytes | None  # The description of an access control change.


class KeyRow(NamedTuple):
    """A key in the key tree. `name` is the full key in base64."""

    name: str
    revision: int
    has_lease: bool


class FolderRow(NamedTuple):
    """A common prefix in the key tree. `name` is the full prefix in base64."""

    name: str


class TreeListing(TypedDict, total=False):
    """One page of the key tree."""

    rows: list[KeyRow | FolderRow]
    next: str | None  # The name of the next page's first row.
    partial: bool  # Whether the user's permissions may hide keys.
    problem: str


class LeaseRow(TypedDict):
    """A lease."""

    lease: str | None  # The id in hexadecimal.
    ttl_ms: int
    remaining_ms: int  # The time until the lease expires.
    owner: str
    count: int  # The number of attached keys.
    keys: list[JsonBytes]  # At most the first key.


class ContenderRow(TypedDict):
    """A client that holds a lock or waits for it."""

    key: JsonBytes
    author: str | None
    token: int | None  # The fencing token, which is the key's create revision.
    revision: int
    value: str | None  # The start of the value, or None if the value is not valid UTF-8.
    value_bytes: int


class HeldSince(TypedDict):
    """When the holder acquired a lock."""

    timestamp_ms: int
    is_exact: bool  # If false, this is when it joined the queue, and it may have waited.


class LockRow(TypedDict):
    """A lock or an election."""

    name: JsonBytes
    queue: list[ContenderRow]  # The holder and the first waiters. Empty if the holder is unknown.
    count: int  # The number of contenders.
    held_since: HeldSince | None  # None if unknown.


class LeaseTables(TypedDict, total=False):
    """The leases and locks. A `more_*` flag means that the list may be incomplete."""

    rows: list[LeaseRow]
    locks: list[LockRow]
    more_leases: bool
    more_locks: bool
    problem: str


class RoleRow(TypedDict, total=False):
    """One permission of a role. A role without permissions has only a name."""

    name: str
    range: str  # A description of the keys.
    write: bool
    author: str
    timestamp_ms: int


class UserRow(TypedDict):
    """A user, without the password hash."""

    name: str
    roles: list[str]
    has_password: bool
    author: str
    timestamp_ms: int


class RevocationRow(TypedDict):
    """The revocation of a principal's certificates up to a serial number."""

    name: str
    serial: int
    has_key: bool  # Whether a public key is revoked as well.
    author: str
    timestamp_ms: int


class AccessTables(TypedDict, total=False):
    """The access control rules. The lists may be truncated, whereas the counts are totals."""

    users: list[UserRow]
    user_count: int
    roles: list[RoleRow]
    role_count: int
    revoked: list[RevocationRow]
    revoked_count: int
    problem: str


class PauseSummary(TypedDict):
    """A pause that is in effect."""

    author: str
    until_ms: int | None


class RecipeRow(TypedDict, total=False):
    """A queue or a schedule. If it cannot be read, it has only a name and a problem.

    In this and the next three types, all text except names is escaped for display.
    """

    name: JsonBytes
    problems: list[str]  # What its `check` command would report.
    pause: PauseSummary | None


class QueueRow(RecipeRow, total=False):
    """A work queue."""

    waiting: int
    running: int
    delayed: int
    dead: int
    failing: int
    oldest_age_ms: int | None
    longest_running_ms: int | None


class ScheduleRow(RecipeRow, total=False):
    """A scheduled task."""

    schedule: str
    outcome: str | None  # That of its latest run.
    started_at_ms: int | None
    requested_by: str | None
    next_due_at_ms: int | None


class FailureRow(TypedDict):
    """A dead letter, or the latest failed attempt of a job or a schedule."""

    name: JsonBytes
    job_id: str  # Empty for a schedule.
    is_dead: bool
    time_ms: int
    attempts: int | None
    error: str
    location: str
    host: str


class JobTables(TypedDict, total=False):
    """The queues and schedules. The lists may be truncated, whereas the counts are totals."""

    queues: list[QueueRow]
    queue_count: int
    schedules: list[ScheduleRow]
    schedule_count: int
    failures: list[FailureRow]
    is_loading: bool  # Whether there may be more, which have not been found or read yet.
    is_restricted: bool  # Whether missing permissions may hide some.
    problem: str


class Update(TypedDict, total=False):
    """One event of the stream. Unchanged fields are omitted."""

    now: int  # The server's clock, in Unix milliseconds.
    whole: bool  # Marks the first update of a stream, which replaces the browser's state.
    token: str  # The CSRF token. Empty if writes are disabled.
    cluster_name: str  # Empty if unknown.
    nodes: list[NodeSummary]
    terms: list[LeaderPeriod]
    samples: list[PlotSample]  # Samples to append.
    rows: list[LogRow]  # Log rows to append.
    skipped: int  # The number of log rows that did not fit into the update.
    cleared: bool  # The browser must discard its earlier log rows.
    log_read: bool  # The server has finished loading the log.
    marks: dict[str, LogProgress]  # By node name. Drawn as replication marks in each log row.
    tree: TreeListing
    jobs: JobTables
    leases: LeaseTables
    access: AccessTables
