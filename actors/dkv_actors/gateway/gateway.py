"""The gateway actor, which receives clients' requests and replies to them.

`Intake` decides when it is a client message's turn. The message then takes one route,
`Gateway._route`, and each stage may end it with an error reply:

    1. admit            Admission        authenticates and validates it, and splits it into requests
    2. check capacity   Capacity         whether the node is ready for a request, and has room
    3. authorize        Authorization    checks the sender's roles, perhaps after a read barrier
    4. execute          ClientWrites     writes, through the Raft log
                        ClientReads      reads, in this node's state machine
                        ClientWatches    long polls of watches, in this node's state machine
                        LeaderRequests   membership requests, at the leader
                        LocalRequests    requests about this node
                        Questions        confirmations of the leader, for witnessed reads
    5. reply            ReplySender      called by the executing component once it has the outcome

Stages 4 and 5 only queue their messages, and `Gateway._finish_turn` sends them in batches.

A request that must be authorized again, as after its barrier, returns to stage 3 through
`GatewayContext.resumed`. How the stages treat an operation is declared in its `OperationKind`.

The gateway shares a thread with other actors, so each turn must be short. Every request has a
`cost`, where one small operation costs 1, and `TURN_BUDGET` limits the total cost per turn.

Components never call back into the route, so this module alone shows when a request can execute. A
resumed request skips the first stages, or it would be audited twice and could get `busy` late.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from dkv._errors import Code
from dkv._limits import MS, NEVER_US, SECOND, RequestLimits
from dkv._protocol import ops
from dkv._protocol.status import GatewayStatus
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.access import unpack_access
from dkv_actors.core.messages.address import Instant, Local, Outbox
from dkv_actors.core.messages.messages import (
    AccessChanged,
    AdminResponse,
    Applied,
    AppliedUpTo,
    BootstrapBlocked,
    CertificatesLoaded,
    ClientDisconnected,
    CloseConnections,
    ClusterIdAssigned,
    FromClient,
    Installed,
    JoinInfoChanged,
    LeaderAlive,
    LeaderChanged,
    PeerList,
    Probe,
    ProposalsLost,
    ReadIndexResponse,
    ReadResponse,
    Refused,
    StatusCollected,
    Stop,
    Stopped,
    TailResponse,
    Testimony,
    WatchPush,
    WitnessedIndex,
)
from dkv_actors.core.principal import KeyHolder
from dkv_actors.core.timing import Timing
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.gateway.admission import Admission, RejectedRequest
from dkv_actors.gateway.audit import AuditLog
from dkv_actors.gateway.authorization import Authorization
from dkv_actors.gateway.availability import Availability
from dkv_actors.gateway.capacity import Capacity
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.intake import TURN_BUDGET, Intake, estimate_parsing_cost
from dkv_actors.gateway.leader_requests import LeaderRequests, MemberVerifier
from dkv_actors.gateway.local_requests import LocalRequests
from dkv_actors.gateway.pending import (
    RECHECK_INTERVAL_US,
    PendingBatch,
    RequestTracker,
    parse_leader_code,
)
from dkv_actors.gateway.progress_notices import ProgressNotices
from dkv_actors.gateway.questions import Questions
from dkv_actors.gateway.readiness import ReadinessProbe
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.request_stats import RequestStats
from dkv_actors.gateway.requests import (
    ClientRequest,
    LinearizableRead,
    PendingWatch,
    PendingWrite,
    Rejection,
    SerializableRead,
)
from dkv_actors.gateway.watches import ClientWatches
from dkv_actors.gateway.writes import ClientWrites

_UNSENT_REFRESH_INTERVAL_US = 20 * MS
_STOP_GRACE_US = 2 * SECOND
# How long a revoked key stays connected, so that it can receive its last replies.
REVOKED_GRACE_US = 500 * MS


class _ScheduledDisconnect(NamedTuple):
    due_us: int
    user_ids: frozenset[str]


class Gateway:
    """The actor that serves clients.

    Args:
        node: This node's name.
        limits: This node's size limits, which clients can query.
        admission: Authenticates and validates requests.
        certificates: The contents of the certificate files at startup.
        counters: The gateway's event counters.
        join_info: The answer to `join_info`, until consensus sends a newer one.
        verify_member: Verifies a member's certificate and returns its key.
        timing: Raft's timeouts.
        slow_us: Log requests that take longer than this. 0 disables the log.

    Attributes:
        deadline: When `handle` must be called even if no message arrives, in microseconds.
        unsent: The replies that clients have not read yet. The socket layer updates the counts.
        stats: The request statistics.
        readiness: The probe behind `/readyz`.
    """

    name = Local.GATEWAY

    def __init__(
        self,
        node: str,
        limits: RequestLimits,
        admission: Admission,
        certificates: CertificatesLoaded,
        counters: Counters,
        join_info: JoinInfoChanged,
        verify_member: MemberVerifier,
        timing: Timing,
        slow_us: int = 0,
    ) -> None:
        self.deadline = NEVER_US
        self.counters = counters
        self.stats = RequestStats(slow_us)
        unsent = UnsentResponses()
        self.unsent = unsent
        self.readiness = ReadinessProbe()
        self._node = node
        self._admission = admission
        self._access = admission.access

        context = GatewayContext(timing)
        tracker = RequestTracker()
        audit = AuditLog(context, counters)
        replies = ReplySender(context, tracker, admission, self.stats, audit)
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._availability = Availability(context, self._node)
        self._intake = Intake(context, admission, replies, unsent, self._route)
        self._watches = ClientWatches(context, tracker, replies, unsent)
        self._reads = ClientReads(node, context, tracker, replies, self._watches, self.readiness)
        self._writes = ClientWrites(context, tracker, replies, self._reads, counters)
        self._leader_requests = LeaderRequests(context, tracker, replies, verify_member)
        self._local_requests = LocalRequests(
            node,
            context,
            tracker,
            replies,
            self._access,
            unsent,
            limits,
            join_info,
        )
        self._local_requests.set_server_certificate(certificates.server)
        self._questions = Questions(context, tracker, replies)
        self._capacity = Capacity(context, self._availability, self._access, tracker.limiter)
        self._authorization = Authorization(context, self._access, replies, audit, self._reads)
        self._notices = ProgressNotices(context, replies)

        self._leader_term = 0  # The last term in which this node knew a leader.
        # What `_handle_leader_alive` has noted at earlier heartbeats.
        self._last_batch_before_heartbeat = 0
        self._target_index = 0
        self._closed_clients: set[bytes] = set()
        self._disconnects: deque[_ScheduledDisconnect] = deque()
        self._next_connection_check_us = 0
        self._next_unsent_refresh_us = 0
        self._stop_deadline_us = NEVER_US  # Finite only between `Stop` and `Stopped`.
        self._handlers: dict[type, Callable[[Any], None]] = {
            FromClient: self._intake.receive,
            Applied: self._writes.handle_applied,
            ReadResponse: self._reads.handle_read_response,
            WatchPush: self._watches.handle_push,
            ReadIndexResponse: self._reads.handle_read_index,
            WitnessedIndex: self._reads.handle_read_index,
            Testimony: self._questions.handle_testimony,
            AdminResponse: self._leader_requests.handle_admin_response,
            ClusterIdAssigned: self._local_requests.handle_identified,
            AppliedUpTo: self._local_requests.handle_applied_up_to,
            TailResponse: self._local_requests.handle_tail_response,
            StatusCollected: self._local_requests.handle_status,
            PeerList: self._local_requests.handle_peer_list,
            JoinInfoChanged: self._local_requests.handle_join_info,
            ProposalsLost: self._writes.handle_lost,
            Refused: self._handle_refused,
            LeaderChanged: self._handle_leader_changed,
            LeaderAlive: self._handle_leader_alive,
            AccessChanged: self._handle_access_changed,
            CertificatesLoaded: self._handle_certificates_loaded,
            ClientDisconnected: self._handle_client_disconnected,
            BootstrapBlocked: self._handle_bootstrap_blocked,
            Installed: self._handle_snapshot_installed,
            Probe: self._handle_probe,
            Stop: self._handle_stop,
        }

    @property
    def cluster_id(self) -> bytes:
        """The id that clients see, which is empty until the cluster has bootstrapped."""
        return self._local_requests.cluster_id

    def find_key_holder(self, user_id: str) -> KeyHolder | None:
        """Return the owner of a client's public key, or None if the key is unauthenticated.

        Connections with this key count against that owner's connection limit. Thread-safe.
        """
        principal = self._admission.find_principal(user_id) if user_id else None
        if principal is None:
            return None
        # Admins have no limit of their own.
        name = "" if self._access.is_admin(principal) else principal.name
        return KeyHolder(name, principal.is_node)

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        """Process a batch of messages and all due timers, and return the messages to send."""
        self._context.begin(now)
        for msg in batch:
            self._handlers[type(msg)](msg)
            if self._context.resumed:
                self._resume()
        self.deadline = self._finish_turn(now)
        return self._context.outbox

    def _finish_turn(self, now: Instant) -> int:
        """Run due timers, send what the components have queued, and return the next deadline."""
        due_us = NEVER_US
        # The batch may contain requests from a connection that has just closed. Cleaning up after
        # the batch ensures that those requests are dropped too.
        if self._closed_clients:
            due_us = self._check_connections()
        # If a connection may be at its limit of unread replies, check whether it has read some.
        if self.unsent.is_congested:
            due_us = min(due_us, self._refresh_unsent())
        if self._disconnects:
            due_us = min(due_us, self._disconnect_revoked_keys())
        has_backlog = self._intake.finish_turn()
        if now.us >= self._tracker.wake_us:
            self._check_batches()
        self._reads.flush()
        if self._questions.unasked:
            self._questions.flush()
        if self._writes.has_unproposed:
            due_us = min(due_us, self._writes.flush())
        if self._local_requests.due_us < NEVER_US:
            self._local_requests.flush()
            due_us = min(due_us, self._local_requests.due_us)
        if now.us >= self._watches.deadline:
            self._watches.process_cancellations()
        if not self._availability.is_available:
            due_us = min(due_us, self._availability.log_outage())
        if self._stop_deadline_us < NEVER_US:
            due_us = min(due_us, self._continue_shutdown())
        if now.us >= self._notices.due_us:
            waiting = [*self._writes.list_unproposed(), *self._tracker.list_in_flight()]
            self._notices.send(self._tracker.with_duplicates(waiting))
        if self._notices.due_us == NEVER_US and self._tracker.op_count:
            self._notices.start_timer()
        self._replies.flush()

        due_us = min(due_us, self._watches.deadline, self._tracker.wake_us, self._notices.due_us)
        return 0 if has_backlog else due_us

    def status(self) -> GatewayStatus:
        """Return the gateway's section of the node status."""
        access = self._access.rules
        availability = self._availability
        return GatewayStatus(
            in_flight=self._tracker.op_count,
            in_flight_bytes=self._tracker.size,
            unavailable_reason="" if availability.is_available else availability.problem,
            permissions=access.count_permissions(),
            revocations=len(access.revoked),
            failed_writes=self.stats.failed_writes,
            request_latency=self.stats.duration_buckets(),
            counters=self.counters.as_dict(),
        )

    # -- The route ---------------------------------------------------------------------------------
    def _route(self, msg: FromClient) -> int:
        """Take a client's message through the stages, and return the cost to charge its sender."""
        cost = 0
        is_admitted = True
        for request in self._admission.admit(msg, self._context.now):
            if isinstance(request, RejectedRequest):
                self._replies.reject_unadmitted(request)
                is_admitted = False
                continue
            if rejection := self._capacity.find_rejection(request):
                self.counters.add(f"rejected_{rejection.code.name.lower()}")
                self._replies.reject(request, *rejection)
            elif self._authorization.authorize(request):
                self._execute(request)
            # Do not charge `weight`, the cost of executing, for a request that was only decoded.
            cost += request.cost - (request.weight if rejection or request.was_denied else 0)
        return cost if cost and is_admitted else cost + estimate_parsing_cost(msg.frame)

    def _resume(self) -> None:
        """Take the requests that have returned to the route through its remaining stages."""
        while self._context.resumed:
            request = self._context.resumed.popleft()
            if self._authorization.reauthorize(request):
                self._execute(request)

    def _execute(self, request: ClientRequest) -> None:
        """Pass an authorized request to the component that executes it and replies."""
        if isinstance(request, PendingWrite):
            self._writes.add(request)
        elif isinstance(request, LinearizableRead):
            self._reads.add_linearizable(request)
        elif isinstance(request, SerializableRead):
            self._reads.add_local(request)
        elif isinstance(request, PendingWatch):
            self._watches.add(request)
        elif request.kind.is_question:
            self._questions.add(request)
        elif isinstance(request.op, ops.WatchCancel):
            self._watches.cancel_watch(request, request.op)
        elif request.kind.route == "leader":
            self._leader_requests.add(request)
        else:
            self._local_requests.add(request)

    # -- Timers. A method that returns an int returns when it must be called again. ----------------
    def _check_connections(self) -> int:
        """Release the capacity that closed connections still occupy.

        This scans all requests in flight. It is rate-limited, so that a client cannot slow down
        the node by reconnecting constantly.
        """
        now_us = self._context.now.us
        if now_us < self._next_connection_check_us:
            return self._next_connection_check_us
        self._next_connection_check_us = now_us + RECHECK_INTERVAL_US
        clients, self._closed_clients = self._closed_clients, set()
        self._intake.drop_clients(clients)
        self._reads.drop_clients(clients)
        self._writes.drop_clients(clients)
        self._watches.drop_clients(clients)
        self._local_requests.drop_clients(clients)
        self._tracker.drop_clients(clients)
        for client in clients:
            self.unsent.drop(client)
        return NEVER_US

    def _refresh_unsent(self) -> int:
        """Deduct the replies that clients have read, so that their paused reads can resume."""
        now_us = self._context.now.us
        if now_us >= self._next_unsent_refresh_us:
            self._next_unsent_refresh_us = now_us + _UNSENT_REFRESH_INTERVAL_US
            self.unsent.refresh()
        return self._next_unsent_refresh_us if self.unsent.is_congested else NEVER_US

    def _disconnect_revoked_keys(self) -> int:
        while self._disconnects and self._disconnects[0].due_us <= self._context.now.us:
            msg = CloseConnections(self._disconnects.popleft().user_ids)
            self._context.outbox.append((Local.EVENT_LOOP, msg))
        return self._disconnects[0].due_us if self._disconnects else NEVER_US

    def _continue_shutdown(self) -> int:
        is_drained = not self._tracker.op_count and not self._watches.polls
        if is_drained or self._context.now.us >= self._stop_deadline_us:
            self._stop_deadline_us = NEVER_US
            self._context.outbox.append((Local.NODE, Stopped(self.name.value)))
        return self._stop_deadline_us

    def _check_batches(self) -> None:
        """Fail expired requests, and retry the batches of requests that are due."""
        now_us = self._context.now.us
        for number, batch in self._tracker.collect_due_batches(now_us, TURN_BUDGET).items():
            open_requests = self._replies.fail_expired(batch.requests)
            if not open_requests:
                self._tracker.pop_batch(number)
            elif batch.retry_us > now_us:
                self._tracker.schedule(batch, batch.retry_us)
            elif not self._context.cluster.leader:
                self._tracker.schedule(batch, now_us + RECHECK_INTERVAL_US)
            else:
                batch.owner.retry(number, batch, open_requests)
                self._resume()

    def _retry_all(self) -> None:
        """Make every batch that may be retried due immediately."""
        # Only a limited window of proposals may be in flight. The current ones may be lost, so they
        # must no longer occupy the window and hold back new proposals.
        self._writes.reset_window()
        for batch in self._tracker.batches.values():
            if batch.is_in_flight or batch.retry_us != NEVER_US:
                self._tracker.mark_lost(batch, self._context.now.us)

    # -- Messages from other actors ----------------------------------------------------------------
    def _handle_refused(self, msg: Refused) -> None:
        # Consensus has refused the batch, so it leaves the window of proposals in flight.
        self._writes.release_window(msg.batch)
        batch: PendingBatch[Any] | None = self._tracker.pop_batch(msg.batch)
        if batch is None:
            self.readiness.handle_response(msg, self._context)
        else:
            batch.owner.handle_rejection(batch, parse_leader_code(msg.code))

    def _handle_leader_changed(self, msg: LeaderChanged) -> None:
        previous = self._context.cluster
        self._context.cluster = msg
        # The feature level determines which operations are available.
        is_level_stale = msg.is_level_stale or not msg.is_bootstrapped
        self._admission.set_feature_level(msg.feature_level, is_level_stale)
        self._availability.update(previous)
        if msg.leader and msg.term != self._leader_term:
            # Requests that were sent to the previous leader may be lost.
            self._leader_term = msg.term
            self._retry_all()

    def _handle_snapshot_installed(self, _msg: Installed) -> None:
        # The snapshot may include writes that this node proposed, so `Applied` will never arrive
        # for them. A retry gets the response that their session has cached.
        self._retry_all()

    def _handle_leader_alive(self, msg: LeaderAlive) -> None:
        self._replies.record_leader_contact()
        # Under load a node is always slightly behind, so it need not reach the current commit
        # index. It keeps up if it has reached the one that it saw when it last kept up.
        keeps_up = msg.commit_index - msg.lag >= min(self._target_index, msg.commit_index)
        if keeps_up:
            self._target_index = msg.commit_index
            self._watches.record_fresh()
        if keeps_up and not msg.is_stalled and self._access.is_current:
            self._notices.record_progress(self._context.now.us - msg.silence_ms * MS)
        # While the leader does not hear this node, further questions would only queue up.
        is_heard = msg.silence_ms * MS < 2 * self._context.timing.heartbeat_us
        if is_heard and self._context.cluster.leader != self._node:
            # A forwarded batch or its response can be lost. Follow up, with small messages, on
            # those that were already in flight at the previous heartbeat.
            self._writes.find_proposals(self._last_batch_before_heartbeat)
            self._reads.repeat_requests(self._last_batch_before_heartbeat)
        self._last_batch_before_heartbeat = self._tracker.last_batch_number

    def _handle_access_changed(self, msg: AccessChanged) -> None:
        self._access.set_current(msg.is_current)
        access = unpack_access(msg.access)
        if access.revoked != self._access.rules.revoked:
            self._context.outbox.append((Local.CONSENSUS, msg))
        if user_ids := self._admission.update_access(access):
            due_us = self._context.now.us + REVOKED_GRACE_US
            self._disconnects.append(_ScheduledDisconnect(due_us, user_ids))

    def _handle_certificates_loaded(self, msg: CertificatesLoaded) -> None:
        """Present the new server certificate, and disconnect the clients of retired CAs."""
        self._local_requests.set_server_certificate(msg.server)
        if user_ids := self._admission.evict_untrusted(msg.client_authorities):
            self._context.outbox.append((Local.EVENT_LOOP, CloseConnections(user_ids)))

    def _handle_client_disconnected(self, msg: ClientDisconnected) -> None:
        self._closed_clients.add(msg.client)

    def _handle_bootstrap_blocked(self, msg: BootstrapBlocked) -> None:
        self._availability.bootstrap_wait_reason = msg.reason

    def _handle_probe(self, msg: Probe) -> None:
        rejection = self._context.shutdown_rejection or self._availability.rejection
        self.readiness.start(msg, self._tracker.next_batch_number(), rejection, self._context)

    def _handle_stop(self, _msg: Stop) -> None:
        if self._context.shutdown_rejection:
            return
        rejection = Rejection(Code.STOPPING, f"node {self._node} is shutting down")
        self._context.shutdown_rejection = rejection
        self._stop_deadline_us = self._context.now.us + _STOP_GRACE_US
        self._local_requests.cancel_tails(rejection)
        self._watches.cancel_all(rejection)
