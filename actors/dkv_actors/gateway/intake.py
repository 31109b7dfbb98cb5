"""Decides when the gateway reads a client's message.

A turn reads messages as they come, until their cost has used up its budget. The others wait in a
`FairQueue`, unread: the first bytes of a frame say how many operations it has. Renewals of leases
go before the other messages of their user, even those of their own connection. Anybody can begin a
message with one, so it counts against its user's share like any other.

A message that finds no room to wait is refused with `busy`, which costs next to nothing. So the
client port reads as fast as clients send, and one that ignores its window is slowed down, not ended
(actors/dkv_actors/net/unread_limit.py).
"""

from collections.abc import Callable

from dkv.errors import Code
from dkv.limits import (
    CLIENT_WINDOW_BYTES,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUESTS_PER_CONNECTION,
    MAX_WAITING_BYTES,
)
from dkv.messages.messages import FromClient
from dkv.protocol.frames import peek_operations
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.txn import estimate_part_count
from dkv_actors.client_limiter import ClientLimiter
from dkv_actors.gateway.admission import GUESTS, Admission
from dkv_actors.gateway.answers import Answers
from dkv_actors.gateway.fair_queue import FairQueue
from dkv_actors.gateway.pending import COST_BYTES, PendingRequest
from dkv_actors.gateway.turn import Turn
from dkv_actors.unsent import UnsentResponses

TURN_COST = 256  # some milliseconds, here and in the state machine
_MESSAGE_BYTES = 512  # memory that a waiting message takes beside its frame
_RENEWALS_BYTES = 20 * MAX_OPERATIONS_PER_MESSAGE  # a message that is full of renewals has less
_TAKES_NOTHING = "this connection does not read its replies"

_Waiting = tuple[FromClient, str]  # with the name that it counts for


class Intake:
    """`accept` takes each request that admission has let pass, and returns what it has cost. The
    gateway sets `budget` to TURN_COST at the start of each turn, and serves `queue` with what is
    left of it."""

    def __init__(
        self,
        turn: Turn,
        admission: Admission,
        answers: Answers,
        unsent: UnsentResponses,
        accept: Callable[[PendingRequest], int],
    ) -> None:
        self.budget = 0
        self.queue: FairQueue[_Waiting] = FairQueue(self._read_waiting)
        self._turn = turn
        self._admission = admission
        self._answers = answers
        self._unsent = unsent
        self._accept = accept
        self._room = ClientLimiter(
            "messages waiting",
            connection=CLIENT_WINDOW_BYTES + MAX_REQUESTS_PER_CONNECTION * _MESSAGE_BYTES,
            principal=MAX_WAITING_BYTES // 2,
            node=MAX_WAITING_BYTES,
            admits_light_users=True,
        )

    def receive(self, msg: FromClient) -> None:
        """Read a message now, let it wait, or refuse it. One small message of each flow may use
        its user's reserve, so that a user's flood keeps out neither its renewals nor its other
        connections."""
        client = msg.client
        frame = msg.frame
        name = self._unsent.principals[client] = self._admission.account_of(msg.user_id, frame)
        if self.budget > 0 and not self.queue.flows:
            self.budget -= self._read(msg)
            return
        operations, first = peek_operations(frame)
        # An unauthenticated client's renewal must not overtake the certificate sent before it.
        flow = (client, first == "renew" and name != GUESTS)
        size = len(frame) + _MESSAGE_BYTES
        if message := self._room.rejection_reason(client, name):
            may_use_reserve = len(frame) <= _RENEWALS_BYTES and flow not in self.queue.flows
            if not (may_use_reserve and self._room.fits_reserve(client, name, size)):
                self._refuse(msg, message)
                return
        self._room.add(client, name, size)
        self.queue.add(flow, name, (msg, name), operations + len(frame) // COST_BYTES)

    def drop(self, clients: set[bytes]) -> None:
        """Forget connections that have ended, with their messages."""
        flows = {(client, is_urgent) for client in clients for is_urgent in (False, True)}
        self.queue.forget_debts(clients)

        def is_wanted(waiting: _Waiting) -> bool:
            msg, name = waiting
            if msg.client in clients:
                self._room.add(msg.client, name, -len(msg.frame) - _MESSAGE_BYTES)
            return msg.client not in clients

        if not flows.isdisjoint(self.queue.flows):
            self.queue.keep(is_wanted)

    def _read_waiting(self, waiting: _Waiting) -> int:
        msg, name = waiting
        self._room.add(msg.client, name, -len(msg.frame) - _MESSAGE_BYTES)
        return self._read(msg)

    def _read(self, msg: FromClient) -> int:
        """Pass on the requests in a message, and return what it has cost. Requests are small, so
        also their refusals could fill the memory if nobody reads them. A message with a refusal may
        have been full of transactions, up to its fault."""
        unsent = self._unsent
        if unsent.is_congested and unsent.is_blocked(msg.client):
            self._refuse(msg, _TAKES_NOTHING)
            return 1
        cost = 0
        is_refused = False
        for part in self._admission.read(msg, self._turn.now):
            if isinstance(part, PendingRequest):
                cost += self._accept(part)
            else:
                self._answers.refuse_unread(part)
                is_refused = True
        if is_refused or not cost:
            operations, first = peek_operations(msg.frame)
            cost += operations + estimate_part_count(msg.frame) // 4
            cost += OPERATIONS[first].weight if first in OPERATIONS else 0
        return cost

    def _refuse(self, msg: FromClient, message: str) -> None:
        for refusal in self._admission.refuse(msg, Code.BUSY, message):
            self._answers.refuse_unread(refusal)
