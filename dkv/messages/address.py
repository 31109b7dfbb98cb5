"""Destinations of letters, and the time that the event loop passes to its actors."""

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from dkv.messages.messages import Message


class Local(Enum):
    """The actors of this node; the event loop that runs them; and the node around them."""

    CONSENSUS = "consensus"
    LOG = "log"
    MACHINE = "machine"
    GATEWAY = "gateway"
    EVENT_LOOP = "event_loop"
    NODE = "node"

    __hash__ = object.__hash__  # that of `Enum` is Python code, and every letter needs it


# Plain names, because to look up a member of an enum is slow.
CONSENSUS = Local.CONSENSUS
LOG = Local.LOG
MACHINE = Local.MACHINE
GATEWAY = Local.GATEWAY

# The names of a node's four actors, in the order in which a write passes them.
ACTOR_NAMES = ("gateway", "consensus", "log", "machine")


class Peer(NamedTuple):
    """The consensus actor of another member, with the disk and boot that a letter is for (0:
    any)."""

    name: str
    disk_id: int
    boot_id: int


class PeerConnection(NamedTuple):
    """A member that a sealed frame goes to. The event loop knows the address and key for the
    name."""

    name: str


class ClientConnection(NamedTuple):
    """A connection on the client port, by its ZeroMQ routing id."""

    routing_id: bytes


Destination = Local | Peer | PeerConnection | ClientConnection
Outbox = list[tuple[Destination, Message | bytes]]  # bytes: a frame to a member or a client


@dataclass(slots=True)
class Instant:
    """The present time, as the event loop passes it to an actor: monotonic microseconds for
    computing, and Unix milliseconds to show to people. The loop changes it before the actor's next
    turn, so keep its numbers and not the object."""

    us: int
    wall_ms: int
