"""Answer the `witness` operation, with which a client confirms the leader of its read.

Only the consensus actor may answer, and only after the question has arrived
(`dkv_actors.core.raft.reads`). The gateway's own copy of the term lags, so it would vouch for a
leader that this node has already helped to replace. For the same reason, a question never shares an
`AskWitness` that is already on its way.
"""

from collections import deque

from dkv._protocol.results import WitnessResult
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.messages.address import CONSENSUS
from dkv_actors.core.messages.messages import AskWitness, Testimony
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import RequestTracker
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import PendingOperation


class Questions:
    """Relays clients' questions to the consensus actor, one batch per turn.

    Attributes:
        unasked: The questions that the next `flush` relays.
    """

    def __init__(
        self, context: GatewayContext, tracker: RequestTracker, replies: ReplySender
    ) -> None:
        self.unasked: list[PendingOperation] = []
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._asked: deque[list[PendingOperation]] = deque()

    def add(self, request: PendingOperation) -> None:
        """Queue a question, which counts as in flight until it is answered."""
        self._tracker.open(request)
        self.unasked.append(request)

    def flush(self) -> None:
        """Ask the consensus actor, which answers every such message, in order."""
        self._asked.append(self.unasked)
        self.unasked = []
        self._context.outbox.append((CONSENSUS, AskWitness()))

    def handle_testimony(self, msg: Testimony) -> None:
        """Answer the oldest batch of questions."""
        response = pack_response(0, (WitnessResult(msg.testimony, msg.needed),))
        for request in self._asked.popleft():
            self._replies.complete(request, response)
