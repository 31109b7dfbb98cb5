"""The base class of operations, and the metadata that describes them.

`ops.py` declares the operations with these types. Validation, access control and routing are all
driven by the metadata, so that they cannot overlook a new operation.

The metadata also states the feature level that an operation, an argument or a choice requires, and
the level from which a transaction may contain it. The default requirement is BOOTSTRAP_LEVEL, the
lowest level, which every cluster meets.
"""

import re
from enum import Enum, IntEnum
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self, get_args, get_origin

from msgspec import Struct, structs

from dkv._limits import INT_MAX
from dkv._release import BOOTSTRAP_LEVEL

# An operation in wire format: an array of its name and its arguments. It may be invalid.
RawOp = tuple[Any, ...]

# Where an operation is executed. "write": on every replica, through the Raft log. "read": in one
# node's state machine. "local": on the node that received it. "leader": on the Raft leader.
Route = Literal["write", "read", "local", "leader"]


class BuiltInRole(IntEnum):
    """The built-in role that a certificate carries, or that an operation needs."""

    NONE = 0
    BACKUP = 1
    READER = 2
    WRITER = 3
    ADMIN = 4

    @property
    def label(self) -> str:
        """The role's name in the client protocol and in error messages."""
        return "client" if self is BuiltInRole.NONE else self.name.lower()

    @classmethod
    def from_label(cls, label: str) -> BuiltInRole:
        """Return the role with this `label`."""
        return cls.NONE if label == cls.NONE.label else cls[label.upper()]


class Scope(Enum):
    """The data that an argument or operation accesses, and that the caller needs permission for."""

    NOTHING = "no key"
    KEY = "this key"
    RANGE = "the keys from this argument up to the argument `end`"
    PREFIX = "the keys with this prefix"
    SOURCE = "the keys with this prefix, which are only read unless the argument `move` is true"
    LOCK = "the keys of the lock with this name, which start with the name and a slash"
    LEASE = "this lease"
    BODY = "everything that the compares and both branches of this transaction access"
    ALL = "all keys"


class Choice(NamedTuple):
    """One of the values of an enumerated argument, and the feature level that enables it."""

    value: str
    level: int = BOOTSTRAP_LEVEL


class Rules(NamedTuple):
    """`Annotated` metadata for a field of an operation. See `Argument` for the attributes."""

    minimum: int = 0
    maximum: int | str = INT_MAX
    level: int = BOOTSTRAP_LEVEL
    scope: Scope | None = None
    txn_level: int | None = BOOTSTRAP_LEVEL
    choices: tuple[Choice, ...] = ()


class Argument(NamedTuple):
    """The description of one argument of an operation.

    Attributes:
        name: The name of the field.
        type: bytes, int, str or bool.
        maximum: The highest value of an int, or the greatest length of bytes or str. A string
            refers to the field of `RequestLimits` that holds the number.
        default: The value to use if the argument is omitted or nil.
        minimum: The lowest value, or the smallest length.
        required: Whether the argument must be present.
        level: The cluster feature level that enables the argument.
        scope: The data that the argument refers to. To be safe, access control treats a bytes
            argument without a scope as accessing all keys.
        txn_level: The feature level from which it may be set inside a transaction, or None if it
            may not. The argument and its operation must be enabled as well.
        choices: If not empty, the only values that the argument may have.
    """

    name: str
    type: Any
    maximum: int | str = INT_MAX
    default: Any = None
    minimum: int = 0
    required: bool = False
    level: int = BOOTSTRAP_LEVEL
    scope: Scope | None = None
    txn_level: int | None = BOOTSTRAP_LEVEL
    choices: tuple[Choice, ...] = ()


class OperationKind(Struct, frozen=True):
    """The description of one operation.

    Attributes:
        route: Where the operation is executed.
        role: Who may use it, given permission for its keys. ADMIN: admins. WRITER: those who may
            write any key. Otherwise everyone who is authenticated.
        returns: The type of the result, or None if it is always nil.
        needs_space: Whether the operation is rejected while disk space is low.
        is_sequenced: Whether it can have a sequence number in a client session, which ensures
            that it is executed at most once.
        allows_nodes: Whether it is meant for node certificates. Admins may use it too.
        allows_backup: Whether the backup role may use it, although `role` is ADMIN.
        allows_overload: Whether only its connection's limit applies to it, and not those of its
            principal and of the node.
        allows_stale_access: Whether a node serves it while catching up, although its own access
            rules, which authorize it, may then be far out of date.
        is_long_poll: Whether it may wait for changes, so that a long duration is normal.
        is_question: Whether it waits for the consensus actor although its route is "local", and so
            counts as in flight.
        is_renewal: Whether a lease expires if it is delayed. It overtakes its principal's other
            requests, and may use reserve capacity.
        is_reproposed: Whether a node proposes this write again if it may be lost, even without a
            session, because applying it twice is harmless.
        is_speculated: Whether a leader executes this read while it confirms its leadership, if no
            other read is in the batch.
        is_read_only: Whether it changes nothing, although its route is "leader".
        reads_log: Whether it reveals log entries, although its route is "local". It then needs a
            bootstrapped cluster, and a read barrier before it is authorized.
        level: The cluster feature level that enables the operation.
        txn_level: The feature level from which a transaction may contain the operation, or None if
            it may not. The operation must be enabled as well.
        weight: Extra cost for fair scheduling, where a small `put` or `get` operation costs 1.
        scope: NOTHING or ALL, if no argument has a scope. Otherwise None.
        name: The name on the wire. `ops.register` derives it from the class.
        arguments: The arguments in wire order. `ops.register` derives them from the fields.
    """

    route: Route
    role: BuiltInRole
    returns: type | None
    needs_space: bool = False
    is_sequenced: bool = False
    allows_nodes: bool = False
    allows_backup: bool = False
    allows_overload: bool = False
    allows_stale_access: bool = False
    is_long_poll: bool = False
    is_question: bool = False
    is_renewal: bool = False
    is_reproposed: bool = False
    is_speculated: bool = False
    is_read_only: bool = False
    reads_log: bool = False
    level: int = BOOTSTRAP_LEVEL
    txn_level: int | None = None
    weight: int = 0
    scope: Scope | None = None
    name: str = ""
    arguments: tuple[Argument, ...] = ()

    @property
    def is_mutation(self) -> bool:
        """Whether it may change state, so that a lost response leaves the outcome unknown."""
        return self.route == "write" or (self.route == "leader" and not self.is_read_only)


def to_snake_case(class_name: str) -> str:
    """Return the wire name for an operation's class: "delete_range" for "DeleteRange"."""
    return re.sub(r"\B(?=[A-Z])", "_", class_name).lower()


class Operation(Struct, frozen=True, array_like=True, tag=to_snake_case, gc=False):
    """The base class of all operations. The fields are the arguments, in wire order."""

    kind: ClassVar[OperationKind]

    def to_wire(self) -> RawOp:
        """Return the operation in wire format.

        Default values become nil, and trailing ones are omitted. Older nodes reject an argument
        that they do not know, even if it has its default value.
        """
        raw: list[Any] = [self.kind.name]
        for argument, value in zip(self.kind.arguments, structs.astuple(self), strict=True):
            is_default = value == argument.default and type(value) is argument.type
            raw.append(None if is_default else value)
        while raw[-1] is None:
            raw.pop()
        return tuple(raw)

    @classmethod
    def from_wire(cls, raw: RawOp) -> Self:
        """Build the operation from its wire format, which must already be known to be valid."""
        values = raw[1:]
        if None not in values:
            return cls(*values)
        fields = zip(cls.__struct_fields__, values, strict=False)
        return cls(**{name: value for name, value in fields if value is not None})


def describe_arguments(op_class: type[Operation]) -> tuple[Argument, ...]:
    """Return the descriptions of an operation's arguments, derived from its field annotations."""
    arguments = []
    for field in structs.fields(op_class):
        value_type = field.type
        rules = Rules()
        if get_origin(value_type) is Annotated:
            value_type, rules = get_args(value_type)
        if field.default is None:
            value_type, _none_type = get_args(value_type)
        arguments.append(
            Argument(
                name=field.name,
                type=value_type,
                default=None if field.required else field.default,
                required=field.required,
                **rules._asdict(),
            )
        )
    return tuple(arguments)
