"""The table of all operations that clients may ask for: arguments with their limits, required role,
what they touch, form of the result.

Nodes check operations with it (`dkv.protocol.validation`). docs/protocol.md explains what they do, and a
test compares its tables with this one.

An operation is an array: its name, then its arguments in the order of the table. Arguments that are
left out at the end, or nil, have their default.
"""

from collections.abc import Callable
from enum import Enum, IntEnum
from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.limits import (
    DEFAULT_LIST_LIMIT,
    INT_MAX,
    MAX_HISTORY_LIMIT,
    MAX_LEASE_ID,
    MAX_LEASE_TTL_MS,
    MAX_LIST_LIMIT,
    MAX_NAME_BYTES,
    MAX_RANGE_DELETE_KEYS,
    MAX_SPACE_DEPTH,
    MAX_TAIL_ENTRIES,
    MAX_TAIL_WAIT_MS,
    MAX_WATCH_EVENTS,
    MAX_WATCH_WAIT_MS,
)
from dkv.release import BOOTSTRAP_LEVEL, FEATURE_LEVEL_3, FEATURE_LEVEL_4, TXN_LEVEL


class Role(IntEnum):
    """The rights that a certificate gives. Each role includes the rights of those before it."""

    GUEST = 0
    READER = 1
    WRITER = 2
    ADMIN = 3


class Scope(Enum):
    """What an argument names, or an operation touches beside its arguments. A write needs a grant
    to write it, a read one to read it (`dkv.kv.access`)."""

    NOTHING = "no key"
    KEY = "the key"  # with a stamp it is longer, and so has the same prefixes
    RANGE = "the keys from here to the next argument"
    PREFIX = "the keys with this prefix"
    SOURCE = "the keys with this prefix, which are only read unless the last argument is true"
    LEASE = "the lease"
    BODY = "what the compares and both branches touch"
    ALL = "all keys"


class Argument(NamedTuple):
    """An argument of an operation. Without a default it may be absent; then it is None.

    `limit` and `least` are bounds: of the value of an int, of the bytes of a bin or str. `level` is
    the feature level that all members must have before the argument may be used. Every
    bin must say what it `touches`."""

    name: str
    type: Any  # bytes, int, str or bool
    maximum: int | str = INT_MAX  # a number, or the name of a field of ClusterLimits
    default: Any = None
    minimum: int = 0
    required: bool = False
    level: int = BOOTSTRAP_LEVEL
    scope: Scope | None = None


class OperationKind(NamedTuple):
    """One kind of operation.

    `route` says which part of the cluster answers: `write` operations go through the log, `read`
    operations to a state machine, `here` operations to the gateway of the node that was asked, and
    `lead` operations to the leader's consensus actor. `returns` is the form of the result: one
    value (`int`), an array of parts in this order (`[deleted int, more bool]`), or a map
    (`{leader str, term int}`). `level` is the feature level that all members must have before the
    operation may be used. If no argument touches anything, `touches` must say NOTHING or ALL."""

    name: str
    route: str
    role: Role
    arguments: tuple[Argument, ...]
    returns: str
    needs_space: bool = False  # refused while disks are low
    is_sequenced: bool = False  # in a session it has a sequence number, and is executed once
    allows_nodes: bool = False  # allowed with a node's certificate, and with an admin's
    is_long_poll: bool = False  # it may wait for news, so a long duration does not count as slow
    level: int = BOOTSTRAP_LEVEL
    weight: int = 0  # work that its size does not show, in operations: part of a request's cost
    scope: Scope | None = None

    @property
    def is_mutation(self) -> bool:
        """Whether it may change something. If so, a lost answer leaves the outcome unknown."""
        return self.route == "write" or (self.route == "lead" and self.name != "member_list")


class InvalidRequestError(Exception):
    """An operation or a message is refused: the error code, and a sentence that says what is
    wrong."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


def _plain(*fields: Any, **more: Any) -> Argument:
    """Return an argument that names no key, or none beyond those of the others."""
    return Argument(*fields, **more)._replace(scope=Scope.NOTHING)


_COSTLY = 255  # the leader works on it, or its answer is large
_KEY = Argument("key", bytes, "key_bytes_max", minimum=1, required=True, scope=Scope.KEY)
_VALUE = _plain("value", bytes, "value_bytes_max", required=True)
_EXPECTED = Argument("expected", int)
_START = Argument("start", bytes, "key_bytes_max", b"", scope=Scope.RANGE)
_END = _plain("end", bytes, "key_bytes_max", b"")  # empty: no end
_SESSION = Argument("session", int, minimum=1, required=True)
_REVISION = Argument("revision", int, default=0)
_SERIALIZABLE = Argument("serializable", bool, default=False)
_NAME = Argument("name", str, MAX_NAME_BYTES, minimum=1, required=True)
_PEER = Argument("peer_address", str, 300, "")
_CLIENT = Argument("client_address", str, 300, "")
_FORCE = Argument("force", bool, default=False)
_WRITE = Argument("write", bool, default=False)
_LEASE = Argument("lease", int, MAX_LEASE_ID, minimum=1, required=True, scope=Scope.LEASE)
_ANY_LEASE = Argument("lease", int, MAX_LEASE_ID, 0, scope=Scope.LEASE)
_TOKEN = _plain("token", bytes, 2 * 4096, b"")
_BODY = Argument("body", bytes, "request_bytes_max", required=True, scope=Scope.BODY)
_OUTCOME = "[succeeded bool, results array, revision int, changes int]"
_ROWS = "[rows array, token bin]"
_MEMBERS = (
    "{leader str, term int, index int, pending bool, commit int, level int, removed array, "
    "members array}"
)


def _flags(*names: str) -> list[Argument]:
    return [Argument(name, bool, default=False, level=TXN_LEVEL) for name in names]


def _route(route: str, **usual: Any) -> Callable[..., OperationKind]:
    """Return a function that makes the operations of a route from name, arguments, and the fields
    of `OperationKind` that are not as `usual`."""

    def make(name: str, *arguments: Argument, **fields: Any) -> OperationKind:
        return OperationKind(name, route, arguments=arguments, **usual | fields)

    return make


_write = _route("write", role=Role.WRITER, returns="int", is_sequenced=True)
_read = _route("read", role=Role.READER)
_session = _route("write", role=Role.WRITER, returns="nil", scope=Scope.NOTHING)
_access = _route(
    "write",
    role=Role.ADMIN,
    returns="bool",
    is_sequenced=True,
    level=FEATURE_LEVEL_3,
    scope=Scope.NOTHING,
)
_here = _route("here", role=Role.READER, scope=Scope.NOTHING)
_lead = _route("lead", role=Role.ADMIN, returns=_MEMBERS, weight=_COSTLY, scope=Scope.NOTHING)

_OPERATIONS = (
    _write(
        "put",
        _KEY,
        _VALUE,
        _EXPECTED,
        _ANY_LEASE._replace(level=TXN_LEVEL),
        *_flags("keep_lease", "keep_value", "stamp"),
        needs_space=True,
    ),
    _write("delete", _KEY, _EXPECTED),
    _write(
        "delete_range",
        _START,
        _END,
        Argument("limit", int, MAX_RANGE_DELETE_KEYS, MAX_RANGE_DELETE_KEYS, 1),
        returns="[deleted int, more bool]",
        weight=3,
    ),
    _write(
        "compact",
        Argument("revision", int),
        Argument("keep", int),
        returns="[compacted int]",
        role=Role.ADMIN,
        scope=Scope.NOTHING,  # leaders ask for it too, under no name
    ),
    _write("txn", _BODY, returns=_OUTCOME, level=TXN_LEVEL),
    _write(
        "add",
        _KEY,
        Argument("by", int, default=1, minimum=-INT_MAX - 1),
        needs_space=True,
        level=TXN_LEVEL,
    ),
    _write(
        "copy",
        _KEY._replace(name="prefix", scope=Scope.SOURCE),
        _KEY._replace(name="to", scope=Scope.PREFIX),
        *_flags("move"),
        needs_space=True,
        level=TXN_LEVEL,
    ),
    _write(
        "grant", _LEASE, Argument("ttl_ms", int, MAX_LEASE_TTL_MS, required=True), level=TXN_LEVEL
    ),
    _write("revoke", _LEASE, level=TXN_LEVEL, weight=15),
    _write("renew", _LEASE, is_sequenced=False, level=TXN_LEVEL),
    _session("open_session", returns="[session int, ttl_ms int]"),
    _session("keep_alive", _SESSION),
    _session("close_session", _SESSION),
    _access("access_grant", _NAME, _plain("prefix", bytes, "key_bytes_max", b""), _WRITE),
    _access("access_remove", _NAME, _plain("prefix", bytes, "key_bytes_max"), _WRITE),
    _access("access_forget", _NAME),
    _access("access_require", Argument("on", bool, required=True)),
    _access(
        "access_revoke",
        _NAME,
        Argument("serial", int, INT_MAX - 1, required=True),  # see `NO_CERTIFICATE`
        Argument("until", int, required=True),
        _plain("key", bytes, 32, b"", 32),
    ),
    _access(
        "access_unrevoke",
        _NAME,
        Argument("serial", int, required=True),
        _NAME._replace(name="author"),
        _plain("key", bytes, 32, b"", 32),
        level=FEATURE_LEVEL_4,
    ),
    _access(
        "access_user",
        _NAME,
        Argument("role", str, 16, ""),  # empty: remove the user
        Argument("password", str, 128),  # a hash; empty: none; nil: as before
    ),
    _access(
        "access_token_key",
        _NAME,
        _plain("password_id", bytes, 32, minimum=32, required=True),
        _plain("public_key", bytes, 32, minimum=32, required=True),
        returns="nil",
        is_sequenced=False,
        level=FEATURE_LEVEL_4,
    ),
    _write("begin", returns="nil", level=FEATURE_LEVEL_3, role=Role.ADMIN, scope=Scope.NOTHING),
    _read(
        "access",
        _SERIALIZABLE,
        returns="{required bool, names array, revoked array, users array, version int}",
        level=FEATURE_LEVEL_3,
        scope=Scope.NOTHING,
    ),
    _read(
        "get",
        _KEY,
        _SERIALIZABLE,
        _REVISION._replace(level=TXN_LEVEL),
        returns="[value bin, key_revision int, created int, version int, author str, wall int, "
        "lease int]",
    ),
    _read(
        "list",
        _START,
        _END,
        Argument("limit", int, MAX_LIST_LIMIT, DEFAULT_LIST_LIMIT, 1),
        _TOKEN,
        _REVISION,
        Argument("keys_only", bool, default=False),
        Argument("count_only", bool, default=False),
        _SERIALIZABLE,
        *_flags("full", "total"),
        returns="[items array, count int, token bin, total int, newest int]",
    ),
    _read("read", _BODY, _SERIALIZABLE, returns=_OUTCOME, level=TXN_LEVEL),
    _read(
        "watch",
        _START,
        _END._replace(maximum=4096 + 1),  # the end of the longest key's range
        _REVISION,
        _plain("cursor", bytes, 64, b""),
        Argument("wait_ms", int, MAX_WATCH_WAIT_MS, 0),
        Argument("limit", int, MAX_WATCH_EVENTS, 1_000, 1),
        Argument("only", str, 16, ""),
        *_flags("previous"),
        Argument("access", int, default=0, level=FEATURE_LEVEL_3),  # it adds a part to the result
        returns="[events array, cursor bin, through int, whole bool]",
        is_long_poll=True,
        level=TXN_LEVEL,
    ),
    # It writes no entry, but a message of a session may carry it into the log, where all members
    # must refuse it with the same code. So it has a level.
    _here("withdraw", Argument("id", int, required=True), returns="bool", level=FEATURE_LEVEL_3),
    _read(
        "history",
        _KEY,
        Argument("limit", int, MAX_HISTORY_LIMIT, 100, 1),
        _TOKEN,
        _SERIALIZABLE,
        returns="[versions array, token bin]",
        level=TXN_LEVEL,
    ),
    _read(
        "leases",
        _ANY_LEASE._replace(scope=Scope.NOTHING),
        _TOKEN,
        _SERIALIZABLE,
        returns=_ROWS,
        level=TXN_LEVEL,
        scope=Scope.NOTHING,  # it shows only keys that the caller may read
    ),
    _read(
        "hash",
        Argument("index", int, default=0),
        _SERIALIZABLE,
        returns="[index int, hash str]",
        scope=Scope.ALL,  # a short value can be guessed from two hashes
    ),
    _read(
        "snapshot",
        _REVISION,
        *[Argument(name, int, default=0) for name in ("after", "index", "compacted")],
        _plain("cluster", bytes, 16, b""),
        _SERIALIZABLE,
        returns="[versions array, next int, of map]",
        role=Role.ADMIN,
        scope=Scope.ALL,
    ),
    _read(
        "space",
        Argument("prefix", bytes, "key_bytes_max", b"", scope=Scope.PREFIX),
        Argument("depth", int, MAX_SPACE_DEPTH, 1),
        _plain("token", bytes, 64, b""),
        _SERIALIZABLE,
        returns=_ROWS,
    ),
    _here(
        "members",
        returns="{node str, leader str, term int, members array, limits map, cluster bin}",
    ),
    _here(
        "status",
        returns="{node map, gateway map, consensus map, log map, machine map}",
        weight=_COSTLY,
    ),
    _here(
        "tail",
        # `after_term`, `settled` and `committed` are ignored. They keep their positions.
        *[Argument(name, int, default=0) for name in ("after", "after_term", "settled")],
        Argument("limit", int, MAX_TAIL_ENTRIES, MAX_TAIL_ENTRIES, 1),
        Argument("wait_ms", int, MAX_TAIL_WAIT_MS, 0),
        _plain("prefix", bytes, "key_bytes_max"),
        Argument("author", str, MAX_NAME_BYTES),
        Argument("brief", bool, default=False),
        Argument("committed", bool, default=False),
        returns="{items array, after int, first int, applied int, cluster bin, role str, "
        "leader str, term int, last int, saved int, commit int, after_term int, settled int}",
        role=Role.ADMIN,
        is_long_poll=True,
        weight=_COSTLY,
        scope=Scope.ALL,
    ),
    _lead("member_list", role=Role.READER),
    _lead("member_add", _NAME, _PEER, _CLIENT, Argument("learner", bool, default=False)),
    _lead("member_remove", _NAME, _FORCE),
    _lead("member_promote", _NAME, _FORCE),
    _lead("member_replace", _NAME),
    _lead("member_update", _NAME, _PEER, _CLIENT, _plain("certificate", bytes, 4096, b"")),
    _lead("leader_transfer", Argument("name", str, MAX_NAME_BYTES, ""), returns="{leader str}"),
    _lead(
        "join",
        _NAME,
        Argument("disk", int, minimum=1, required=True),
        _PEER,
        _CLIENT,
        Argument("level", int, default=BOOTSTRAP_LEVEL),
        role=Role.GUEST,
        allows_nodes=True,
        weight=16 * _COSTLY,  # the key of a node that was never invited may ask for it
    ),
    _here(
        "introduce",
        returns="{authority bin, token str, names array, salt bin, limits map, members array, "
        "open bool, backup bin}",
        role=Role.GUEST,
        allows_nodes=True,
    ),
    _here(
        "present",
        _plain("certificate", bytes, 4096, minimum=1, required=True),
        returns="{name str, role str, not_after int}",
        role=Role.GUEST,
        weight=31,  # a signature is checked
    ),
)
OPERATIONS: dict[str, OperationKind] = {operation.name: operation for operation in _OPERATIONS}
_DEFAULTS = {
    kind.name: {each.name: each.default for each in kind.arguments} for kind in _OPERATIONS
}


def operation(name: str, /, **arguments: Any) -> tuple[Any, ...]:
    """Return an operation as it is sent: `operation("put", key=b"k", value=b"v")`. Arguments that
    are None have their default. Raises `TypeError` for an unknown argument."""
    values = [arguments.pop(each.name, None) for each in OPERATIONS[name].arguments]
    if arguments:
        raise TypeError(f"{name} has no argument {', '.join(arguments)}")
    while values and values[-1] is None:
        values.pop()
    return name, *values


def named_arguments(op: tuple[Any, ...]) -> dict[str, Any]:
    """Return the arguments of an operation by name, defaults included. The operation must have been
    checked."""
    defaults = _DEFAULTS[op[0]]
    found = defaults.copy()
    for name, value in zip(defaults, op[1:], strict=False):
        if value is not None:
            found[name] = value
    return found


def end_of_prefix(prefix: bytes) -> bytes:
    """Return the first key after all keys that begin with `prefix`, or b"" if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else b""


def check_range(start: bytes, end: bytes) -> None:
    """Raise `InvalidRequestError` if no key can be in this range."""
    if end and end <= start:
        raise InvalidRequestError(Code.BAD_REQUEST, "`end` must be beyond `start`")
