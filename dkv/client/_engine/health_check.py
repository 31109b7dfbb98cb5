"""Decide what an engine's responses and timeouts say about the availability of the cluster.

The application's own requests usually show whether the cluster is available. The client sends
`members` requests, whose result names the leader, only where they do not:

- after a failure, because a watch that has recovered gets no response until a key changes;
- while a client that has a listener or a lease is otherwise quiet.

Sockets stay connected when the quorum is lost, so their state says little. A heartbeat in every
client would need a thread, and idle clients would load the cluster.
"""

from collections.abc import Collection

from dkv._errors import RULES, Code, Denied, RequestError
from dkv._limits import MS, NEVER_US, SECOND
from dkv._protocol.status import ClusterInfo
from dkv.client._connection_state import ConnectionMonitor, ConnectionState
from dkv.client._engine.grouping import CallGroup
from dkv.client._engine.node_selector import NodeSelector

_INTERVAL_US = 1 * SECOND
# Several checks must fit between the first failure and the report of an outage.
_INTERVAL_AFTER_FAILURE_US = 500 * MS
# How long a client may go without a response before it asks for one. A lease with the default TTL
# is renewed more often than this, and so causes no further requests.
_MAX_QUIET_WITH_LEASE_US = 4 * SECOND
_MAX_QUIET_WITH_LISTENER_US = 1_500 * MS
# A blocking client may read a response only during its next call, when it is no longer true.
_MAX_RESPONSE_AGE_US = 3 * SECOND
_OUTAGE_CODES = (Code.NO_LEADER, Code.BOOTSTRAPPING, Code.NOT_READY, Code.STOPPING)


class ClientHealthCheck:
    """Reports one engine's observations to the client's monitor. It does no I/O.

    Attributes:
        due_us: The monotonic time at which to call `check`, or NEVER_US while the client is idle.
    """

    def __init__(self, monitor: ConnectionMonitor, nodes: NodeSelector) -> None:
        self.due_us = NEVER_US
        self._monitor = monitor
        self._nodes = nodes
        self._is_denied = False

    def start(self, now_us: int) -> None:
        """Start or continue the periodic checks, because the client is in use."""
        self._monitor.record_activity()
        self._monitor.awaits_success = True
        self.due_us = min(self.due_us, now_us + _INTERVAL_AFTER_FAILURE_US)

    def check(self, groups: Collection[CallGroup], now_us: int) -> list[int]:
        """Update `due_us`, and return the endpoints to which to send a `members` request.

        Args:
            groups: All groups that have pending calls.
            now_us: The monotonic time.
        """
        monitor = self._monitor
        is_in_use = bool(monitor.listeners or monitor.leases or groups)
        if is_in_use:
            monitor.record_activity()
        is_over = monitor.state in (ConnectionState.IDLE, ConnectionState.CLOSED)
        # Each request with a rejected certificate causes a warning in the node's log.
        if is_over or (self._is_denied and not is_in_use):
            self.due_us = NEVER_US
            return []
        self.due_us = now_us + _INTERVAL_US
        connected = self._nodes.connected()
        if not connected:
            monitor.record_failure(self._nodes.failure_reason())
        if monitor.failing_since_us is None and monitor.state is ConnectionState.CONNECTED:
            return self._check_if_quiet(connected, now_us)
        if monitor.state is not ConnectionState.DISCONNECTED:
            self.due_us = now_us + _INTERVAL_AFTER_FAILURE_US
        asked = {group.pinned_endpoint for group in groups}
        return [endpoint for endpoint in connected if endpoint not in asked]

    def _check_if_quiet(self, connected: list[int], now_us: int) -> list[int]:
        monitor = self._monitor
        if not monitor.listeners and not monitor.leases:
            return []
        monitor.awaits_success = True
        limit_us = _MAX_QUIET_WITH_LISTENER_US if monitor.listeners else _MAX_QUIET_WITH_LEASE_US
        if not connected or now_us - monitor.succeeded_us < limit_us:
            return []
        return [connected[now_us // SECOND % len(connected)]]

    def record_result(self, group: CallGroup) -> None:
        """Record that a node has executed a group's calls."""
        call = group.calls[0]
        # Nodes serve other requests, such as serializable reads, even without a quorum.
        needs_quorum = group.is_write or (call.prefers_leader and call.name != "watch")
        is_failing = self._monitor.failing_since_us is not None
        if needs_quorum or (not is_failing and group.pinned_endpoint is None):
            self._monitor.record_success()

    def record_members(
        self, cluster: ClusterInfo | None, error: RequestError | None, sent_us: int, now_us: int
    ) -> None:
        """Record the outcome of a `members` request."""
        monitor = self._monitor
        if now_us - sent_us > _MAX_RESPONSE_AGE_US:
            return
        self._is_denied = isinstance(error, Denied)
        if cluster is not None and cluster.leader:
            monitor.record_leader(cluster.leader, cluster.term)
            monitor.record_success()
        elif error is None:
            self._record_failure(RULES[Code.NO_LEADER].message, now_us)
        elif self._is_denied:
            is_unanimous = all(node.denial for node in self._nodes.endpoints.values())
            monitor.record_failure(str(error), is_conclusive=is_unanimous)
        elif error.code is Code.CONNECTION_LOST and monitor.succeeded_us < sent_us:
            self._record_silence(now_us)

    def record_retry(self, group: CallGroup, code: Code, now_us: int) -> None:
        """Record that a group's attempt has failed. Without a response, it is CONNECTION_LOST."""
        if group.pinned_endpoint is not None:
            return
        # A node's own error message may quote the request, so the log gets the standard text.
        reason = "no response" if code is Code.CONNECTION_LOST else RULES[code].summary
        address = self._nodes.endpoints[group.location].address
        self._monitor.record_retry(group.calls[0].name, address, reason)
        if code is Code.CONNECTION_LOST:
            self._record_silence(now_us)
        elif code in _OUTAGE_CODES:
            self._record_failure(RULES[code].message, now_us)

    def record_timeout(self, timeout_us: int, now_us: int) -> None:
        """Record that a call has had no response for its whole timeout."""
        # With a very short timeout, even a healthy node may not have been connected yet.
        if not self._nodes.connected() and timeout_us >= _INTERVAL_AFTER_FAILURE_US:
            self._monitor.record_failure(self._nodes.failure_reason(), is_conclusive=True)
        else:
            self._record_silence(now_us)

    def record_disconnect(self, now_us: int) -> None:
        """Record that a connection was closed, or could not be opened."""
        if not self._nodes.connected():
            self._record_silence(now_us)

    def _record_silence(self, now_us: int) -> None:
        self._record_failure(self._nodes.failure_reason(), now_us)

    def _record_failure(self, reason: str, now_us: int) -> None:
        if self._monitor.failing_since_us is None or self.due_us == NEVER_US:
            self.start(now_us)
        self._monitor.record_failure(reason)
