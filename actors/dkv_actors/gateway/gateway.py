"""The gateway actor, which receives clients' requests and replies to them.

`Intake` decides when a message is decoded, and `Admission` validates it. The gateway then checks
that the node has capacity, and routes each request to one component:

    ClientWrites     writes, through the Raft log
    ClientReads      reads, to this node's state machine
    ClientWatches    long polls of watches, to this node's state machine
    LeaderRequests   membership requests, to the leader
    LocalRequests    requests about this node

A client is identified by its public key, which ZeroMQ reports as the `user_id`. Permissions belong
to the principal, the identity that the key's certificate names.

The state machine checks permissions for reads and writes. All other requests are authorized here,
against this node's possibly stale copy of the access rules. Membership changes and `tail`, which
lists recent log entries, therefore first wait for a *read barrier*, a linearizable read that brings
the copy up to date. While the node is catching up, its rules may be far out of date. It then
rejects most requests other than writes and linearizable reads.

A request whose sender lacks the role for it is never routed, so readers cannot fill the log. But
the role may just have been assigned, so the denial also waits for a barrier.

The gateway shares a thread with other actors, so each turn must be short. Every request has a
`cost`, where one small operation costs 1, and `TURN_BUDGET` limits the total cost per turn.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import MS, NEVER_US, SECOND, RequestLimits
from dkv._protocol import ops
from dkv._protocol.results import JoinInfoResult
from dkv._protocol.status import GatewayStatus, NodeStatus
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.access import unpack_access
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION, Timing
from dkv_actors.core.messages.address import Instant, Local, Outbox
from dkv_actors.core.messages.messages import (
    AccessChanged,
    AdminResponse,
    Applied,
    AppliedUpTo,
    CertificatesLoaded,
    CloseConnections,
    ClusterIdAssigned,
    FromClient,
    Installed,
    LeaderAlive,
    LeaderChanged,
    PeerList,
    Probe,
    ProposalsLost,
    ReadIndexResponse,
    ReadResponse,
    Refused,
    Stop,
    Stopped,
    TailResponse,
    WatchPush,
)
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.gateway.admission import Admission
from dkv_actors.gateway.audit import AUDITED_OPERATIONS, AuditLog
from dkv_actors.gateway.availability import Availability
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.intake import TURN_BUDGET, Intake
from dkv_actors.gateway.leader_requests import LeaderRequests, MemberVerifier
from dkv_actors.gateway.local_requests import LocalRequests
from dkv_actors.gateway.pending import (
    RECHECK_INTERVAL_US,
    PendingRequest,
    Rejection,
    RequestTracker,
    parse_leader_code,
)
from dkv_actors.gateway.principal import ANONYMOUS_ADMIN, KeyHolder, Principal
from dkv_actors.gateway.progress_notices import ProgressNotices
from dkv_actors.gateway.readiness import ReadinessProbe
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.request_stats import RequestStats
from dkv_actors.gateway.watches import ClientWatches, is_watch_poll
from dkv_actors.gateway.writes import ClientWrites

_CATCHING_UP = Rejection(
    Code.NOT_READY, "this node is still catching up and cannot check permissions yet"
)
_ROLES_CHANGED = Rejection(
    Code.NOT_READY, "this node has only just learned of your new permissions; retry"
)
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
        get_node_status: Returns the status of the node and of its other actors.
        counters: The gateway's event counters.
        get_join_info: Returns the result of the `join_info` operation.
        verify_member: Verifies a member's certificate and returns its key.
        timing: Raft's timeouts.
        slow_us: Log requests that take longer than this. 0 disables the log.

    Attributes:
        deadline: When `handle` must be called even if no message arrives, in microseconds.
        unsent: The replies that clients have not read yet. The socket layer updates the counts.
        stats: The request statistics.
        readiness: The probe behind `/readyz`.
        on_certificate: Called with the routing id, the principal and the certificate's text when a
            client with an authenticated key presents a certificate. The text is unverified.
    """

    name = Local.GATEWAY

    def __init__(
        self,
        node: str,
        limits: RequestLimits,
        admission: Admission,
        get_node_status: Callable[[], NodeStatus],
        counters: Counters,
        get_join_info: Callable[[], JoinInfoResult],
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
        self.on_certificate: Callable[[bytes, Principal, bytes], None] | None = None
        self._node = node
        self._admission = admission
        self._get_node_status = get_node_status

        context = GatewayContext(timing)
        tracker = RequestTracker()
        self._audit = AuditLog(context, counters)
        replies = ReplySender(context, tracker, admission, self.stats, self._audit)
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._availability = Availability(context, self._node)
        self._intake = Intake(context, admission, replies, unsent, self._accept)
        self._watches = ClientWatches(context, tracker, replies, unsent, self._dispatch)
        self._reads = ClientReads(
            node, context, tracker, replies, self._watches, self.readiness, self._dispatch
        )
        self._writes = ClientWrites(context, tracker, replies, self._reads, counters)
        self._leader_requests = LeaderRequests(
            context, tracker, replies, verify_member, self._dispatch
        )
        self._local_requests = LocalRequests(
            node,
            context,
            tracker,
            replies,
            admission,
            unsent,
            limits,
            get_join_info,
            self._collect_status,
        )

        self._notices = ProgressNotices(context, replies)

        self._leader_term = 0  # The last term in which this node knew a leader.
        # What `_handle_leader_alive` has noted at earlier heartbeats.
        self._last_batch_before_heartbeat = 0
        self._target_index = 0
        self._closed_clients: deque[bytes] = deque()
        self._disconnects: deque[_ScheduledDisconnect] = deque()
        self._next_connection_check_us = 0
        self._next_unsent_refresh_us = 0
        self._shutdown_rejection: Rejection | None = None  # Set once `Stop` has arrived.
        self._stop_deadline_us = NEVER_US  # Finite only between `Stop` and `Stopped`.
        self._handlers: dict[type, Callable[[Any], None]] = {
            FromClient: self._intake.receive,
            Applied: self._writes.handle_applied,
            ReadResponse: self._reads.handle_read_response,
            WatchPush: self._watches.handle_push,
            ReadIndexResponse: self._reads.handle_read_index,
            AdminResponse: self._leader_requests.handle_admin_response,
            ClusterIdAssigned: self._local_requests.handle_identified,
            AppliedUpTo: self._local_requests.handle_applied_up_to,
            TailResponse: self._local_requests.handle_tail_response,
            PeerList: self._local_requests.handle_peer_list,
            ProposalsLost: self._writes.handle_lost,
            Refused: self._handle_refused,
            LeaderChanged: self._handle_leader_changed,
            LeaderAlive: self._handle_leader_alive,
            AccessChanged: self._handle_access_changed,
            CertificatesLoaded: self.load_certificates,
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
        name = "" if self._admission.is_admin(principal) else principal.name
        return KeyHolder(name, principal.is_node)

    def load_certificates(self, msg: CertificatesLoaded) -> None:
        """Present the new server certificate, and disconnect the clients of retired CAs."""
        self._local_requests.set_server_certificate(msg.server)
        if user_ids := self._admission.evict_untrusted(msg.client_authorities):
            self._context.outbox.append((Local.EVENT_LOOP, CloseConnections(user_ids)))

    def notify_connection_closed(self, client: bytes) -> None:
        """Schedule the requests of a closed connection to be dropped. Thread-safe."""
        self._closed_clients.append(client)

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        """Process a batch of messages and all due timers, and return the messages to send."""
        self._context.begin(now)
        for msg in batch:
            self._handlers[type(msg)](msg)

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
            waiting = self._writes.list_unproposed() + self._tracker.list_in_flight()
            self._notices.send(self._tracker.with_duplicates(waiting))
        if self._notices.due_us == NEVER_US and self._tracker.op_count:
            self._notices.start_timer()
        self._replies.flush()

        due_us = min(due_us, self._watches.deadline, self._tracker.wake_us, self._notices.due_us)
        self.deadline = 0 if has_backlog else due_us
        return self._context.outbox

    def status(self) -> GatewayStatus:
        """Return the gateway's section of the node status."""
        access = self._admission.access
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

    def set_bootstrap_wait_reason(self, reason: str) -> None:
        """Tell clients, probes and the log what keeps the bootstrap from finishing. Thread-safe."""
        self._availability.bootstrap_wait_reason = reason

    def _collect_status(self) -> NodeStatus:
        return replace(self._get_node_status(), gateway=self.status())

    # -- Routing -----------------------------------------------------------------------------------
    def _accept(self, request: PendingRequest) -> int:
        """Route or reject an admitted request, and return the cost to charge its sender."""
        if rejection := self._find_rejection(request):
            self.counters.add(f"rejected_{rejection.code.name.lower()}")
            self._replies.reject(request, rejection.code, rejection.message)
            # The request was only decoded, so do not charge `weight`, the cost of executing it.
            return request.cost - request.weight
        if self._admission.check_roles(request):
            request.was_denied = True
            self._dispatch(request)
            return request.cost - request.weight
        if not AUDITED_OPERATIONS.isdisjoint(request.op_names):
            self._audit.record_actions(request)
        route = request.kind.route
        if route == "write":
            self._writes.add(request)
        elif route != "read" or is_watch_poll(request):
            self._dispatch(request)
        elif request.is_serializable:
            self._reads.add_local(request)
        else:
            self._reads.add_linearizable(request)
        return request.cost

    def _dispatch(self, request: PendingRequest) -> None:
        """Authorize and route a request that was denied, or is no write or ordinary read.

        This runs again after the request's read barrier, and before each retry.
        """
        # Rejecting is always safe, so a known revocation needs no barrier.
        if reason := self._admission.revocation_reason(request.principal):
            self._replies.reject(request, Code.DENIED, reason)
        elif rejection := self._shutdown_rejection:
            self._replies.reject(request, rejection.code, rejection.message)
        elif _needs_barrier(request, has_leader=bool(self._context.cluster.leader)):
            # By then a node that is cut off has noticed, and has stopped its progress notices.
            timeout_us = self._context.timing.election_us_max
            self._reads.add_linearizable(request.create_barrier(self._context.now.us, timeout_us))
        elif denial := self._admission.check_roles(request):
            self._replies.reject(request, Code.DENIED, denial.message())
        elif request.was_denied and not is_watch_poll(request):
            # Later writes may have overtaken this request, so the client decides how to go on.
            self._replies.reject(request, *_ROLES_CHANGED)
        elif isinstance(request.op, ops.WatchCancel):
            self._watches.cancel_watch(request, request.op)
        elif request.kind.route == "local":
            if isinstance(request.op, ops.Authenticate) and self.on_certificate is not None:
                self.on_certificate(request.client, request.principal, request.op.certificate)
            self._local_requests.add(request)
        elif request.kind.route == "leader":
            self._leader_requests.add(request)
        else:
            self._watches.add(request)

    def _find_rejection(self, request: PendingRequest) -> Rejection | None:
        """Return why the node cannot accept a request now, or None if it can."""
        if self._shutdown_rejection:
            return self._shutdown_rejection
        kind = request.kind
        if not self._context.cluster.is_bootstrapped and (kind.route != "local" or kind.reads_log):
            return self._availability.rejection
        # Requests normally wait for an election. But a node that has just started may simply not
        # have heard from the leader yet, and then the client is better off with another node.
        if self._availability.is_starting and _needs_leader(request):
            return self._availability.rejection
        if not self._admission.is_access_current and _needs_local_permissions(request):
            return _CATCHING_UP

        limiter = self._tracker.limiter
        # `charged_principal` is the principal against whose limit the request counts.
        reason = limiter.rejection_reason(request.client, request.charged_principal)
        if not reason:
            return None
        if kind.is_renewal:
            # A principal's own overload must not make its leases expire, so renewals may use
            # reserve capacity beyond the normal limits.
            is_busy = not limiter.fits_reserve(
                request.client, request.charged_principal, request.cost
            )
        elif kind.allows_overload:
            # Operators need the status most when the node is overloaded.
            is_busy = limiter.connection_usage(request.client) >= MAX_REQUESTS_PER_CONNECTION
        else:
            # A request that gets an immediate reply takes no capacity.
            is_busy = kind.route != "local" or kind.is_long_poll
        return Rejection(Code.BUSY, reason) if is_busy else None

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
        if clients := {self._closed_clients.popleft() for _ in range(len(self._closed_clients))}:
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
        """Fail expired requests, and retry the batches of requests that are due.

        A batch's `owner` is the component that sent it, such as `ClientWrites`.
        """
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
        batch = self._tracker.pop_batch(msg.batch)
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
        if keeps_up and not msg.is_stalled and self._admission.is_access_current:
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
        self._admission.set_access_current(msg.is_current)
        access = unpack_access(msg.access)
        if access.revoked != self._admission.access.revoked:
            self._context.outbox.append((Local.CONSENSUS, msg))
        if user_ids := self._admission.update_access(access):
            due_us = self._context.now.us + REVOKED_GRACE_US
            self._disconnects.append(_ScheduledDisconnect(due_us, user_ids))

    def _handle_probe(self, msg: Probe) -> None:
        rejection = self._shutdown_rejection or self._availability.rejection
        self.readiness.start(msg, self._tracker.next_batch_number(), rejection, self._context)

    def _handle_stop(self, _msg: Stop) -> None:
        if self._shutdown_rejection:
            return
        self._shutdown_rejection = Rejection(Code.STOPPING, f"node {self._node} is shutting down")
        self._stop_deadline_us = self._context.now.us + _STOP_GRACE_US
        self._local_requests.cancel_tails(self._shutdown_rejection)
        self._watches.cancel_all(self._shutdown_rejection)


def _needs_leader(request: PendingRequest) -> bool:
    """Return whether a request is a write or a linearizable read."""
    if request.kind.route == "read":
        return not (request.is_serializable or is_watch_poll(request))
    return request.kind.route == "write"


def _needs_local_permissions(request: PendingRequest) -> bool:
    """Return whether a request is authorized only against this node's own state."""
    return not _needs_leader(request) and not request.kind.allows_stale_access


def _needs_barrier(request: PendingRequest, has_leader: bool) -> bool:
    """Return whether this node must catch up with the leader before it judges a request."""
    if request.has_passed_barrier:
        return False
    # A barrier needs a leader. Without one, `tail` is judged like a serializable read, because
    # operators then need to see what this node has applied.
    if not has_leader and (request.kind.route == "local" or request.is_serializable):
        return False
    # The request may have been denied only because this node had not yet applied a new permission.
    # Likewise, a watch's cursor may be ahead only because this node lags.
    if request.was_denied or request.was_ahead:
        return True
    # Without security, every client is ANONYMOUS_ADMIN, whose access cannot be taken away.
    is_sensitive = request.kind.is_mutation or request.kind.reads_log
    return is_sensitive and request.principal is not ANONYMOUS_ADMIN
