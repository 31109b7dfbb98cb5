"""Track whether this node can serve clients, and if not, why.

The log, the status and the readiness probe all report the same reason. A normal leader election is
too short to be logged as a problem. A longer outage is logged repeatedly, at growing intervals.
"""

from dkv.errors import Code
from dkv.limits import SECOND
from dkv.messages.messages import LeaderChanged
from dkv_actors.backoff_timer import BackoffTimer
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import Rejection


class Availability:
    """The node's ability to serve clients.

    Attributes:
        is_available: Whether the cluster is bootstrapped and this node knows a leader.
        is_starting: Whether the node has never been available since it started.
    """

    def __init__(self, context: GatewayContext) -> None:
        self.is_available = False
        self.is_starting = True
        self._context = context
        self._outage_start_us = 0
        self._outage_log_backoff: BackoffTimer | None = None
        self._is_logged_as_available = False

    @property
    def rejection(self) -> Rejection | None:
        """Why the node cannot serve requests, or None if it can."""
        if self.is_available:
            return None
        # `cluster` is the latest `LeaderChanged` message from the consensus actor.
        missing_members = ", ".join(self._context.cluster.waiting_for)
        if not self._context.cluster.is_bootstrapped:
            # "Forming" is the name for bootstrapping in error codes and log lines.
            return Rejection(Code.FORMING, f"it waits for {missing_members or 'a leader'}")
        if missing_members:
            message = f"it knows no leader and hears nothing of {missing_members}"
        elif self.is_starting:
            message = "it knows no leader yet"
        else:
            message = "it knows no leader: one is being elected"
        return Rejection(Code.NOT_READY if self.is_starting else Code.NO_LEADER, message)

    def update(self, previous: LeaderChanged) -> None:
        """Recompute the availability from `GatewayContext.cluster`, and log what has changed.

        `previous` is the value that `cluster` had before the change.
        """
        cluster = self._context.cluster
        self.is_available = cluster.is_bootstrapped and bool(cluster.leader)
        is_bootstrapping = not cluster.is_bootstrapped and not cluster.leader
        if is_bootstrapping and cluster.waiting_for and cluster.waiting_for != previous.waiting_for:
            message = f"the cluster waits for {', '.join(cluster.waiting_for)}"
            self._context.log("info", "forming", message)
        if cluster.leader != previous.leader:
            message = f"{cluster.leader} leads" if cluster.leader else "no leader is known"
            self._context.log("info", "leader", f"{message}, term {cluster.term}")
        # Like etcd's cluster version, the feature level rises once all members are upgraded.
        level = cluster.feature_level
        if previous.is_bootstrapped and level > previous.feature_level:
            message = f"all members know feature level {level}: older versions are refused now"
            self._context.log("info", "level", message)
        if self.is_available:
            self._outage_log_backoff = None
            self.is_starting = False
            if not self._is_logged_as_available:
                self._is_logged_as_available = True
                # The log line is tagged "open", as in "open to clients".
                self._context.log("info", "open", "the cluster serves clients")

    def log_outage(self) -> int:
        """Warn about the current outage if a warning is due, and return when to call again."""
        now_us = self._context.now.us
        if self._outage_log_backoff is None:
            self._outage_start_us = now_us
            self._outage_log_backoff = BackoffTimer(now_us)
        if self._outage_log_backoff.is_due(now_us) and (rejection := self.rejection):
            self._is_logged_as_available = False
            seconds = (now_us - self._outage_start_us) // SECOND
            message = f"clients have not been served for {seconds} s: {rejection.message}"
            self._context.log("warning", "waiting", message)
        return self._outage_log_backoff.due_us
