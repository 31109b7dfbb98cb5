"""Decide when the gateway decodes each client message, and apply backpressure.

In each turn, messages are decoded in arrival order until their cost exhausts the turn's budget. The
rest wait undecoded in a `FairQueue`, with a cost that is estimated from their first bytes.

A queued message with many operations can take several budgets to decode. The queue then stops at
the next such message until later turns have made up for the excess. Small messages usually sort
ahead of it, and proceed. Without this pause a flood would make every turn long, and the node, which
reads its socket only between turns, would fall behind. The socket serves all connections equally,
so a user with one busy connection would starve there.

Each principal (authenticated client name) may have a limited number of bytes in the queue. Its
lease renewals overtake its other messages, even on the same connection, but still count against
that limit. This is because a queued message is classified only by its first operation. If renewals
were exempt, any message could bypass the limit by starting with one.

If the queue is full, a message is rejected with `busy`, which is very cheap. The node can therefore
read as fast as clients send, and a client that sends too much is throttled, not disconnected.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from dkv._errors import Code
from dkv._limits import CLIENT_WINDOW_BYTES, MAX_OPERATIONS_PER_MESSAGE, MIB
from dkv._protocol.frames import peek_operations
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.txn import estimate_part_count
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION
from dkv_actors.core.messages.messages import FromClient
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.gateway.admission import UNAUTHENTICATED_PRINCIPAL, Admission
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.fair_queue import FairQueue, Flow
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import BYTES_PER_COST_UNIT, TXN_PARTS_PER_COST_UNIT

# Messages that are queued for parsing. One principal may use half. Further messages get `busy`.
MAX_WAITING_BYTES = 128 * MIB

# The cost, in small operations, that one turn admits. It amounts to a few milliseconds of work.
TURN_BUDGET = 256
# An overdraft can hold up the messages of all principals, so it must be repaid in a few turns.
_MAX_OVERDRAFT = 4 * TURN_BUDGET
# The memory that a queued message needs in addition to its frame.
_MESSAGE_OVERHEAD_BYTES = 512
# A frame that contains only lease renewals never exceeds this size.
_MAX_RENEWAL_FRAME_BYTES = 20 * MAX_OPERATIONS_PER_MESSAGE
_RENEWALS = frozenset(name for name, kind in OPERATIONS.items() if kind.is_renewal)


class _QueuedMessage(NamedTuple):
    """A queued message, the principal that is charged for it, and its size in memory."""

    msg: FromClient
    charged_principal: str
    size: int


class Intake:
    """Schedules the decoding of client messages.

    The callback `route` receives each message whose turn has come, and returns its cost.
    """

    def __init__(
        self,
        context: GatewayContext,
        admission: Admission,
        replies: ReplySender,
        unsent: UnsentResponses,
        route: Callable[[FromClient], int],
    ) -> None:
        self._context = context
        self._admission = admission
        self._replies = replies
        self._unsent = unsent
        self._route = route
        self._budget = TURN_BUDGET
        self._overdraft = 0  # The cost by which earlier turns have exceeded their budgets.
        self._queue: FairQueue[_QueuedMessage] = FairQueue(self._process_queued)
        self._limiter = ClientLimiter(
            "queued requests",
            connection=CLIENT_WINDOW_BYTES + MAX_REQUESTS_PER_CONNECTION * _MESSAGE_OVERHEAD_BYTES,
            principal=MAX_WAITING_BYTES // 2,
            node=MAX_WAITING_BYTES,
            # Principals with very little queued are admitted even beyond the node-wide limit.
            admits_light_users=True,
        )

    def receive(self, msg: FromClient) -> None:
        """Process a message immediately, queue it, or reject it."""
        client = msg.client
        charged_principal = self._admission.find_charged_principal(msg.user_id, msg.frame)
        # Replies that this connection has yet to read count against the same principal.
        self._unsent.principals[client] = charged_principal
        if self._budget > 0 and not self._queue.flows:
            self._budget -= self._process(msg)
            return
        op_count, first_op_name = peek_operations(msg.frame)
        # An unauthenticated client's renewal must not overtake the certificate sent before it.
        is_urgent = first_op_name in _RENEWALS and charged_principal != UNAUTHENTICATED_PRINCIPAL
        # A flow is one FIFO within the fair queue. A connection has an urgent and a normal flow.
        flow = Flow(client, is_urgent)
        size = len(msg.frame) + _MESSAGE_OVERHEAD_BYTES
        if reason := self._limiter.rejection_reason(client, charged_principal):
            # One flooding connection can use up its principal's whole limit. That must not block
            # the principal's lease renewals or its other connections. So an empty flow may still
            # queue one small message, using a reserve beyond the limits.
            is_small = len(msg.frame) <= _MAX_RENEWAL_FRAME_BYTES
            may_use_reserve = is_small and flow not in self._queue.flows
            if not (
                may_use_reserve and self._limiter.fits_reserve(client, charged_principal, size)
            ):
                self._reject_as_busy(msg, reason)
                return
        self._limiter.add(client, charged_principal, size)
        expected_cost = op_count + len(msg.frame) // BYTES_PER_COST_UNIT
        self._queue.add(
            flow, charged_principal, _QueuedMessage(msg, charged_principal, size), expected_cost
        )

    def finish_turn(self) -> bool:
        """Spend the rest of the turn's budget on queued messages. Return whether any remain."""
        if self._queue.flows:
            max_cost = TURN_BUDGET if self._overdraft >= TURN_BUDGET else math.inf
            unspent = self._queue.serve(self._budget, max_cost)
            self._overdraft = min(max(self._overdraft - unspent, 0), _MAX_OVERDRAFT)
        else:
            self._overdraft = 0
        self._budget = TURN_BUDGET
        return bool(self._queue.flows)

    def drop_clients(self, clients: set[bytes]) -> None:
        """Discard the queued messages of closed connections."""
        # If a message costs more than estimated, the queue records the excess as a debt that delays
        # the connection's next message. A closed connection has no next message.
        self._queue.forget_debts(clients)
        if not any(flow.client in clients for flow in self._queue.flows):
            return
        for item in self._queue.items():
            if item.msg.client in clients:
                self._limiter.add(item.msg.client, item.charged_principal, -item.size)
        self._queue.retain(lambda item: item.msg.client not in clients)

    def _process_queued(self, item: _QueuedMessage) -> int:
        self._limiter.add(item.msg.client, item.charged_principal, -item.size)
        return self._process(item.msg)

    def _process(self, msg: FromClient) -> int:
        """Pass on a message, and return its cost."""
        # Even error replies are larger than requests, so they can fill the memory if the client
        # never reads them. Send such a client one error per message instead of one per operation.
        if self._unsent.is_congested and self._unsent.is_blocked(msg.client):
            self._reject_as_busy(msg, "client is not reading its responses fast enough")
            return 1
        return self._route(msg)

    def _reject_as_busy(self, msg: FromClient, reason: str) -> None:
        if request := self._admission.reject_frame(msg, Code.BUSY, reason):
            self._replies.reject_unadmitted(request)


def estimate_parsing_cost(frame: bytes) -> int:
    """Return what to charge for a message that was not admitted, which may have been expensive.

    The estimate counts the operations, a transaction's parts, and the first operation's weight.
    """
    op_count, first_op_name = peek_operations(frame)
    cost = op_count + estimate_part_count(frame) // TXN_PARTS_PER_COST_UNIT
    return cost + OPERATIONS[first_op_name].weight if first_op_name in OPERATIONS else cost
