"""Propose clients' writes, retry them if necessary, and reply once they are applied.

1. Admitted writes are proposed as a batch as soon as a leader is known. Under load, a batch lingers
   briefly while others are in flight, so that it can grow.
2. This node's own state machine delivers the responses (`Applied`), whichever node is the leader.
3. Writes in a session, `open_session` and `lease_renew` are proposed again, unchanged, after a
   leader change or with exponential backoff, until their deadline. Other writes are never retried.
4. A write that times out is reported as "not applied" only if all its proposals were rejected.
5. A request that did not fit into its entry's budget (`dkv.kv.entry_budget`) is proposed again as
   the first of a batch. It then has a whole budget, so at least one more operation finishes.

Batches are pipelined within a window. Each write has a cost, where one small operation costs 1. The
window limits the total cost of the writes that are proposed but not yet applied, even if their
clients have given up. It matches the work that a node can do while one batch commits, so it grows
with the network latency.

Further writes wait in a `FairQueue` rather than in the Raft log, where they would delay every
client. The queue gives an equal share to each principal (user or certificate name), and a request
uses the share of its `charged_principal`.

Lease renewals are first collected, so that they need few log entries. They then join the same
queue, ahead of their principal's other writes.
"""

from msgspec import Struct

from dkv.counters import Counters
from dkv.errors import Code
from dkv.kv.response import has_errors, is_rejection, is_unfinished
from dkv.limits import MS, NEVER_US, SECOND, VERSION_METADATA_BYTES
from dkv.messages.address import CONSENSUS
from dkv.messages.entries import MAX_COMMANDS_PER_ENTRY, MAX_ENTRY_BYTES
from dkv.messages.messages import Applied, Propose
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import Role
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.fair_queue import FairQueue, Flow
from dkv_actors.gateway.pending import (
    RECHECK_INTERVAL_US,
    TRANSIENT_CODES,
    PendingBatch,
    PendingRequest,
    RequestTracker,
)
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.gateway.replies import ReplySender

MIN_WINDOW = 288  # Enough to have two 1 MiB values in flight.
MAX_WINDOW = 2 * MAX_COMMANDS_PER_ENTRY
# The window per millisecond of commit latency. A node applies fewer operations than this in a
# millisecond, so the window does not limit throughput.
_WINDOW_PER_MS = 32
# With at most this many operations in flight, a new batch is proposed immediately.
LIGHT_LOAD_OPERATIONS = 16
# Otherwise it waits for the batches in flight, but at most this long after the previous proposal.
BATCH_LINGER_US = 10 * MS
RENEWAL_INTERVAL_US = 250 * MS
# Other writes, such as renewals and compactions, reserve no disk space.
_KEY_WRITES = frozenset(
    name for name, kind in OPERATIONS.items() if kind.is_sequenced and kind.role is Role.WRITER
)


def _writes_keys(request: PendingRequest) -> bool:
    return not _KEY_WRITES.isdisjoint(request.op_names)


def _disk_needs(request: PendingRequest) -> tuple[bool, bool, int]:
    """Return a value that is equal for requests that a low disk treats alike."""
    return request.flags.needs_space, _writes_keys(request), request.flags.implicit_bytes


class _InFlightBatch(Struct, frozen=True):
    cost: int
    proposed_us: int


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
        self._renewals: list[PendingRequest] = []
        self._queue: FairQueue[PendingRequest] = FairQueue(self._add_to_batch)
        self._next_batch: list[PendingRequest] = []
        self._in_flight: dict[int, _InFlightBatch] = {}  # Keyed by batch number.
        self._window = MAX_WINDOW
        self._window_usage = 0  # The total cost of `_next_batch` and `_in_flight`.
        self._linger_until_us = 0
        self._next_renewals_us = 0
        self._next_expiry_check_us = 0

    def add(self, request: PendingRequest) -> None:
        """Queue a request to be proposed."""
        self._tracker.open(request)
        self.has_unproposed = True
        if request.kind.name == "lease_renew":
            self._renewals.append(request)
        elif self._window_usage < self._window and not self._queue.flows:
            self._add_to_batch(request)
        else:
            self._enqueue(request, is_urgent=False)

    def drop_clients(self, clients: set[bytes]) -> None:
        """Close the unproposed writes of closed connections."""
        # If a request costs more than estimated, the queue records the excess as a debt, which
        # delays the connection's next request. A closed connection has no next request.
        self._queue.forget_debts(clients)
        for request in self._list_unproposed():
            if request.client in clients and not request.done:
                self._tracker.close(request)

    def _enqueue(self, request: PendingRequest, is_urgent: bool) -> None:
        # The queue keeps the order within a `Flow`: one connection's urgent or regular requests.
        self._queue.add(
            Flow(request.client, is_urgent), request.charged_principal, request, request.cost
        )

    def _add_to_batch(self, request: PendingRequest) -> int:
        self._next_batch.append(request)
        self._window_usage += request.cost
        return request.cost

    def _list_unproposed(self) -> list[PendingRequest]:
        return self._renewals + self._next_batch + self._queue.items()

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
                self._next_renewals_us = now_us + RENEWAL_INTERVAL_US
                for renewal in self._renewals:
                    self._enqueue(renewal, is_urgent=True)
                self._renewals.clear()
            else:
                due_us = min(due_us, self._next_renewals_us)
        if self._queue.flows:
            self._queue.serve(self._window - self._window_usage)
        if has_leader and self._next_batch:
            is_under_load = self._tracker.op_count > LIGHT_LOAD_OPERATIONS
            if is_under_load and self._in_flight and now_us < self._linger_until_us:
                due_us = min(due_us, self._linger_until_us)
            else:
                self._linger_until_us = now_us + BATCH_LINGER_US
                self._propose(self._take_next_batch(), attempt=0)
        self.has_unproposed = bool(self._next_batch or self._renewals or self._queue.flows)
        return due_us if self.has_unproposed else NEVER_US

    def retry(self, _number: int, batch: PendingBatch, requests: list[PendingRequest]) -> None:
        """Propose the retryable requests again. The others wait until their deadline."""
        # The old batch stays registered, because it may still be applied.
        self._tracker.schedule(batch, retry_us=NEVER_US)
        retries = [request for request in requests if request.is_retryable]
        if retries:
            self._counters.add("requests_reproposed", len(retries))
            self._propose(retries, batch.attempt + 1)

    def release_window(self, number: int) -> None:
        """Stop counting a batch against the window."""
        if batch := self._in_flight.pop(number, None):
            self._window_usage -= batch.cost

    def reset_window(self) -> None:
        """Treat all batches in flight as lost, and the latency to the leader as unknown."""
        self._window = MAX_WINDOW
        for number in list(self._in_flight):
            self.release_window(number)

    def _take_next_batch(self) -> list[PendingRequest]:
        requests = self._next_batch
        self._next_batch = []
        for request in requests:
            self._window_usage -= request.cost
        return requests

    def _expire(self) -> None:
        """Fail expired unproposed writes, and free the window of batches that seem to be lost."""
        self._replies.fail_expired(self._list_unproposed())
        self._renewals = [request for request in self._renewals if not request.done]
        self._queue.retain(lambda request: not request.done)
        for request in self._take_next_batch():
            if not request.done:
                self._add_to_batch(request)
        for number, batch in list(self._in_flight.items()):
            if self._context.now.us - batch.proposed_us >= SECOND:
                self.release_window(number)

    def _propose(self, requests: list[PendingRequest], attempt: int) -> None:
        """Propose the requests that are still open, in as many batches as necessary.

        A batch stays within the limits of a log entry, unless it has only one request. Writes that
        need more disk space are batched separately, so that others are not rejected with them.
        """
        requests = self._replies.fail_expired(requests)
        while requests:
            disk_needs = _disk_needs(requests[0])
            batch: list[PendingRequest] = []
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
            self._send_batch(batch, cost, attempt)
            requests = remainder

    def _send_batch(self, requests: list[PendingRequest], cost: int, attempt: int) -> None:
        now_us = self._context.now.us
        number = self._tracker.add_sent_batch(self, requests, attempt, now_us)
        self._in_flight[number] = _InFlightBatch(cost, now_us)
        self._window_usage += cost
        payloads = []
        op_count = 0
        deadline_us = 0
        # The requests of an entry share one budget for implicit writes.
        max_write_bytes = requests[0].flags.implicit_bytes
        writes_keys = _writes_keys(requests[0])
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
        if in_flight_batch := self._in_flight.get(msg.batch):
            self.release_window(msg.batch)
            self._resize_window(in_flight_batch)
        batch = self._tracker.pop_batch(msg.batch)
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
            # Pending retries get the same response, unless the whole request was rejected. In that
            # case a retry may still succeed. For example, the original may have arrived too late.
            # Or the session's cache of responses was full, and the retry makes room by
            # acknowledging some of them.
            if request.dedup_key in by_dedup_key and not is_rejection(response):
                for duplicate in list(by_dedup_key[request.dedup_key]):
                    self._complete(duplicate, response)

    def _defer(self, request: PendingRequest) -> None:
        """Queue a request again, behind other clients' writes, because its entry was full."""
        if request.op_count == 1:  # No operation preceded the deferred one.
            request.record_rejected_attempt(Code.BUSY)
        if not request.done:
            request.is_deferred = True
            self.has_unproposed = True
            self._enqueue(request, is_urgent=True)

    def handle_rejection(self, batch: PendingBatch, code: Code) -> None:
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
            self._tracker.add_batch(self, retries, retry_us, batch.attempt + 1)

    def _resize_window(self, applied_batch: _InFlightBatch) -> None:
        latency_ms = (self._context.now.us - applied_batch.proposed_us) // MS
        window = max(latency_ms * _WINDOW_PER_MS, MIN_WINDOW)
        # Under load, latency includes queueing. Growing the window then would add more queueing.
        is_idle = not self._in_flight and not self._queue.flows
        may_grow = is_idle and applied_batch.cost <= LIGHT_LOAD_OPERATIONS
        self._window = min(window, MAX_WINDOW if may_grow else self._window)

    def _complete(self, request: PendingRequest, response: bytes) -> None:
        if request.flags.reads and not has_errors(response):
            # Replicas skip the reads of a transaction. Only this node executes them, afterwards.
            self._tracker.close(request)
            self._reads.add_local(request.create_txn_read(response))
        else:
            self._replies.complete(request, response)
