"""The admin requests that the leader executes, and their encoding inside an AdminCall message.

The node that received a request from the client has authenticated and validated it. The leader
checks the argument types again, because that node may run a different version, and no message from
a member may crash the leader.
"""

import dataclasses
from dataclasses import dataclass
from typing import NamedTuple

from dkv._ids import is_valid_address
from dkv._packing import pack, unpack


@dataclass(frozen=True)
class Command:
    """The base class for the typed arguments of an admin request."""


@dataclass(frozen=True)
class CommandWithAddresses(Command):
    """A command that gives the addresses of the member `name`, each as HOST:PORT or empty."""

    name: str
    peer_address: str
    client_address: str


@dataclass(frozen=True)
class MemberList(Command):
    """List the members and their health."""


@dataclass(frozen=True)
class MemberAdd(CommandWithAddresses):
    """Allow a node to join. Unless `learner` is set, it becomes a voter once it has caught up."""

    learner: bool


@dataclass(frozen=True)
class MemberUpdate(CommandWithAddresses):
    """Change a member's addresses or certificate. Empty fields are left unchanged."""

    certificate: bytes


@dataclass(frozen=True)
class Join(CommandWithAddresses):
    """Register the requesting node, or update its addresses and key.

    Attributes:
        disk_id: The id of the node's data directory.
        feature_level: The highest level that the node supports.
    """

    disk_id: int
    feature_level: int


@dataclass(frozen=True)
class MemberPromote(Command):
    """Make a learner a voter. `force` skips the checks for lag and for a healthy quorum."""

    name: str
    force: bool


@dataclass(frozen=True)
class MemberRemove(Command):
    """Remove a member. `force` skips the check for a healthy quorum."""

    name: str
    force: bool


@dataclass(frozen=True)
class MemberReplace(Command):
    """Allow a member that has lost its data to rejoin with an empty data directory."""

    name: str


@dataclass(frozen=True)
class LeaderTransfer(Command):
    """Transfer leadership to the voter `name`, or to the best voter if `name` is empty."""

    name: str


_COMMAND_TYPES: dict[str, type[Command]] = {
    "member_list": MemberList,
    "member_add": MemberAdd,
    "member_update": MemberUpdate,
    "join": Join,
    "member_promote": MemberPromote,
    "member_remove": MemberRemove,
    "member_replace": MemberReplace,
    "leader_transfer": LeaderTransfer,
}


class AdminRequest(NamedTuple):
    """An admin request as it travels between nodes.

    Attributes:
        op: The name of the operation in the client protocol.
        fields: The operation's arguments by name. `parse_command` gives them types.
        principal: The name in the requester's certificate.
        key: The public key of `certificate`, if that is a node certificate.
        certificate: The requester's certificate or, for `member_update`, the member's new one.
    """

    op: str
    fields: dict[str, object]
    principal: str
    key: bytes = b""
    certificate: bytes = b""


def pack_request(request: AdminRequest) -> bytes:
    """Encode a request for an AdminCall message."""
    return pack(tuple(request))


def read_request(data: bytes) -> AdminRequest | None:
    """Decode the result of `pack_request`.

    Returns:
        The request, or None if it is malformed. An unknown operation is not malformed.
    """
    try:
        request = AdminRequest(*unpack(data, use_list=False))
        if not all(map(isinstance, request, (str, dict, str, bytes, bytes))):
            return None
        parse_command(request)
    except Exception:  # The bytes come from another node, so they may contain anything.
        return None
    return request


def parse_command(request: AdminRequest) -> Command | None:
    """Convert a request's arguments to a command. Unknown arguments are ignored.

    Returns:
        The command, or None if this version does not know the operation.

    Raises:
        ValueError: An argument is missing or invalid.
    """
    command_type = _COMMAND_TYPES.get(request.op)
    if command_type is None:
        return None
    arguments = {}
    for field in dataclasses.fields(command_type):
        value = request.fields.get(field.name)
        if type(value) is not field.type:
            raise ValueError(f"{field.name} is missing or has the wrong type")
        arguments[field.name] = value
    command = command_type(**arguments)
    if isinstance(command, CommandWithAddresses):
        for address in (command.peer_address, command.client_address):
            if address and not is_valid_address(address):
                raise ValueError(f"invalid address {address!r}")
    return command
