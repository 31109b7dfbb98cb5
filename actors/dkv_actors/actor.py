"""The interface of an actor: it takes a batch of letters, and returns the letters to send.

The event loop calls it in a node, and the simulator in tests. An actor has no socket, clock or
thread: `now` and a seeded `Random` are passed in, so the same inputs give the same letters. These
are sent only after `handle` has returned. So an actor that stores data makes it durable before it
returns. An exception in `handle` ends the node.

All actors share one thread, so a turn should take at most 10 ms. Letters pass by reference, so they
hold only immutable values.
"""

from typing import Any, Protocol

from dkv.counters import Counters
from dkv.messages.address import Instant, Local, Outbox


class Actor(Protocol):
    name: Local
    counters: Counters

    @property
    def deadline(self) -> int:
        """When to call `handle` even if no letter has arrived (monotonic us). 0: at once; NEVER_US:
        never. It may be early, and only a turn changes it."""

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        """Handle all waiting letters, in order. Returns the letters to send."""

    def status(self) -> dict[str, Any]:
        """What `status` and the metrics say about the actor. Any thread may call this, also during
        a turn. So it changes nothing, takes no lock, and copies a dict or deque before it goes
        through it; and one number may be a moment older than another."""
