"""The interface of an actor, which takes a batch of messages and returns the messages to send.

One call of `handle` is a turn. In a node the event loop makes these calls, and in tests the
simulator does. Actors have no sockets, clocks or threads of their own. The time and a seeded
`Random` are passed in, so equal inputs produce equal outputs.

Actors affect each other only through messages. None holds a reference to another, or to its state.
"""

from typing import Protocol

from dkv._protocol.status import ActorStatus
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.address import Instant, Local, Outbox
from dkv_actors.core.messages.messages import Message


class Actor(Protocol):
    """What the event loop requires of an actor.

    Whatever else the runtime uses of an actor is in `dkv_actors.runtime.facade.ActorFacade`.

    Attributes:
        name: The destination under which the actor receives messages.
        counters: The actor's statistics. The event loop adds turn counts and durations, and the
            TCP sockets add what they drop to the counters of the actor that they serve.
    """

    name: Local
    counters: Counters

    @property
    def deadline(self) -> int:
        """When to call `handle` even if no message arrives, in monotonic microseconds.

        0 means immediately, and NEVER_US never. The deadline may be earlier than necessary, and
        changes only during a turn.
        """

    def handle(self, batch: list[Message], now: Instant) -> Outbox:
        """Process a batch of messages.

        All actors share one thread, so a turn should take at most 10 ms. Any exception makes the
        node exit.

        Args:
            batch: All waiting messages, in order. It may be empty if the deadline has passed.
            now: The time at which the turn starts.

        Returns:
            The messages to send. They are sent only after the turn, so an actor can safely
            acknowledge whatever it makes durable before returning.
        """

    def status(self) -> ActorStatus:
        """Return a snapshot of the actor's state for the `status` operation and the metrics.

        Any thread may call this, even during a turn. An implementation must therefore change
        nothing, take no locks, and copy a dict or deque before iterating over it. The values need
        not be from exactly the same moment.
        """
