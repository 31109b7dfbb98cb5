"""Propose clients' writes, retry them if necessary, and reply once they are applied.

1. Admitted writes are proposed as a batch as soon as a leader is known. Under load, a batch lingers
   briefly while others are in flight, so that it can grow.
2. This node's own state machine delivers the responses (`Applied`), whichever node is the leader.
3. Writes in a session, `open_session` and `lease_renew` are proposed again, unchanged, if their
   batch was lost: in a new term, or when the leader reports that it has not arrived. No timer
   repeats a batch, because copies would swamp a slow link. Other writes are never retried.
4. A write that times out is reported as "not applied" only if all its proposals were rejected.
5. A request that did not fit into its entry's budget is proposed again as the first of a batch. It
   then has a whole budget, so at least one more operation finishes.

Batches are pipelined within a `ProposalWindow`. Further writes wait in a `FairQueue` rather than in
the Raft log, where they would delay every client. The queue gives each principal an equal share.

Lease renewals join the same queue, ahead of their principal's other writes. While many connections
renew, they linger first, so that they share entries.

Proposing renewals at a fixed interval would let a client that makes one call at a time renew only
one lease per interval. Other writes linger only under load: never waiting would give each message
its own entry, and always waiting for the previous batch would cost up to another round trip.
"""

from dkv._errors import Code
from dkv._limits import MS, NEVER_US, VERSION_METADATA_BYTES
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.response import has_errors, is_rejection, is_unfinished
from dkv_actors.core.messages.address import CONSENSUS
from dkv_actors.core.messages.entries import MAX_COMMANDS_PER_ENTRY, MAX_ENTRY_BYTES
from dkv_actors.core.messages.messages import Applied, FindProposals, ProposalsLost, Propose
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.fair_queue import FairQueue, Flow
from dkv_actors.gateway.pending import (
    RECHECK_INTERVAL_US,
    TRANSIENT_CODES,
    PendingBatch,
    RequestTracker,
)
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import PendingWrite
from dkv_actors.gateway.window import LIGHT_LOAD_OPERATIONS, ProposalWindow

# Under load, a batch waits for those in flight, but at most this long after the previous proposal.
BATCH_LINGER_US = 10 * MS
# A renewal waits until this long after the previous ones, which assumes a TTL of seconds. It does
# not if its connection has just had one answered: that client may be renewing many leases in turn.
RENEWAL_LINGER_US = 50 * MS


def _disk_needs(request: PendingWrite) -> tuple[bool, bool, int]:
    """Return a value that is equal for requests that a low disk treats alike."""
    return request.flags.needs_space, request.writes_keys, request.flags.implicit_bytes


class ClientWrites:
    """Batches and proposes writes.

    Attributes:
        has_unproposed: Whether any writes wait to be proposed, so that `flush` must be called.
    """

    def __init__(
        self,
        context: GatewayContext,
        tracker: RequestTracker,
        replies: ReplySender,
        reads: ClientReads,
        counters: Counters,
    ) -> None:
        self.has_unproposed = False
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._reads = reads
        self._counters = counters
        self._renewals: list[PendingWrite] = []
        self._window = ProposalWindow(queueing_us=context.timing.heartbeat_us)
        self._queue: FairQueue[PendingWrite] = FairQueue(self._window.admit)
        self._linger_until_us = 0
        self._paused_until_us = 0
        self._next_renewals_us = 0
        self._renewed_us: dict[bytes, int] = {}  # When each connection's last renewal was answered.
        self._next_expiry_check_us = 0

    def add(self, request: PendingWrite) -> None:
        """Queue a request to be proposed."""
        self._tracker.open(request)
        self.has_unproposed = True
        if request.kind.is_renewal:
            self._renewals.append(request)
            renewed_us = self._renewed_us.get(request.client, -NEVER_US)
            if self._context.now.us - renewed_us < RENEWAL_LINGER_US:
                self._next_renewals_us = 0
        elif self._is_duplicate(request):
            request.attempts += 1  # The earlier attempt may take effect.
            self._tracker.add_batch(self, [request], self._context.now.us + RECHECK_INTERVAL_US)
        elif not self._queue.flows and self._window.room > 0:
            self._window.admit(request)
        else:
            self._enqueue(request, is_urgent=False)

    def _is_duplicate(self, request: PendingWrite) -> bool:
        """Return whether a client's earlier attempt at the same writes is still open at this node.

        The request then waits for that attempt's response, and is proposed only if there is none.
        """
        key = request.dedup_key
        return key is not None and self._tracker.by_dedup_key[key][0] is not request

    def drop_clients(self, clients: set[bytes]) -> None:
        """Close the unproposed writes of closed connections."""
        # If a request costs more than estimated, the queue records the excess as a debt, which
        # delays the connection's next request. A closed connection has no next request.
        self._queue.forget_debts(clients)
        for client in clients:
            self._renewed_us.pop(client, None)
        for request in self.list_unproposed():
            if request.client in clients and not request.done:
                self._tracker.close(request)

    def _enqueue(self, request: PendingWrite, is_urgent: bool) -> None:
        self.has_unproposed = True
        # The queue keeps the order within a `Flow`: one connection's urgent or regular requests.
        self._queue.add(
            Flow(request.client, is_urgent), request.charged_principal, request, request.cost
        )

    def list_unproposed(self) -> list[PendingWrite]:
        """Return the requests that wait to be proposed."""
        return self._renewals + self._window.admitted + self._queue.items()

    # -- Proposals ---------------------------------------------------------------------------------
    def flush(self) -> int:
        """Propose the writes that are due, and return the latest time for the next call."""
        now_us = self._context.now.us
        has_leader = bool(self._context.cluster.leader)
        if now_us >= self._next_expiry_check_us:
            self._next_expiry_check_us = now_us + RECHECK_INTERVAL_US
            self._expire()
        due_us = self._next_expiry_check_us
        if has_leader and self._renewals:
            if now_us >= self._next_renewals_us:
                self._next_renewals_us = now_us + RENEWAL_LINGER_US
                for renewal in self._renewals:
                    self._enqueue(renewal, is_urgent=True)
                self._renewals.clear()
            else:
                due_us = min(due_us, self._next_renewals_us)
        window = self._window
        while self._queue.flows and window.room > 0 and now_us >= self._paused_until_us:
            self._queue.serve(window.room)
        if now_us < self._paused_until_us:
            due_us = min(due_us, self._paused_until_us)
        if has_leader and window.admitted:
            is_under_load = self._tracker.op_count > LIGHT_LOAD_OPERATIONS
            if is_under_load and window.batches and now_us < self._linger_until_us:
                due_us = min(due_us, self._linger_until_us)
            else:
                self._linger_until_us = now_us + BATCH_LINGER_US
                self._propose(window.take_admitted())
        self.has_unproposed = bool(window.admitted or self._renewals or self._queue.flows)
        return due_us if self.has_unproposed else NEVER_US

    def retry(
        self, _number: int, batch: PendingBatch[PendingWrite], requests: list[PendingWrite]
    ) -> None:
        """Queue the retryable requests again. The others wait until their deadline."""
        if all(map(self._is_duplicate, requests)):
            self._tracker.schedule(batch, self._context.now.us + RECHECK_INTERVAL_US)
            return
        # The old batch stays registered, because it may still be applied.
        self._tracker.schedule(batch, retry_us=NEVER_US)
        for request in requests:
            if request.is_retryable:
                self._counters.add("requests_reproposed")
                self._enqueue(request, is_urgent=True)

    def find_proposals(self, last_number: int) -> None:
        """Ask the leader whether the batches through `last_number` have arrived."""
        if numbers := tuple(number for number in self._window.batches if number <= last_number):
            self._context.outbox.append((CONSENSUS, FindProposals(numbers)))

    def handle_lost(self, msg: ProposalsLost) -> None:
        """Retry the batches that have not reached the leader."""
        for number in msg.batches:
            if self._window.release(number) and (batch := self._tracker.batches.get(number)):
                self._tracker.mark_lost(batch, self._context.now.us)

    def release_window(self, number: int) -> None:
        """Stop counting a batch against the window."""
        self._window.release(number)

    def reset_window(self) -> None:
        """Treat all batches in flight as lost, and the latency to the leader as unknown."""
        self._window.reset()
        self._paused_until_us = 0

    def _expire(self) -> None:
        """Fail the unproposed writes whose deadline has passed."""
        self._replies.fail_expired(self.list_unproposed())
        self._renewals = [request for request in self._renewals if not request.done]
        self._queue.retain(lambda request: not request.done)
        for request in self._window.take_admitted():
            if not request.done:
                self._window.admit(request)

    def _propose(self, requests: list[PendingWrite]) -> None:
        """Propose the requests that are still open, in as many batches as necessary.

        A batch stays within the limits of a log entry, unless it has only one request. Writes that
        need more disk space are batched separately, so that others are not rejected with them.
        """
        requests = self._replies.fail_expired(requests)
        while requests:
            disk_needs = _disk_needs(requests[0])
            batch: list[PendingWrite] = []
            remainder = []
            is_full = False
            cost = 0
            size = 0
            for request in requests:
                if batch and not is_full:
                    is_full = (
                        request.is_deferred
                        or cost + request.cost > MAX_COMMANDS_PER_ENTRY
                        or size + request.size > MAX_ENTRY_BYTES
                    )
                if is_full or _disk_needs(request) != disk_needs:
                    remainder.append(request)
                else:
                    batch.append(request)
                    cost += request.cost
                    size += request.size
            self._send_batch(batch, cost, size)
            requests = remainder

    def _send_batch(self, requests: list[PendingWrite], cost: int, size: int) -> None:
        now_us = self._context.now.us
        number = self._tracker.add_sent_batch(self, requests, now_us)
        self._window.add_batch(number, cost, size, now_us)
        payloads = []
        op_count = 0
        deadline_us = 0
        # The requests of an entry share one budget for implicit writes.
        max_write_bytes = requests[0].flags.implicit_bytes
        writes_keys = requests[0].writes_keys
        for request in requests:
            payloads.append(request.payload)
            op_count += request.op_count
            deadline_us = max(deadline_us, request.deadline_us)
            if writes_keys:
                key_count = request.op_count + request.flags.parts
                # The keys and values are stored both in the log and in the state.
                max_write_bytes += 2 * request.size + key_count * VERSION_METADATA_BYTES
        self._counters.add("batches")
        self._counters.add("commands", op_count)
        msg = Propose(
            batch=number,
            ttl_ms=max((deadline_us - now_us) // MS, 1),
            # A follower that forwards the batch fills in the number of the last heartbeat that it
            # has seen. The leader estimates the batch's age from it.
            round=0,
            needs_space=requests[0].flags.needs_space,
            requests=tuple(payloads),
            max_write_bytes=max_write_bytes,
        )
        self._context.outbox.append((CONSENSUS, msg))

    # -- Outcomes ----------------------------------------------------------------------------------
    def handle_applied(self, msg: Applied) -> None:
        """Reply to the requests of an applied batch, and to the clients' retries of them."""
        now_us = self._context.now.us
        self._window.record_applied(msg.batch, now_us, has_backlog=bool(self._queue.flows))
        batch = self._tracker.pop_batch(msg.batch, self)
        if batch is None:
            return
        # A write in a session has the same deduplication key as the client's retries of it.
        by_dedup_key = self._tracker.by_dedup_key
        for request, response in zip(batch.requests, msg.responses, strict=False):
            if is_unfinished(response):
                self._defer(request)
                continue
            if not request.done:
                request.ready_us = msg.received_us  # When the request was committed.
                self._complete(request, response)
                if request.kind.is_renewal:
                    self._renewed_us[request.client] = now_us
            # Pending retries get the same response, unless the whole request was rejected. In that
            # case a retry may still succeed. For example, the original may have arrived too late.
            # Or the session's cache of responses was full, and the retry makes room by
            # acknowledging some of them.
            if request.dedup_key in by_dedup_key and not is_rejection(response):
                for duplicate in list(by_dedup_key[request.dedup_key]):
                    self._complete(duplicate, response)

    def _defer(self, request: PendingWrite) -> None:
        """Queue a request again, behind other clients' writes, because its entry was full."""
        if request.op_count == 1:  # No operation preceded the deferred one.
            request.record_rejected_attempt(Code.BUSY)
        if not request.done:
            request.is_deferred = True
            self._enqueue(request, is_urgent=True)

    def handle_rejection(self, batch: PendingBatch[PendingWrite], code: Code) -> None:
        """Retry or fail the requests of a batch that the consensus actor has rejected.

        A retryable request is retried if there was no leader. It is also retried if an earlier
        proposal may still be applied, because it cannot be reported as "not applied" then.
        """
        retries = []
        for request in batch.requests:
            request.record_rejected_attempt(code)
            if request.done:
                continue
            needs_retry = code in TRANSIENT_CODES or not request.is_definitely_unapplied
            if needs_retry and request.is_retryable:
                retries.append(request)
            else:
                self._replies.give_up(request)
        if retries:
            retry_us = self._context.now.us + RECHECK_INTERVAL_US
            self._tracker.add_batch(self, retries, retry_us)
            # The queued writes would be refused too, and as retries they would all become urgent.
            self._paused_until_us = retry_us

    def _complete(self, request: PendingWrite, response: bytes) -> None:
        if request.flags.reads and not has_errors(response):
            self._tracker.close(request)
            self._reads.add_txn_read(request, response)
        else:
            self._replies.complete(request, response)
