"""Tests whether this node can serve clients, for `/readyz`.

A probe is a linearizable read on the same path as a client's: a majority confirms the leader, and
this node's state machine answers. Only the latest probe counts. It has no time-out: the HTTP server
that started it notices if no result comes.
"""

from dkv.errors import RULES
from dkv.health import PROBE_KEY
from dkv.limits import SECOND
from dkv.messages.address import Local, Outbox
from dkv.messages.entries import NO_CERTIFICATE
from dkv.messages.messages import (
    ClientRead,
    Probe,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    Refused,
)
from dkv.packing import pack
from dkv_actors.gateway.pending import code_of_leader
from dkv_actors.gateway.turn import Turn

_TTL_US = 5 * SECOND
_GET = pack((("get", PROBE_KEY),))


class ReadinessProbe:
    """The latest probe.

    Any thread may read `result`: the probe's number, and why its read failed. That is empty if the
    read was answered, and None while it is under way."""

    def __init__(self) -> None:
        self._batch = 0
        self.result: tuple[int, str | None] = (0, None)

    def begin(self, msg: Probe, batch: int, obstacle: str) -> Outbox:
        """Start a probe. `obstacle` says why no read would be accepted now; empty if one would."""
        self._batch = batch
        self.result = (msg.number, obstacle or None)
        return [] if obstacle else [(Local.CONSENSUS, ReadIndex(batch))]

    def answered(self, msg: ReadIndexResponse | ReadResponse | Refused, turn: Turn) -> None:
        """Handle an answer that is for no client, if it is for the latest probe."""
        if msg.batch != self._batch:
            return
        if isinstance(msg, ReadIndexResponse):
            read = ClientRead(b"", turn.now.us + _TTL_US, _GET, NO_CERTIFICATE)
            turn.out.append((Local.MACHINE, Read(msg.batch, msg.index, (read,))))
        elif isinstance(msg, Refused):
            self.result = self.result[0], RULES[code_of_leader(msg.code)].message
        elif msg.responses:  # none: its deadline has passed
            self.result = self.result[0], ""
