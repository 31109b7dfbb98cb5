"""Clients that may not write, and random messages with which they try.

Their certificates are texts that `verify` reads: a name, and after a colon a role or `node`. A
client's may go on with its serial and the name of its key.
"""

from random import Random
from typing import Any

from dkv.limits import INT_MAX
from dkv.messages.address import Local
from dkv.messages.messages import FromClient
from dkv.packing import pack
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import Argument, Role
from dkv_actors.gateway.principal import Principal
from tests.support.simulator.admin import fake_key
from tests.support.simulator.forgery import ATTACKER

UNAUTHENTICATED = ""  # it shows no certificate
INTRUDERS = (f"{ATTACKER}:reader", f"{ATTACKER}:node", UNAUTHENTICATED)
_WRITES = [name for name, row in OPERATIONS.items() if row.route == "write"]
_OTHERS = [name for name in OPERATIONS if name not in _WRITES and name != "present"]
_JUNK = (None, True, 0, -1, INT_MAX, "", "x", b"", b"put", bytes(5_000), (), ("put", b"k", b"v"))


def verify(certificate: bytes, _user: str, _wall_s: int) -> Principal:
    """A text without a role, such as an intruder's junk, gives no rights."""
    name, role, serial, key_name, *_ = *certificate.decode(errors="replace").split(":"), "", "", ""
    if role == "node":
        return Principal(name, Role.GUEST, INT_MAX, True, fake_key(name))
    known = Role.__members__.get(role.upper(), Role.GUEST)
    number = int(serial) if serial.isdecimal() else 0
    return Principal(name, known, INT_MAX, key=fake_key(key_name or name), serial=number)


def send_unauthorized_requests(
    world: Any, node: str, certificate: str, dice: Random, count: int
) -> list[bytes]:
    """Send so many messages to a node. Returns the list that will get the frames of replies."""
    client = f"intruder {certificate}"
    replies = list[bytes]()
    world.connections[client.encode()] = replies.append
    frames = [pack_message(0, (("present", certificate.encode()),))] if certificate else []
    name = certificate.partition(":")[0] or ATTACKER
    for frame in frames + [_message(dice, number, name) for number in range(1, count + 1)]:
        world.deliver(node, Local.GATEWAY, FromClient(client.encode(), client, frame))
    return replies


def _message(dice: Random, number: int, name: str) -> bytes:
    kinds = dice.sample((_write, _other, _unsound, _unknown), dice.choice((1, 1, 2, 4)))
    ops = tuple(dice.choice(kinds)(dice, name) for _ in range(dice.choice((0, 1, 1, 2, 2, 3, 20))))
    place = dice.choice(((0, 0, 0), (0, 1, 1), (1, 1, 1), (999, 7, 1), (999, 0, 0)))
    frame = pack_message(number, ops, *place, ttl_ms=500)
    if dice.random() < 0.1:
        at = dice.randrange(len(frame))
        return frame[:at] + dice.randbytes(dice.randrange(3)) + frame[at + 1 :]
    return frame


def _write(dice: Random, name: str) -> Any:
    return _sound(dice, dice.choice(_WRITES), name)


def _other(dice: Random, name: str) -> Any:
    return _sound(dice, dice.choice(_OTHERS), name)


def _unsound(dice: Random, _name: str) -> Any:
    return dice.choice((*OPERATIONS, *_JUNK)), *dice.choices(_JUNK, k=dice.randrange(4))


def _unknown(dice: Random, _name: str) -> Any:
    return dice.choice(("x", "fill", "PUT", 7, None)), *dice.choices(_JUNK[:-2], k=2)


def _sound(dice: Random, op: str, name: str) -> Any:
    return op, *(_value(dice, each, name) for each in OPERATIONS[op].arguments if each.required)


def _value(dice: Random, argument: Argument, name: str) -> Any:
    if argument.name == "body":
        return pack(((), dice.choice(((), (("get", b"k"),), (("put", b"k", b"v"),))), ()))
    values: dict[Any, Any] = {bytes: (b"k",), int: (1, 2), str: (name, "n1", "n9")}
    values[bool] = (False, True)
    return dice.choice(values[argument.type])
