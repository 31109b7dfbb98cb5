"""Error codes, exit codes and exceptions.

    DkvError
    ├── Misconfigured          invalid configuration, detected before anything runs
    ├── FatalError             the node must exit; carries an `ExitCode`
    ├── LeaseLost              a lease, and with it a lock or leadership, may have expired
    ├── LockTimeout            a lock was not acquired in time; also a `TimeoutError`
    └── RequestError           a client request failed; carries a `Code`
        ├── Rejected           the request was not applied and never will be
        │   ├── ConditionFailed    the key was not at the expected revision
        │   ├── Compacted          the requested revision has been compacted
        │   ├── Denied             authentication or authorization failed
        │   ├── Unavailable        no node could serve the request before its deadline
        │   └── Invalid            the request is malformed or too large
        └── Uncertain          the request may or may not take effect

Any other exception that escapes from `dkv` is a bug.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, Literal, NamedTuple

from dkv._text.redaction import redact

# Whether a failed request took effect.
Applied = Literal["no", "yes", "unknown"]
# Whether to retry: never, at once on the same node, after a backoff, or on another node.
Retry = Literal["never", "same", "later", "other"]


class Code(IntEnum):
    """The result code of a request. Nodes exchange the number, and clients receive the name."""

    OK = 0
    INVALID = 1  # The operation's arguments contradict each other, or are unusable.
    TOO_LARGE = 2
    CONDITION_FAILED = 3
    SESSION_LOST = 4  # The client session has expired or was evicted.
    STALE_SEQUENCE = 5  # The client has already acknowledged the response for this sequence number.
    SEQUENCE_REUSED = 6  # A different write of the session had this sequence number.
    SEQUENCE_WINDOW = 7  # The session has too many unacknowledged writes.
    TOO_MANY_SESSIONS = 8
    RESULT_UNAVAILABLE = 9
    COMPACTED = 10
    FUTURE_REVISION = 11
    LEASE_NOT_FOUND = 12
    LEASE_EXISTS = 13
    LEASE_LIMIT_EXCEEDED = 14
    TXN_TOO_LARGE = 15
    DEFERRED = 16  # The write did not fit into its log entry. The gateway proposes it again.
    BAD_REQUEST = 20
    UNSUPPORTED = 21
    CERTIFICATE_REQUIRED = 22
    CERTIFICATE_REFUSED = 23
    CERTIFICATE_EXPIRED = 24
    DENIED = 25
    BUSY = 26
    BOOTSTRAPPING = 27
    NO_LEADER = 28
    NOT_LEADER = 29
    DISK_LOW = 30
    STOPPING = 31
    NOT_READY = 32
    TIMEOUT = 33
    CONNECTION_LOST = 34  # Set by the client if the connection closes after the request was sent.
    QUOTA_EXCEEDED = 35
    CHANGE_PENDING = 40  # Another membership change is in progress.
    MEMBER_EXISTS = 41
    MEMBER_NOT_FOUND = 42
    MEMBER_NOT_LEARNER = 43
    LEARNER_NOT_READY = 44
    QUORUM_AT_RISK = 45  # The membership change would leave too few healthy voters.
    MEMBER_NOT_ADDED = 46  # A node tried to join before an operator added it.
    DISK_ID_MISMATCH = 47
    TOO_MANY_MEMBERS = 48
    BAD_LEADER_TRANSFEREE = 49
    UPGRADE_REQUIRED = 50  # The joining node's version of dkv is too old.
    SINGLE_NODE_MODE = (
        51  # The only member is still configured to bootstrap a new cluster by itself.
    )


class Rule(NamedTuple):
    """How to react to an error code.

    Attributes:
        retry: Whether and how a client may send the same request again.
        summary: What went wrong, for errors that have no more specific description.
        advice: What the user can do about it, or "" if that is obvious.
    """

    retry: Retry
    summary: str
    advice: str = ""

    @property
    def message(self) -> str:
        """The error message to use if no details are known."""
        return self.describe("")

    def describe(self, detail: str) -> str:
        """Return an error message of the form "problem; advice".

        Args:
            detail: What went wrong, or "" for the summary. If it already has advice of its own
                after a semicolon, the standard advice is omitted.
        """
        problem = detail or self.summary
        if not self.advice or "; " in problem:
            return problem
        return f"{problem}; {self.advice}"


RULES: dict[Code, Rule] = {
    Code.INVALID: Rule("never", "invalid combination of arguments"),
    Code.TOO_LARGE: Rule("never", "key, value or request exceeds the node's size limit"),
    Code.CONDITION_FAILED: Rule("never", "key is not at the expected revision"),
    Code.SESSION_LOST: Rule(
        "never",
        "client session has expired or was evicted",
        "check whether the write was applied before you retry it",
    ),
    Code.STALE_SEQUENCE: Rule(
        "never",
        "cannot retry this write: the client has already acknowledged its response, so the "
        "result is no longer cached",
    ),
    Code.SEQUENCE_REUSED: Rule(
        "never", "sequence number was already used for a different write in this session"
    ),
    Code.SEQUENCE_WINDOW: Rule(
        "later",
        "too many unacknowledged writes in this session",
        "wait for responses before sending more",
    ),
    Code.TOO_MANY_SESSIONS: Rule(
        "later",
        "too many client sessions",
        "reuse one client per process, close unused clients, or give each application its own "
        "certificate name",
    ),
    Code.COMPACTED: Rule(
        "never", "requested revision has been compacted", "use a more recent revision"
    ),
    Code.FUTURE_REVISION: Rule("never", "requested revision does not exist yet"),
    Code.RESULT_UNAVAILABLE: Rule(
        "never",
        "transaction was applied, but its read results are no longer available",
        "read the keys again, and do not repeat the transaction",
    ),
    Code.LEASE_NOT_FOUND: Rule("never", "lease not found", "it may have expired or been revoked"),
    Code.LEASE_EXISTS: Rule("never", "lease already exists", "choose another lease ID"),
    Code.LEASE_LIMIT_EXCEEDED: Rule(
        "never",
        "too many leases, or too many keys attached to one lease",
        "revoke unused leases (see `dkvctl lease list`), and attach at most 4,096 keys, or 1 MiB "
        "of keys, to each",
    ),
    Code.TXN_TOO_LARGE: Rule(
        "never",
        "transaction is too large",
        "split it into smaller transactions, or delete large ranges outside a transaction",
    ),
    Code.NOT_READY: Rule(
        "other", "node is still starting or catching up", "retry shortly or use another node"
    ),
    Code.BAD_REQUEST: Rule("never", "malformed request"),
    Code.UNSUPPORTED: Rule(
        "never",
        "this version of dkv does not support the request",
        "check that all members have been upgraded",
    ),
    Code.CERTIFICATE_REQUIRED: Rule(
        "same", "connection is not authenticated", "present a client certificate, then retry"
    ),
    Code.CERTIFICATE_REFUSED: Rule(
        "never",
        "certificate was rejected",
        "ask the cluster's administrator for a valid certificate",
    ),
    Code.CERTIFICATE_EXPIRED: Rule(
        "never",
        "certificate has expired or is not valid yet",
        "renew it with `dkvctl certs renew NAME`, or check the node's clock",
    ),
    Code.DENIED: Rule("never", "permission denied"),
    Code.BUSY: Rule("later", "node is overloaded", "retry shortly"),
    Code.BOOTSTRAPPING: Rule(
        "other", "cluster is still bootstrapping", "make sure that all initial members are running"
    ),
    Code.NO_LEADER: Rule(
        "later",
        "no leader is available",
        "the cluster needs a quorum (a majority of its voting members). Run `dkvctl status`, and "
        "start or reconnect the members that are down",
    ),
    Code.NOT_LEADER: Rule(
        "same", "leader changed while the request was in flight", "retry the request"
    ),
    Code.DISK_LOW: Rule(
        "later",
        "write rejected because a node's disk is full or nearly full",
        "run `dkvctl status` to find the node, then free up space or enlarge its disk. Writes "
        "resume automatically. As a last resort, `dkvctl compact --keep N` discards old values, "
        "including the long history that reverts need",
    ),
    Code.QUOTA_EXCEEDED: Rule(
        "later",
        "write rejected because the storage quota is exceeded",
        "delete keys (`dkvctl df` shows usage by prefix), or raise --quota on every node",
    ),
    Code.STOPPING: Rule("other", "node is shutting down", "use another node"),
    Code.TIMEOUT: Rule("same", "request timed out", "it may or may not have been applied"),
    Code.CHANGE_PENDING: Rule(
        "later", "another membership change is in progress", "retry when it has finished"
    ),
    Code.MEMBER_EXISTS: Rule("never", "member already exists", "see `dkvctl member list`"),
    Code.MEMBER_NOT_FOUND: Rule("never", "member not found", "see `dkvctl member list`"),
    Code.MEMBER_NOT_LEARNER: Rule(
        "never",
        "member is not a learner",
        "only a learner that has joined the cluster can be promoted",
    ),
    Code.LEARNER_NOT_READY: Rule(
        "later",
        "learner has not caught up with the leader",
        "retry when `dkvctl member list` shows little or no lag",
    ),
    Code.QUORUM_AT_RISK: Rule(
        "never",
        "membership change would leave too few healthy voters for a quorum",
        "fix the unhealthy members first, or override this check with --force",
    ),
    Code.MEMBER_NOT_ADDED: Rule(
        "never", "node has not been added to the cluster", "run `dkvctl member add NAME` first"
    ),
    Code.DISK_ID_MISMATCH: Rule(
        "never",
        "member is registered with a different data directory",
        "restore its original data directory, or run `dkvctl member replace NAME`",
    ),
    Code.TOO_MANY_MEMBERS: Rule(
        "never", "cluster has reached its member limit", "remove a member first"
    ),
    Code.BAD_LEADER_TRANSFEREE: Rule(
        "later",
        "cannot transfer leadership to that member",
        "choose a healthy voter, or omit the name to let the leader choose",
    ),
    Code.UPGRADE_REQUIRED: Rule(
        "never",
        "node's version of dkv is too old for this cluster",
        "install the version that the other members run",
    ),
    Code.SINGLE_NODE_MODE: Rule(
        "never",
        "single-node cluster is not configured to accept more members",
        "see docs/operations/members.md for how to expand a single-node cluster",
    ),
    Code.CONNECTION_LOST: Rule(
        "same",
        "connection closed before the response arrived",
        "the request may or may not have been applied",
    ),
}

CODE_BY_NAME = {code.name.lower(): code for code in Code if code is not Code.DEFERRED}


class ExitCode(IntEnum):
    """Exit codes of a failed node. In addition, 0 is a clean stop, 1 a bug and 2 a usage error."""

    MISCONFIGURED = 10
    PORT_IN_USE = 11
    LOCKED = 12  # Another process uses the data directory.
    WRONG_DIRECTORY = 13  # The data directory is another node's or cluster's, or is too old.
    DISK_REPLACED = 14  # The cluster knows this member with a different data directory.
    CERTIFICATE = 15  # A certificate or key is missing or unusable.
    DISK_UNWRITABLE = 16
    STORAGE_FAULT = 17
    DIVERGED = 18  # The log or the state differs from the majority's.
    UPGRADE_REQUIRED = 19  # The data or the cluster requires a newer version of dkv.
    REMOVED = 21
    JOIN_REJECTED = 22
    FILES_CHANGED = 23  # Another program changed the data files while the node was running.


class DkvError(Exception):
    """The base of all exceptions that dkv raises on purpose."""


class Misconfigured(DkvError):
    """The configuration is invalid. The message explains what to change."""

    exit_code = ExitCode.MISCONFIGURED

    def __init__(self, *args: object) -> None:
        # These messages quote user input, which may be a secret passed to the wrong option.
        super().__init__(*(redact(arg) if isinstance(arg, str) else arg for arg in args))


# The remedy in errors about corrupt or lost data.
REPLACE_MEMBER_ADVICE = (
    "Keep the data directory for inspection. If the cluster still has quorum, replace this member "
    "with `dkvctl member replace NAME`"
)


class FatalError(DkvError):
    """The node must exit with `exit_code`, and must not vote until the cause has been fixed."""

    def __init__(self, exit_code: ExitCode, message: str) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class EvictedError(FatalError):
    """The cluster will never accept this data directory as a member.

    Either the member was removed, or an initial member lost its data and started with an empty
    directory. The node can archive its files and join again with a new data directory.
    """


class LeaseLost(DkvError):
    """A lease is gone, or was not renewed in time and may expire at any moment."""


class LockTimeout(DkvError, TimeoutError):
    """A `with` statement did not acquire its lock within the lock's `timeout`."""


class RequestError(DkvError):
    """A request failed.

    Attributes:
        code: The error code.
        name: The code's name as the node sent it. A newer node may send a name that this library
            does not know.
        applied: Whether the request took effect: "no", "yes" or "unknown".
        leader: The leader that the node reported, or "".
        retry: Whether the request may be sent again: "never", to the "same" node, "later", or to
            an "other" node.
        txn_index: For a transaction, the zero-based index of the rejected operation in its branch.
    """

    txn_index: int | None = None

    def __init__(self, code: Code, message: str, applied: Applied = "no", leader: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.name = code.name.lower()
        self.applied = applied
        self.leader = leader
        self.retry: Retry = RULES[code].retry

    def __reduce__(self) -> tuple[object, ...]:
        # Process pools pickle exceptions. By default, only the message would reach `__init__`.
        return type(self), (self.code, str(self)), self.__dict__


class Rejected(RequestError):
    """The request was not applied and never will be."""


class ConditionFailed(Rejected):
    """The key was not at the expected revision.

    Attributes:
        mod_revision: The key's actual revision, or 0 if the key does not exist.
    """

    mod_revision = 0


class Compacted(Rejected):
    """The requested revision has been compacted.

    Attributes:
        oldest_revision: For a watch, a diff or a revert, the oldest revision from which it would
            succeed. It is 0 if the cluster's data was rolled back.
    """

    oldest_revision = 0


class Denied(Rejected):
    """The certificate is missing, untrusted or expired, or lacks the required permission."""


class Unavailable(Rejected):
    """No node could serve the request before its deadline. The request will not be applied."""


class Invalid(Rejected):
    """The request is malformed, too large or unsupported. A retry would fail in the same way."""


class Uncertain(RequestError):
    """The request may have been applied, may be applied later, or may never be applied.

    Read the key to find out. If the read does not show the write, the write can still be applied
    later. If the write was conditional on the key's revision (`expected`), you can safely repeat
    it with the same condition, because at most one of the two attempts can succeed.

    A call that takes several requests, such as `delete_prefix`, also raises this if it fails after
    it has changed something. The message then says how far it came, and `__cause__` is the error of
    the request that failed.
    """


_DENIED_CODES = (
    Code.CERTIFICATE_REQUIRED,
    Code.CERTIFICATE_REFUSED,
    Code.CERTIFICATE_EXPIRED,
    Code.DENIED,
)
_INVALID_CODES = (
    Code.INVALID,
    Code.TOO_LARGE,
    Code.BAD_REQUEST,
    Code.UNSUPPORTED,
    Code.SEQUENCE_REUSED,
)
_CLASS_BY_CODE: dict[Code, type[Rejected]] = {
    **{code: Unavailable for code, rule in RULES.items() if rule.retry != "never"},
    **dict.fromkeys(_DENIED_CODES, Denied),
    **dict.fromkeys(_INVALID_CODES, Invalid),
    Code.TXN_TOO_LARGE: Invalid,
    Code.CONDITION_FAILED: ConditionFailed,
    Code.COMPACTED: Compacted,
}


_RETRYABLE: tuple[Retry, ...] = ("same", "later", "other")
_APPLIED_VALUES: tuple[Applied, ...] = ("no", "yes", "unknown")


def request_error(code: Code, message: str, applied: Applied, leader: str = "") -> RequestError:
    """Build the exception for a failed request. `RequestError` describes the arguments.

    Returns:
        The kind of `Rejected` that matches the code if `applied` is "no", otherwise `Uncertain`.
    """
    if applied != "no":
        return Uncertain(code, message, applied, leader)
    return _CLASS_BY_CODE.get(code, Rejected)(code, message, applied, leader)


@contextmanager
def after_change(progress: str) -> Iterator[None]:
    """Keep a failure in a later step of a call from claiming that the whole call had no effect.

    Args:
        progress: What the earlier steps have changed, such as "deleting 5 keys". If it is empty,
            they have changed nothing, and errors pass unchanged.

    Raises:
        Uncertain: The block raised a `RequestError`, which becomes the cause and lends its code.
    """
    try:
        yield
    except RequestError as error:
        if not progress:
            raise
        partial = Uncertain(
            error.code, f"failed after {progress}: {error}", "unknown", error.leader
        )
        partial.name = error.name
        partial.retry = error.retry
        raise partial from error


@contextmanager
def before_write(will_write: bool = True) -> Iterator[None]:
    """Make the denial of a read advise write access, if the read only prepares a write.

    The node has seen only the read, so following its hint would lead to the next denial.
    """
    try:
        yield
    except Denied as error:
        if will_write:
            message = str(error).replace(" --read ", " --write ")
            message = message.replace(" role grant -- ", " role grant --write -- ")
            error.args = (message, *error.args[1:])
        raise


def parse_error(fields: dict[str, Any]) -> RequestError:
    """Build the exception for the `error` map of a response.

    An unknown code from a newer node is treated as BUSY if the response allows a retry, and as
    BAD_REQUEST otherwise.
    """
    name = str(fields.get("code", ""))
    retry = fields.get("retry", "never")
    fallback_code = Code.BUSY if retry in _RETRYABLE else Code.BAD_REQUEST
    code = CODE_BY_NAME.get(name, fallback_code)
    applied: Applied = fields.get("applied", "unknown")
    if applied not in _APPLIED_VALUES:
        applied = "unknown"
    error = request_error(code, fields.get("message", RULES[code].message), applied)
    error.leader = fields.get("leader", "")
    if name not in CODE_BY_NAME:
        error.name = name
        error.retry = retry if retry in _RETRYABLE else "never"
    if isinstance(error, ConditionFailed):
        error.mod_revision = fields.get("mod_revision", 0)
    if isinstance(error, Compacted):
        error.oldest_revision = fields.get("oldest_revision", 0)
    error.txn_index = fields.get("txn_index")
    return error
