"""Test whether this node can serve clients, for `/readyz`.

A probe is a linearizable read that takes the same path as a client's: a quorum confirms the leader,
and this node's state machine responds. Only the latest probe counts. The HTTP server that requested
the probe is responsible for timing it out.

Merely knowing of a leader would not do: a node still does when it is cut off, or its disk hangs.
"""

from dkv._errors import RULES
from dkv._limits import SECOND
from dkv._packing import pack
from dkv._protocol import ops
from dkv_actors.core.health import PROBE_KEY, ReadinessResult
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import (
    ClientRead,
    Probe,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    Refused,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import parse_leader_code
from dkv_actors.gateway.requests import Rejection

_READ_TTL_US = 5 * SECOND
_PACKED_GET = pack((ops.Get(PROBE_KEY).to_wire(),))


class ReadinessProbe:
    """Runs the probes. Any thread may read `result`, the outcome of the latest probe."""

    def __init__(self) -> None:
        self._batch = 0
        self.result = ReadinessResult(number=0, error=None)

    def start(
        self, msg: Probe, batch: int, rejection: Rejection | None, context: GatewayContext
    ) -> None:
        """Start a probe, or fail it immediately if a client's read would get `rejection`.

        The probe's requests to other actors carry the number `batch`, which their responses repeat.
        """
        self._batch = batch
        if rejection:
            self.result = ReadinessResult(msg.number, rejection.message)
        else:
            self.result = ReadinessResult(msg.number, error=None)
            context.outbox.append((Local.CONSENSUS, ReadIndex(batch)))

    def handle_response(
        self, msg: ReadIndexResponse | ReadResponse | Refused, context: GatewayContext
    ) -> None:
        """Advance the latest probe. Responses to other batches are ignored."""
        if msg.batch != self._batch:
            return
        if isinstance(msg, ReadIndexResponse):
            read = ClientRead(
                client=b"",
                deadline_us=context.now.us + _READ_TTL_US,
                ops=_PACKED_GET,
                caller=TRUSTED_CALLER,
            )
            context.outbox.append(
                (Local.STATE_MACHINE, Read(batch=msg.batch, index=msg.index, reads=(read,)))
            )
        elif isinstance(msg, Refused):
            self.result = self.result._replace(error=RULES[parse_leader_code(msg.code)].message)
        elif msg.responses:  # A read that has timed out has no responses.
            self.result = self.result._replace(error="")
