"""The encoding of admin requests inside an AdminCall message.

An admin request is an operation of `dkv._protocol.ops` whose route is "leader". The node that
received it from the client has authenticated and validated it. The leader validates it again,
because that node may run a different version, and no message from a member may crash the leader.
"""

from typing import NamedTuple

from dkv._errors import Code
from dkv._ids import is_valid_address
from dkv._limits import INT_MAX
from dkv._packing import pack, unpack
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.schema import Operation
from dkv._protocol.validation import Validator
from dkv._release import BOOTSTRAP_LEVEL
from dkv_actors.core.limits import REQUEST_CEILINGS

# The operations that give a member's addresses, each as HOST:PORT or empty.
OperationWithAddresses = ops.MemberAdd | ops.MemberUpdate | ops.Join

# The node that received a request has already applied its own limits and the feature level.
_VALIDATOR = Validator(REQUEST_CEILINGS, INT_MAX)


class AdminRequest(NamedTuple):
    """An admin request as it travels between nodes.

    Attributes:
        op: The name of the operation in the client protocol.
        fields: The operation's arguments by name. `parse_operation` validates them.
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
        if not all(map(isinstance, request, (str, dict, str, bytes, bytes), strict=True)):
            return None
        parse_operation(request)
    except Exception:  # The bytes come from another node, so they may contain anything.
        return None
    return request


def parse_operation(request: AdminRequest) -> Operation | None:
    """Validate a request's operation. Unknown arguments are ignored.

    Returns:
        The operation, or None if this version knows no such admin request.

    Raises:
        InvalidRequestError: An argument is missing or invalid.
    """
    kind = ops.OPERATIONS.get(request.op)
    if kind is None or kind.route != "leader":
        return None
    values = [request.fields.get(argument.name) for argument in kind.arguments]
    for argument, value in zip(kind.arguments, values, strict=True):
        # Unlike a client, a node sends every argument that its release knows.
        if value is None and argument.level == BOOTSTRAP_LEVEL:
            raise InvalidRequestError(Code.BAD_REQUEST, f"`{argument.name}` is required")
    op = _VALIDATOR.parse((kind.name, *values))
    if isinstance(op, OperationWithAddresses):
        for address in (op.peer_address, op.client_address):
            if address and not is_valid_address(address):
                raise InvalidRequestError(Code.BAD_REQUEST, f"invalid address {address!r}")
    return op
