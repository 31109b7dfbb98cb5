"""A client's connection state, and the log records about its connections.

The engines report what they observe (`health_check.py`) to the client's `ConnectionMonitor`. A
blocking client has two engines on different threads. They share one monitor, so that an event is
reported once.

The monitor has no lock, because a signal handler that interrupted its holder would stop the lease
renewals of the other thread. If two observations race, the next one corrects the state.
"""

from collections.abc import Callable, Sized
from enum import StrEnum

from dkv._limits import SECOND
from dkv._retry_log import RetryLog
from dkv.client._concurrency.callbacks import DEBUG, INFO, WARNING, ClientLog

# Failures count as an outage once they last this long, which a leader election does not.
_OUTAGE_AFTER_US = 2 * SECOND
# Observations are out of date after this long. An active client makes one at least every 5 s.
_IDLE_AFTER_US = 10 * SECOND
_LOG_INTERVAL_US = 60 * SECOND
# A node that disconnects more often than this in one interval is flapping.
_LOG_BURST = 3


class ConnectionState(StrEnum):
    """Whether a client can use its cluster.

    Calls work in every state except `CLOSED`. Losing a majority of the nodes makes the client
    `DISCONNECTED`, although serializable reads may still succeed. Noticing that, or frozen nodes,
    takes 3 to 8 s. The state does not tell whether a lock is still held; its permit does.

    Attributes:
        IDLE: The client does not know, because it has not contacted the cluster in the last 10 s.
        CONNECTING: The client is waiting for its first response since it was idle.
        CONNECTED: A node responds and has a leader. A normal failover does not change this.
        DISCONNECTED: For about 2 s, every node has been unreachable, has had no leader, or has
            rejected the certificate. The client recovers by itself when that changes.
        CLOSED: The client has been closed. This state is final.
    """

    IDLE = "idle"
    CONNECTING = "connecting"
    CONNECTED = "connected"
    DISCONNECTED = "disconnected"
    CLOSED = "closed"


ConnectionListener = Callable[[ConnectionState], object]


class ConnectionMonitor:
    """Derives the connection state from successes and failures, and reports its changes.

    Args:
        clock: Returns the monotonic time in microseconds.

    Attributes:
        log: The client's log.
        listeners: For each of the application's listeners, a function that schedules a call to it.
        leases: The leases that the client holds.
        loop_engine_id: The `id` of the engine that an event loop drives, or 0 if there is none.
        awaits_success: Whether the next result should be reported. Reporting all would be slow.
        succeeded_us: When the last success was reported.
        failing_since_us: When the first failure after that success occurred, or None.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self.log = ClientLog()
        self.listeners: dict[ConnectionListener, ConnectionListener] = {}
        self.leases: Sized = ()
        self._clock = clock
        self._is_closed = False
        self.reset()

    def reset(self) -> None:
        """Forget all observations, as a forked child must."""
        self.loop_engine_id = 0
        self.awaits_success = True
        self.succeeded_us = 0
        self.failing_since_us: int | None = None
        self._state = ConnectionState.CLOSED if self._is_closed else ConnectionState.IDLE
        self._idle_at_us = 0
        # The start of the outage that the log has reported, or None.
        self._outage_start_us: int | None = None
        self._leader = ""
        self._term = 0
        self._is_connected_by_address: dict[str, bool] = {}
        self._next_log_us: dict[str, int] = {}

    # -- the state -------------------------------------------------------------------------------
    @property
    def state(self) -> ConnectionState:
        """The current state."""
        if self._is_closed:
            return ConnectionState.CLOSED
        return self._state if self._clock() < self._idle_at_us else ConnectionState.IDLE

    def record_activity(self) -> None:
        """Record that the client is in a position to notice failures."""
        was_idle = self.state is ConnectionState.IDLE
        self._idle_at_us = self._clock() + _IDLE_AFTER_US
        if was_idle:
            self.failing_since_us = None
            self.awaits_success = True
            self._set_state(ConnectionState.CONNECTING)

    def record_success(self) -> None:
        """Record that the cluster is available."""
        self.record_activity()
        self.succeeded_us = self._clock()
        self.failing_since_us = None
        self.awaits_success = False
        start_us = self._outage_start_us
        self._outage_start_us = None
        if start_us is not None:
            seconds = (self.succeeded_us - start_us) / SECOND
            self._log(WARNING, "reconnected to the cluster after %.0fs", seconds)
        self._set_state(ConnectionState.CONNECTED)

    def record_failure(self, reason: str, *, is_conclusive: bool = False) -> None:
        """Record a sign of an outage. Unless it is conclusive, it counts only if it persists."""
        self.record_activity()
        now_us = self._clock()
        since_us = self.failing_since_us or now_us
        self.failing_since_us = since_us
        self.awaits_success = True
        if not is_conclusive and now_us - since_us < _OUTAGE_AFTER_US:
            return
        start_us = self._outage_start_us
        if start_us is None:
            self._outage_start_us = since_us
            self._next_log_us["outage"] = now_us + _LOG_INTERVAL_US
            self._log(WARNING, "cluster is unavailable: %s", reason)
        elif self.is_log_due("outage"):
            seconds = (now_us - start_us) / SECOND
            self._log(WARNING, "cluster is still unavailable after %.0fs: %s", seconds, reason)
        self._set_state(ConnectionState.DISCONNECTED)

    def close(self) -> None:
        """Enter the final state, and drop the listeners."""
        self._is_closed = True
        self._set_state(ConnectionState.CLOSED)
        self.listeners.clear()

    def _set_state(self, state: ConnectionState) -> None:
        if self._state is state or self._state is ConnectionState.CLOSED:
            return
        self._state = state
        while True:
            for notify in self.listeners.copy().values():
                notify(state)
            # If another thread has overtaken this one, its state must be the last to be delivered.
            if self._state is state:
                return
            state = self._state

    # -- events that are only logged -------------------------------------------------------------
    def record_connection(self, engine_id: int, address: str, failure: str) -> None:
        """Record that an engine has connected to a node, or with a `failure`, that it has not."""
        # An engine without an event loop sees events only during calls, possibly hours after the
        # other engine has reported them.
        if self.loop_engine_id not in (0, engine_id):
            return
        was_connected = self._is_connected_by_address.get(address)
        self._is_connected_by_address[address] = not failure
        if failure and was_connected:
            level = WARNING if self._is_within_burst(f"lost {address}") else DEBUG
            self._log(level, "lost connection to node %s: %s", address, failure)
        elif failure and was_connected is None:
            self._log(INFO, "node %s is unreachable: %s", address, failure)
        elif not failure and was_connected is None:
            self._log(DEBUG, "connected to node %s", address)
        elif not failure and not was_connected:
            # The cluster may have been recreated, in which case its terms start over.
            self._term = 0
            level = INFO if self._is_within_burst(f"reconnected {address}") else DEBUG
            self._log(level, "reconnected to node %s", address)

    def record_leader(self, leader: str, term: int) -> None:
        """Record the leader that a node has reported for a Raft term."""
        if term <= self._term:
            return
        previous = self._leader
        self._leader = leader
        self._term = term
        if previous not in ("", leader):
            self._log(INFO, "leader changed from %s to %s (term %d)", previous, leader, term)

    def record_retry(self, operation: str, address: str, reason: str) -> None:
        """Record that a request is sent again. `reason` must come from a fixed set of texts."""
        is_news = self._outage_start_us is None and self.is_log_due(reason)
        level = INFO if is_news else DEBUG
        self._log(level, "retrying %s, which failed on node %s: %s", operation, address, reason)

    def warn_of_retries(self, message: str, *args: object) -> None:
        """Write a `RetryLog`'s record. Thousands of watches or locks may fail for one reason."""
        # The first argument is the action, and the second, if any, the name of the cause.
        topic = f"{message} {args[1:2]}"
        self._log(WARNING if self._is_within_burst(topic) else DEBUG, message, *args)

    def is_log_due(self, topic: str, interval_us: int = _LOG_INTERVAL_US) -> bool:
        """Return True at most once per interval for each topic."""
        now_us = self._clock()
        if now_us < self._next_log_us.get(topic, 0):
            return False
        self._next_log_us[topic] = now_us + interval_us
        return True

    def _is_within_burst(self, topic: str) -> bool:
        return any(self.is_log_due(f"{topic} {slot}") for slot in range(_LOG_BURST))

    def _log(self, level: int, message: str, *args: object) -> None:
        if not self._is_closed:
            self.log.write(level, message, *args)


class ClientRetryLog(RetryLog):
    """The `RetryLog` of a watch, lock or lease. It leaves outages to the client's monitor."""

    def __init__(self, action: str, clock: Callable[[], float], monitor: ConnectionMonitor) -> None:
        super().__init__(action, clock, monitor.warn_of_retries)
        self._monitor = monitor

    def record_failure(self, error: Exception) -> None:
        """Record that an attempt has failed, unless the log already says that all do."""
        if self._monitor.state is not ConnectionState.DISCONNECTED:
            super().record_failure(error)
