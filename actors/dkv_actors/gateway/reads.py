"""Serve reads with the ReadIndex protocol (Raft thesis, section 6.4).

The linearizable reads that arrive together form a batch with one `ReadIndex` request. The response
carries an index that covers every entry committed before the batch was formed. Batches do not wait
for each other.

One rule prevents stale reads: **a reply is sent only when the batch's read index is known, and only
if the state that was read had applied that index.** Such a state contains only committed entries,
including all that were committed before the request arrived. It was therefore the cluster's state
at some moment between request and reply, even if it was read before the index arrived.

A leader uses this for a batch that consists of a single `get` operation. It executes the operation
speculatively while it confirms its leadership, and buffers the response until the index arrives. If
the state proves too old, it executes the operation again.

All other reads wait for the index. Their responses may be large, and a buffered response does not
count toward the memory limit for replies. Followers never speculate, because their state would
often prove too old.

A witnessed read gets a batch of its own, because its read index is valid for its client alone. That
costs more CPU time than a shared round of heartbeats, so a busy node treats it like any other read.

Besides clients' reads, the gateway has two of its own: `_ReadBarrier` and `_TxnRead`.
"""

from msgspec import Struct
from msgspec.structs import replace

from dkv._errors import Code
from dkv._packing import pack
from dkv._protocol import ops
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.reads.txn import FILL
from dkv_actors.core.messages.address import CONSENSUS, STATE_MACHINE
from dkv_actors.core.messages.messages import (
    CancelReads,
    ClientRead,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    WitnessedIndex,
    WitnessedReadIndex,
)
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import (
    RECHECK_INTERVAL_US,
    TRANSIENT_CODES,
    PendingBatch,
    RequestTracker,
)
from dkv_actors.gateway.readiness import ReadinessProbe
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import (
    ClientRequest,
    PendingRequest,
    PendingWrite,
    Rejection,
    WitnessedRead,
)
from dkv_actors.gateway.watches import ClientWatches

# With more linearizable reads than this in one turn, all of them share a read index.
_MAX_READS_WITH_WITNESSES = 4
_CONNECTION_BUSY = Rejection(
    Code.BUSY,
    "too many large or slow reads are in flight on this connection; wait for their responses, or "
    "request less data at a time",
)
_BARRIER_TIMED_OUT = Rejection(
    Code.NOT_READY, "this node timed out while catching up with the leader"
)
# The state machine reports its progress only by answering a read. This one is cheap and has no key.
_BARRIER_PAYLOAD = pack((ops.Hash().to_wire(),))


class _ReadBarrier(PendingRequest):
    """A linearizable read that must complete before `blocked` is authorized.

    The result of the read is irrelevant. Once it arrives, this node has applied all earlier
    entries, such as permission changes. Until then, the barrier takes the capacity of the blocked
    request. If it fails, its error becomes the reply, and the client tries another node.
    """

    def __init__(self, blocked: ClientRequest, now_us: int, timeout_us: int) -> None:
        super().__init__(
            blocked.reply_to,
            blocked.principal,
            # As a read, it is reported as "not applied" and is no failed write, whatever it blocks.
            replace(blocked.kind, route="read"),
            blocked.op_names,
            _BARRIER_PAYLOAD,
            blocked.weight,
            received_us=now_us,
            deadline_us=min(blocked.deadline_us, now_us + timeout_us),
        )
        self.op_count = 1
        self.cost = blocked.cost
        self.rejection = blocked.rejection if blocked.rejected_attempts else _BARRIER_TIMED_OUT
        self.blocked = blocked

    def unpack_ops(self) -> tuple[RawOp, ...]:
        return self.blocked.unpack_ops()


class _TxnRead(PendingRequest):
    """Fills the results of its reads into the response of a transaction that has been applied.

    Applying a transaction does not execute its reads, because only the node that replies needs
    their results. This request takes the capacity of the write, and sends its reply.
    """

    def __init__(self, write: PendingWrite, response: bytes) -> None:
        self._raw_ops = write.unpack_ops()
        body = ops.Txn.from_wire(self._raw_ops[0]).body
        super().__init__(
            write.reply_to,
            write.principal,
            write.kind,
            write.op_names,
            pack(((FILL, body, response),)),
            write.weight,
            write.received_us,
            write.deadline_us,
        )
        self.size = write.size
        self.cost = write.cost
        self.sent_us = write.sent_us
        self.ready_us = write.ready_us

    @property
    def is_definitely_unapplied(self) -> bool:
        return False

    def unpack_ops(self) -> tuple[RawOp, ...]:
        return self._raw_ops


class _Execution(Struct):
    """A batch of reads that was sent to the state machine.

    Attributes:
        requests: The requests that still need a reply, by their position in the batch.
        read_index: The index that the state must have applied, or None while it is unknown.
        buffered_response: A speculative response that waits for the read index.
    """

    requests: dict[int, PendingRequest]
    read_index: int | None
    buffered_response: ReadResponse | None = None


class ClientReads:
    """Batches reads, obtains their read index, and has the state machine execute them.

    `watches` and `probe` send reads of their own, so responses to unknown batches are passed on to
    them.
    """

    def __init__(
        self,
        node: str,
        context: GatewayContext,
        tracker: RequestTracker,
        replies: ReplySender,
        watches: ClientWatches,
        probe: ReadinessProbe,
    ) -> None:
        self._node = node
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._watches = watches
        self._probe = probe
        self._linearizable_reads: list[PendingRequest] = []
        self._local_reads: list[PendingRequest] = []
        self._executions: dict[int, _Execution] = {}  # Keyed by batch number.
        self._speculative_batch = 0  # The number of the last batch that ran speculatively.

    def add_linearizable(self, request: PendingRequest) -> None:
        """Queue a read that needs a read index."""
        self._tracker.open(request)
        self._linearizable_reads.append(request)

    def add_local(self, request: PendingRequest) -> None:
        """Queue a read that needs no read index."""
        self._tracker.open(request)
        self._local_reads.append(request)

    def add_barrier(self, request: ClientRequest) -> None:
        """Resume a request once this node has applied all entries that are committed by now."""
        # By then a node that is cut off has noticed, and has stopped its progress notices.
        timeout_us = self._context.timing.election_us_max
        self.add_linearizable(_ReadBarrier(request, self._context.now.us, timeout_us))

    def add_txn_read(self, write: PendingWrite, response: bytes) -> None:
        """Execute the reads of a transaction that was applied with this response, and reply."""
        self.add_local(_TxnRead(write, response))

    def drop_clients(self, clients: set[bytes]) -> None:
        """Cancel the reads of closed connections."""
        self.flush()
        for number, execution in list(self._executions.items()):
            for position, request in list(execution.requests.items()):
                if request.client in clients:
                    del execution.requests[position]
                    if not request.done:
                        self._tracker.close(request)
            if not execution.requests:
                del self._executions[number]
        # Even a connection without a pending read may be between two parts of a backup.
        self._context.outbox.append((STATE_MACHINE, CancelReads(frozenset(clients))))

    def flush(self) -> None:
        """Send the queued reads. The gateway calls this after each batch of messages."""
        if self._local_reads:
            self._execute(self._tracker.next_batch_number(), self._local_reads, read_index=0)
            self._local_reads.clear()
        requests = self._linearizable_reads
        if not requests:
            return
        self._linearizable_reads = []
        if len(requests) > _MAX_READS_WITH_WITNESSES:
            self._request_index(requests)
            return
        plain_reads = []
        for request in requests:
            if type(request) is WitnessedRead:
                self._request_index([request], request.testimonies)
            else:
                plain_reads.append(request)
        if plain_reads:
            self._request_index(plain_reads)

    def _request_index(self, requests: list[PendingRequest], testimonies: bytes = b"") -> None:
        context = self._context
        number = self._tracker.add_sent_batch(self, requests, context.now.us)
        msg = WitnessedReadIndex(number, testimonies) if testimonies else ReadIndex(number)
        context.outbox.append((CONSENSUS, msg))
        first = requests[0]
        is_single_get = len(requests) == 1 and len(first.op_names) == 1 and first.kind.is_speculated
        if is_single_get and first.attempts == 1 and context.cluster.leader == self._node:
            self._execute_speculatively(number, requests)

    def retry(
        self, number: int, _batch: PendingBatch[PendingRequest], requests: list[PendingRequest]
    ) -> None:
        """Move requests that have not received a read index into the next batch."""
        self._tracker.pop_batch(number)
        self._linearizable_reads += requests

    def repeat_requests(self, last_number: int) -> None:
        """Ask again for the read indexes of the batches through `last_number`.

        A batch keeps its number, so that a slow response to its first request still counts.
        """
        for number, batch in self._tracker.batches.items():
            if batch.owner is self and batch.is_in_flight and number <= last_number:
                self._context.outbox.append((CONSENSUS, ReadIndex(number)))

    def handle_read_index(self, msg: ReadIndexResponse | WitnessedIndex) -> None:
        """Execute a batch at its read index, or check its speculative response."""
        batch = self._tracker.pop_batch(msg.batch, self)
        if batch is None:
            if isinstance(msg, ReadIndexResponse):
                self._probe.handle_response(msg, self._context)
            return
        for request in batch.requests:
            if type(request) is WitnessedRead:
                request.is_confirmed = type(msg) is ReadIndexResponse
            # For the log of slow requests: the request no longer waits for consensus.
            request.ready_us = self._context.now.us
        execution = self._executions.get(msg.batch)
        if execution is not None:
            execution.read_index = msg.index
            if execution.buffered_response is not None:
                self.handle_read_response(execution.buffered_response)
        elif requests := [request for request in batch.requests if not request.done]:
            self._execute(msg.batch, requests, msg.index)

    def handle_rejection(self, batch: PendingBatch[PendingRequest], code: Code) -> None:
        """Retry the batch soon if there was no leader. Otherwise fail it."""
        requests = [request for request in batch.requests if not request.done]
        for request in requests:
            request.rejection = Rejection(code)
            if code not in TRANSIENT_CODES:
                self._replies.give_up(request)
        if code in TRANSIENT_CODES:
            retry_us = self._context.now.us + RECHECK_INTERVAL_US
            self._tracker.add_batch(self, requests, retry_us)

    def handle_read_response(self, msg: ReadResponse) -> None:
        """Relay the state machine's responses, provided that its state was recent enough."""
        execution = self._executions.get(msg.batch)
        if execution is None:
            self._watches.handle_read_response(msg)
            self._probe.handle_response(msg, self._context)
            return
        read_index = execution.read_index
        if read_index is None:
            execution.buffered_response = msg
            return
        for i, position in enumerate(msg.indexes):
            request = execution.requests.pop(position, None)
            if request is None or request.done:
                continue
            if not msg.responses:  # The reads have timed out.
                if msg.applied_index >= read_index:
                    # The state was recent enough, so replication did not cause the timeout. The
                    # read must have waited behind other replies for the same connection.
                    request.rejection = _CONNECTION_BUSY
                self._replies.give_up(request)
            elif msg.applied_index < read_index:
                self._execute(self._tracker.next_batch_number(), [request], read_index)
            elif type(request) is _ReadBarrier:
                self._tracker.close(request)
                request.blocked.has_passed_barrier = True
                self._context.resumed.append(request.blocked)
            elif msg.remaining_gets and position == msg.indexes[-1]:
                # The last response covers only some of its request's `get` operations. The results
                # of the others follow in later messages.
                self._replies.reply_partially(request, msg.responses[i], msg.remaining_gets)
                execution.requests[position] = request
            else:
                self._replies.complete(request, msg.responses[i])
        if not execution.requests:
            del self._executions[msg.batch]

    def _execute_speculatively(self, number: int, requests: list[PendingRequest]) -> None:
        previous = self._executions.get(self._speculative_batch)
        if previous is not None and previous.read_index is None:
            if self._speculative_batch in self._tracker.batches:
                return  # At most one response may be buffered at a time.
            # The previous batch was rejected, was retried, or has expired.
            del self._executions[self._speculative_batch]
        self._speculative_batch = number
        self._execute(number, requests, read_index=None)

    def _execute(self, number: int, requests: list[PendingRequest], read_index: int | None) -> None:
        self._executions[number] = _Execution(dict(enumerate(requests)), read_index)
        reads = [
            ClientRead(
                request.client,
                request.deadline_us,
                request.payload,
                request.principal.caller,
                request.charged_principal,
            )
            for request in requests
        ]
        self._context.outbox.append(
            (STATE_MACHINE, Read(batch=number, index=read_index or 0, reads=tuple(reads)))
        )
