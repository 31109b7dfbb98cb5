"""The types in an actor's interface: message destinations, the outbox, and the current time."""

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from msgspec import Struct

from dkv_actors.core.messages.messages import Message


class Local(Enum):
    """A destination on this node: an actor, the event loop, or the node's main thread."""

    CONSENSUS = "consensus"
    LOG = "log"
    STATE_MACHINE = "state_machine"
    GATEWAY = "gateway"  # The actor that serves clients.
    EVENT_LOOP = "event_loop"
    NODE = "node"  # The main thread.

    # Routing hashes the destination of every message, and `Enum.__hash__` is slow Python code.
    __hash__ = object.__hash__


# Aliases for hot paths, where looking up an enum member is too slow.
CONSENSUS = Local.CONSENSUS
LOG = Local.LOG
STATE_MACHINE = Local.STATE_MACHINE
GATEWAY = Local.GATEWAY

# In the order in which a write passes through the actors.
ACTOR_NAMES = ("gateway", "consensus", "log", "state_machine")


class Peer(NamedTuple):
    """The consensus actor of a member, as the sender or destination of a message.

    Attributes:
        name: The member's name.
        disk_id: The member's disk id, or 0 for any.
        boot_id: The member's boot id, or 0 for any.
    """

    name: str
    disk_id: int
    boot_id: int


class PeerConnection(Struct, frozen=True):
    """The connection to the named member, as the destination of an encoded frame."""

    name: str


class ClientConnection(Struct, frozen=True):
    """A connection on the client port, as the destination of an encoded response."""

    routing_id: bytes


Destination = Local | Peer | PeerConnection | ClientConnection

# What an actor wants sent. Connections take encoded frames, and other destinations take messages.
Outbox = list[tuple[Destination, Message | bytes]]


@dataclass(slots=True)
class Instant:
    """The current time, as the event loop passes it to an actor.

    The event loop updates the object in place before each call. To remember a time, copy a field.

    Attributes:
        us: The monotonic clock in microseconds, for timeouts and durations.
        wall_ms: Unix time in milliseconds, for timestamps.
    """

    us: int
    wall_ms: int
