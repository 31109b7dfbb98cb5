"""The context that the gateway's components share while it handles one batch of messages."""

from dkv_actors.core.limits import Timing
from dkv_actors.core.messages.address import Instant, Local, Outbox
from dkv_actors.core.messages.messages import LeaderChanged, LogLine, Reason


class GatewayContext:
    """The context of the current turn.

    Attributes:
        now: The time at the start of the turn.
        outbox: The messages to send at the end of the turn.
        cluster: The consensus actor's latest report on the leader and the cluster.
        timing: Raft's timeouts, which say how slow the cluster may be.
    """

    def __init__(self, timing: Timing) -> None:
        self.timing = timing
        self.now = Instant(0, 0)
        self.outbox: Outbox = []
        # `waiting_for` names the members that a bootstrap or an election is still missing.
        self.cluster = LeaderChanged(term=0, leader="", is_bootstrapped=False, waiting_for=())

    def begin(self, now: Instant) -> None:
        """Start a new turn with an empty outbox."""
        self.now = now
        self.outbox = []

    def log(self, severity: str, reason: Reason, message: str, request_id: bytes = b"") -> None:
        """Queue a line for the node's log output. See `LogLine` for the arguments."""
        line = LogLine(severity=severity, reason=reason, message=message, request_id=request_id)
        # Actors leave the writing of log lines to this node's event loop.
        self.outbox.append((Local.EVENT_LOOP, line))
