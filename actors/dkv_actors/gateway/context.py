"""The context that the gateway's components share while it handles one batch of messages."""

from collections import deque

from dkv_actors.core.messages.address import Instant, Local, Outbox
from dkv_actors.core.messages.messages import LeaderChanged, LogLine, Reason
from dkv_actors.core.timing import Timing
from dkv_actors.gateway.requests import ClientRequest, Rejection


class GatewayContext:
    """The context of the current turn.

    Attributes:
        now: The time at the start of the turn.
        outbox: The messages to send at the end of the turn.
        resumed: The requests that return to the route to be authorized again: after a read barrier,
            before a retry at the leader, or because a watch needs a barrier. They are not open in
            the tracker. The gateway takes them before it handles the next message or timer.
        shutdown_rejection: The error for all further requests, once `Stop` has arrived.
        cluster: The consensus actor's latest report on the leader and the cluster.
        timing: Raft's timeouts, which say how slow the cluster may be.
    """

    def __init__(self, timing: Timing) -> None:
        self.timing = timing
        self.now = Instant(0, 0)
        self.outbox: Outbox = []
        self.resumed: deque[ClientRequest] = deque()
        self.shutdown_rejection: Rejection | None = None
        self.cluster = LeaderChanged(term=0, leader="", is_bootstrapped=False, waiting_for=())

    def begin(self, now: Instant) -> None:
        """Start a new turn with an empty outbox."""
        self.now = now
        self.outbox = []

    def log(self, severity: str, reason: Reason, message: str, request_id: bytes = b"") -> None:
        """Queue a line for the node's log output. See `LogLine` for the arguments."""
        line = LogLine(severity=severity, reason=reason, message=message, request_id=request_id)
        self.outbox.append((Local.EVENT_LOOP, line))
