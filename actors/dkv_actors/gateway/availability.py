"""Track whether this node can serve clients, and if not, why.

The log, the status and the readiness probe all report the same reason. A normal leader election is
too short to be logged as a problem. A longer outage is logged repeatedly, at growing intervals.
"""

from dkv._errors import RULES, Code
from dkv._limits import SECOND
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.core.messages.messages import LeaderChanged
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.requests import Rejection


class Availability:
    """The node's ability to serve clients.

    Attributes:
        is_available: Whether the cluster is bootstrapped and this node knows a leader.
        is_starting: Whether the node has never been available since it started.
        bootstrap_wait_reason: Why the bootstrap cannot finish, or "" if no reason is known.
    """

    def __init__(self, context: GatewayContext, node: str) -> None:
        self._node = node
        self.is_available = False
        self.is_starting = True
        self.bootstrap_wait_reason = ""
        self._context = context
        self._outage_start_us = 0
        self._outage_log_backoff: BackoffTimer | None = None
        self._is_logged_as_available = False

    @property
    def rejection(self) -> Rejection | None:
        """Why the node cannot serve requests, or None if it can."""
        if self.is_available:
            return None
        message = f"node {self._node} {self.problem}"
        if not self._context.cluster.is_bootstrapped:
            return Rejection(Code.BOOTSTRAPPING, message)
        if self._context.cluster.waiting_for:
            # Waiting, which is the standard advice for NOT_READY, does not restore a quorum.
            message = RULES[Code.NO_LEADER].describe(message)
        return Rejection(Code.NOT_READY if self.is_starting else Code.NO_LEADER, message)

    @property
    def problem(self) -> str:
        """What is wrong while the node is unavailable, as a phrase to follow its name."""
        missing_members = ", ".join(self._context.cluster.waiting_for)
        if not self._context.cluster.is_bootstrapped:
            if self.bootstrap_wait_reason:
                return f"cannot bootstrap the cluster: {self.bootstrap_wait_reason}"
            if not missing_members and self._context.cluster.leader not in ("", self._node):
                return f"is waiting for the cluster's state from {self._context.cluster.leader}"
            return f"is waiting for {missing_members or 'a leader'} to bootstrap the cluster"
        if missing_members:
            return f"has no leader (no contact with {missing_members})"
        return "has no leader yet" if self.is_starting else "has no leader (election in progress)"

    def update(self, previous: LeaderChanged) -> None:
        """Recompute the availability from `GatewayContext.cluster`, and log what has changed.

        `previous` is the value that `cluster` had before the change.
        """
        cluster = self._context.cluster
        self.is_available = cluster.is_bootstrapped and bool(cluster.leader)
        is_bootstrapping = not cluster.is_bootstrapped and not cluster.leader
        if is_bootstrapping and cluster.waiting_for and cluster.waiting_for != previous.waiting_for:
            message = (
                "waiting for initial members to bootstrap the cluster: "
                f"{', '.join(cluster.waiting_for)}"
            )
            self._context.log("info", "bootstrapping", message)
        if cluster.leader != previous.leader:
            if cluster.leader:
                message = f"leader is now {cluster.leader}"
            elif previous.leader == self._node:
                message = "stepped down as leader"
            else:
                message = f"no longer following {previous.leader}; waiting for a leader"
            self._context.log("info", "leader", f"{message} (term {cluster.term})")
        # The feature level rises once all members are upgraded.
        level = cluster.feature_level
        if previous.is_bootstrapped and level > previous.feature_level:
            message = (
                f"cluster upgraded to feature level {level}; versions of dkv that do not support "
                "this level can no longer join"
            )
            self._context.log("info", "feature_level", message)
        if self.is_available:
            self._outage_log_backoff = None
            self.is_starting = False
            if not self._is_logged_as_available:
                self._is_logged_as_available = True
                self._context.log("info", "ready", "ready to serve client requests")

    def log_outage(self) -> int:
        """Warn about the current outage if a warning is due, and return when to call again."""
        now_us = self._context.now.us
        if self._outage_log_backoff is None:
            self._outage_start_us = now_us
            self._outage_log_backoff = BackoffTimer(now_us)
        if self._outage_log_backoff.is_due(now_us) and (rejection := self.rejection):
            self._is_logged_as_available = False
            seconds = (now_us - self._outage_start_us) // SECOND
            message = f"unable to serve client requests for {seconds}s: {rejection.message}"
            self._context.log("warning", "unavailable", message)
        return self._outage_log_backoff.due_us
