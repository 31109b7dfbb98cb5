"""Fuzzes the client port on behalf of clients that have no permission to write.

Certificates in the simulator are plain text of the form `name:role[:serial[:key_name]]`, which
`verify` parses. The role `node` marks a node's certificate.

`world` is the simulated cluster.
"""

from random import Random
from typing import Any

from dkv._limits import INT_MAX
from dkv._packing import pack
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import Argument, BuiltInRole
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import FromClient
from dkv_actors.core.principal import Principal
from tests.support.simulator.admin import fake_key
from tests.support.simulator.forgery import ATTACKER

UNAUTHENTICATED = ""  # This client presents no certificate.
INTRUDERS = (f"{ATTACKER}:reader", f"{ATTACKER}:node", UNAUTHENTICATED)
_WRITES = [name for name, kind in OPERATIONS.items() if kind.route == "write"]
_NON_WRITES = [name for name in OPERATIONS if name not in _WRITES and name != "authenticate"]
_JUNK_VALUES = (
    None,
    True,
    0,
    -1,
    INT_MAX,
    "",
    "x",
    b"",
    b"put",
    bytes(5_000),
    (),
    ("put", b"k", b"v"),
)


def verify(certificate: bytes, _user: str, _wall_s: int) -> Principal:
    """Parse a simulated certificate. Text without a valid role grants no permissions."""
    fields = certificate.decode(errors="replace").split(":")
    name, role, serial, key_name = (fields + [""] * 3)[:4]
    if role == "node":
        # INT_MAX is the expiry time, and True marks the principal as a node.
        return Principal(name, BuiltInRole.NONE, INT_MAX, True, fake_key(name))
    parsed_role = BuiltInRole.__members__.get(role.upper(), BuiltInRole.NONE)
    serial_number = int(serial) if serial.isdecimal() else 0
    return Principal(
        name, parsed_role, INT_MAX, key=fake_key(key_name or name), serial=serial_number
    )


def send_unauthorized_requests(
    world: Any, node: str, certificate: str, rng: Random, count: int
) -> list[bytes]:
    """Send `count` random messages to a node, and return a list that collects the reply frames."""
    client = f"intruder {certificate}"
    replies = list[bytes]()
    world.connections[client.encode()] = replies.append
    frames = [pack_message(0, (("authenticate", certificate.encode()),))] if certificate else []
    name = certificate.partition(":")[0] or ATTACKER
    for frame in frames + [
        _generate_message(rng, request_id, name) for request_id in range(1, count + 1)
    ]:
        world.deliver(node, Local.GATEWAY, FromClient(client.encode(), client, frame))
    return replies


def _generate_message(rng: Random, request_id: int, name: str) -> bytes:
    generators = rng.sample(
        (_generate_write, _generate_non_write, _generate_invalid_op, _generate_unknown_op),
        rng.choice((1, 1, 2, 4)),
    )
    ops = tuple(
        rng.choice(generators)(rng, name) for _ in range(rng.choice((0, 1, 1, 2, 2, 3, 20)))
    )
    # The header for deduplication: a session id, and its first and lowest pending sequence numbers.
    session, first, lowest = rng.choice(((0, 0, 0), (0, 1, 1), (1, 1, 1), (999, 7, 1), (999, 0, 0)))
    frame = pack_message(request_id, ops, session, first, lowest, ttl_ms=500)
    # Occasionally corrupt the frame.
    if rng.random() < 0.1:
        offset = rng.randrange(len(frame))
        return frame[:offset] + rng.randbytes(rng.randrange(3)) + frame[offset + 1 :]
    return frame


def _generate_write(rng: Random, name: str) -> Any:
    return _generate_valid_op(rng, rng.choice(_WRITES), name)


def _generate_non_write(rng: Random, name: str) -> Any:
    return _generate_valid_op(rng, rng.choice(_NON_WRITES), name)


def _generate_invalid_op(rng: Random, _name: str) -> Any:
    return rng.choice((*OPERATIONS, *_JUNK_VALUES)), *rng.choices(_JUNK_VALUES, k=rng.randrange(4))


def _generate_unknown_op(rng: Random, _name: str) -> Any:
    return rng.choice(("x", "fill", "PUT", 7, None)), *rng.choices(_JUNK_VALUES[:-2], k=2)


def _generate_valid_op(rng: Random, op: str, name: str) -> Any:
    return op, *(
        _generate_argument(rng, argument, name)
        for argument in OPERATIONS[op].arguments
        if argument.required
    )


def _generate_argument(rng: Random, argument: Argument, name: str) -> Any:
    if argument.name == "body":
        return pack(((), rng.choice(((), (("get", b"k"),), (("put", b"k", b"v"),))), ()))
    values: dict[Any, Any] = {bytes: (b"k",), int: (1, 2), str: (name, "n1", "n9")}
    values[bool] = (False, True)
    return rng.choice(values[argument.type])
