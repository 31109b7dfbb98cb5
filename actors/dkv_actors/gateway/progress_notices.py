"""Tell clients that their requests are waiting for the cluster, and not for this node.

A client that hears nothing sends its request to another node. That helps if this node is frozen,
cut off or behind. But if the cluster is just slow, as with a large write on slow links, the copy
queues behind the original and makes everything slower. Only the node can tell these cases apart, so
it sends *progress notices*, like HTTP's "102 Processing". docs/protocol.md specifies them.
"""

from dkv._limits import KIB, NEVER_US, PROGRESS_NOTICE_INTERVAL_US
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import PendingRequest

_CHEAP_COPY_BYTES = 64 * KIB


class ProgressNotices:
    """Sends the notices.

    Attributes:
        due_us: When to call `send`, or NEVER_US while the timer is stopped.
    """

    def __init__(self, context: GatewayContext, replies: ReplySender) -> None:
        self.due_us = NEVER_US
        self._context = context
        self._replies = replies
        self._progress_us = -NEVER_US

    def start_timer(self) -> None:
        """Make notices due after one interval, because requests are in flight."""
        self.due_us = self._context.now.us + PROGRESS_NOTICE_INTERVAL_US

    def record_progress(self, time_us: int) -> None:
        """Record that this node keeps up, and was in contact with the leader both ways then."""
        self._progress_us = time_us

    def send(self, requests: list[PendingRequest]) -> None:
        """Notify the clients of those requests that have waited an interval, and stop the timer."""
        self.due_us = NEVER_US
        context = self._context
        timing = context.timing
        # A large write can delay the heartbeats until just before an election. Its copy would do so
        # again, whereas a small copy costs little. Only the former is worth waiting that long for.
        is_large = sum(request.size for request in requests) > _CHEAP_COPY_BYTES
        patience_us = max(PROGRESS_NOTICE_INTERVAL_US, 3 * timing.heartbeat_us)
        if is_large:
            patience_us = max(patience_us, timing.step_down_us)
        if not context.cluster.leader or context.now.us - self._progress_us >= patience_us:
            return
        cutoff_us = context.now.us - PROGRESS_NOTICE_INTERVAL_US
        for request in requests:
            if request.received_us <= cutoff_us:
                self._replies.notify_of_progress(request)
