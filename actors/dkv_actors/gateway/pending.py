"""Track the requests that are in flight at the gateway, and when to retry them.

The gateway proposes clients' writes to the consensus actor. A write may be reported as "not
applied" only if every attempt to propose it was rejected without being appended or forwarded. Each
`PendingRequest` therefore counts its attempts and their rejections.
"""

from copy import copy
from typing import NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from dkv._errors import RULES, Code
from dkv._limits import KIB, MS, NEVER_US
from dkv._packing import new_packer, pack, unpack_fast
from dkv._protocol import ops
from dkv._protocol.frames import RequestMessage
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import Operation, OperationKind, RawOp
from dkv._protocol.txn import WriteFlags
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.kv.reads.txn import FILL
from dkv_actors.core.limits import (
    MAX_REQUESTS_IN_FLIGHT,
    MAX_REQUESTS_PER_CONNECTION,
    MAX_REQUESTS_PER_PRINCIPAL,
)
from dkv_actors.core.messages.entries import Request, compute_digest, join_request
from dkv_actors.gateway.principal import ANONYMOUS_ADMIN, Principal

# Queues and limits measure requests in cost units. One small operation costs one unit. A request
# costs more if it is large, or if it is a transaction with many parts (compares and operations).
BYTES_PER_COST_UNIT = 4 * KIB
TXN_PARTS_PER_COST_UNIT = 4
# The extra cost of a write that may visit 4,096 keys.
RANGE_OPERATION_WEIGHT = 249
# How often to recheck requests that wait for a leader or for capacity.
RECHECK_INTERVAL_US = 50 * MS
TRANSIENT_CODES = frozenset((Code.NO_LEADER, Code.NOT_LEADER))

_WEIGHTS = {name: kind.weight for name, kind in OPERATIONS.items() if kind.weight}
_pack = new_packer()


class Rejection(NamedTuple):
    """The error code for a rejected request, with an optional explanation."""

    code: Code
    message: str = ""


_NO_LEADER = Rejection(Code.NO_LEADER)
_BARRIER_TIMED_OUT = Rejection(
    Code.NOT_READY, "this node timed out while catching up with the leader"
)


def parse_leader_code(number: int) -> Code:
    """Convert a leader's error code. An unknown code from a newer release becomes NO_LEADER."""
    # `RULES` has an entry for every error code that this release knows.
    return Code(number) if number in RULES else Code.NO_LEADER


class DedupKey(Struct, frozen=True, gc=False):
    """Identifies writes in a client session. Only retries of the same writes have equal keys.

    A client numbers the writes of its session, so that the cluster can deduplicate retries.
    `first_sequence` is the number of a message's first write, and `digest` is a hash of its writes.
    """

    author: str
    session: int
    first_sequence: int
    digest: bytes


class ReplyAddress(Struct, frozen=True, gc=False):
    """The destination of a reply.

    Attributes:
        client: The routing id of the connection.
        message_id: The id of the client's message.
        op_index: The index in that message of the first operation that the reply covers.
        is_whole_message: Whether the reply covers all operations of the message.
        ip_address: The client's address, for the audit log.
    """

    client: bytes
    message_id: int
    op_index: int = 0
    is_whole_message: bool = True
    ip_address: str = ""


class PendingRequest:
    """Operations of one client message that are executed together and await their reply.

    These are either all writes of a message with a session, or adjacent operations of one kind.

    Attributes:
        reply_to: The destination of the reply.
        principal: The sender.
        client: The routing id of the sender's connection.
        charged_principal: The name against whose limits the request counts; "" without security.
        kind: The static properties of the first operation whose name this node recognizes. Its
            `route`, such as "read" or "write", selects how the request is executed.
        flags: Whether the writes also read keys (`reads`), may visit thousands of keys or copy
            large values (`is_heavy`), or revoke a lease inside a transaction (`revokes`).
        op: The first operation. To save memory, it is None for writes that contain no reads.
        raw_op: `op` as the client sent it, or an empty tuple.
        op_names: The name of each operation, or UNKNOWN_OPERATION.
        op_count: The number of operations.
        is_serializable: Whether this is a read that may return stale data.
        payload: What the state machine receives: a packed `Request`, or packed read operations.
        size: The size of the payload in bytes.
        dedup_key: Set for writes in a session.
        weight: The part of `cost` that stands for execution work beyond the request's size.
        cost: The total number of cost units.
        deadline_us: When the client stops waiting.
        received_us: When the request was admitted.
        sent_us: When it was last sent to the consensus actor, or 0.
        ready_us: When it was committed or received its read index, or 0.
        attempts: How often it was sent to the consensus actor.
        rejected_attempts: How many of these attempts were definitely rejected.
        rejection: The error to report if the gateway gives up on the request.
        done: Whether the request has been closed.
        blocked_request: If this request is a read barrier (see `create_barrier`), the request that
            waits for it.
        has_passed_barrier: Whether a read barrier for this request has completed.
        is_deferred: Whether some of its writes did not fit into an earlier log entry.
        was_denied: Whether it has been denied once already, based on this node's copy of the
            permissions, which may have been stale.
        was_ahead: Whether this is a watch whose cursor this node had not reached.
        has_pushed: Whether this is a watch that has been sent events and is still pending.
    """

    def __init__(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        message: RequestMessage,
        kind: OperationKind,
        raw_ops: tuple[RawOp, ...],
        first_op: Operation | None,
        flags: WriteFlags,
        now_us: int,
    ) -> None:
        self.reply_to = reply_to
        self.principal = principal
        self.client = reply_to.client
        self.charged_principal = "" if principal is ANONYMOUS_ADMIN else principal.name
        self.kind = kind
        self.flags = flags
        keeps_op = kind.route != "write" or flags.reads
        self.op = first_op if keeps_op else None
        self.raw_op = raw_ops[0] if keeps_op else ()
        self.op_names = [
            raw[0] if raw[0] in OPERATIONS else ops.UNKNOWN_OPERATION for raw in raw_ops
        ]
        self.op_count = len(raw_ops)
        self.is_serializable: bool = getattr(self.op, "serializable", False)

        self.payload = _pack(raw_ops)
        self.dedup_key: DedupKey | None = None
        if kind.route == "write":
            digest = b""
            if message.session:
                digest = compute_digest(self.payload)
                self.dedup_key = DedupKey(
                    principal.name, message.session, message.first_sequence, digest
                )
            self.payload = join_request(
                principal.name,
                message.session,
                message.first_sequence,
                message.lowest_sequence,  # The oldest write that the client may still retry.
                digest,
                self.payload,
                principal.packed_caller,  # The credentials for checking permissions.
            )
        self.size = len(self.payload)

        self.weight = RANGE_OPERATION_WEIGHT if flags.is_heavy or flags.revokes else kind.weight
        if self.op_count > 1 and not _WEIGHTS.keys().isdisjoint(self.op_names):
            # `kind` describes only the first operation, but later ones may be more expensive, so
            # add up all weights. The sum is capped, because the state machine limits how many keys
            # one entry may delete, however many operations it has.
            total_weight = sum(_WEIGHTS.get(name, 0) for name in self.op_names)
            self.weight = max(self.weight, min(total_weight, RANGE_OPERATION_WEIGHT))
        self.cost = (
            self.op_count
            + flags.parts // TXN_PARTS_PER_COST_UNIT
            + self.size // BYTES_PER_COST_UNIT
            + self.weight
        )

        self.deadline_us = now_us + (message.ttl_ms or 1) * MS
        self.received_us = now_us
        self.sent_us = 0
        self.ready_us = 0
        self.attempts = 0
        self.rejected_attempts = 0
        self.rejection = _NO_LEADER
        self.done = False
        self.blocked_request: PendingRequest | None = None
        self.has_passed_barrier = False
        self.was_denied = False
        self.was_ahead = False
        self.is_deferred = False
        self.has_pushed = False

    @property
    def is_retryable(self) -> bool:
        """Whether these writes may be proposed again.

        Writes in a session are deduplicated. Otherwise `kind` must allow it, and must describe all
        of the writes. Only renewals are never grouped with other operations.
        """
        if self.dedup_key is not None:
            return True
        return self.kind.is_reproposed and (self.op_count == 1 or self.kind.is_renewal)

    @property
    def is_definitely_unapplied(self) -> bool:
        """Whether no attempt can have taken effect."""
        return self.attempts == self.rejected_attempts

    def record_rejected_attempt(self, code: Code, message: str = "") -> None:
        """Record that an attempt was rejected without taking effect."""
        self.rejected_attempts += 1
        self.rejection = Rejection(code, message)

    def unpack_writes(self) -> tuple[RawOp, ...]:
        """Return the operations if they are writes, otherwise an empty tuple."""
        if self.kind.route != "write":
            return ()
        return Request(*unpack_fast(self.payload, use_list=False)).ops

    def create_barrier(self, now_us: int, timeout_us: int) -> "PendingRequest":
        """Create a linearizable read that must complete before this request is executed.

        The result of the read is irrelevant. Once it arrives, this node has applied all earlier
        entries, such as permission changes. If the read fails or takes longer than `timeout_us`,
        its error becomes the reply to this request, and the client tries another node.
        """
        op = ops.Hash()  # A cheap read that involves no key.
        message = RequestMessage(
            id=0, session=0, first_sequence=0, lowest_sequence=0, ttl_ms=0, ops=(op.to_wire(),)
        )
        kind = replace(self.kind, route="read")
        barrier = PendingRequest(
            self.reply_to, self.principal, message, kind, message.ops, op, self.flags, now_us
        )
        barrier.blocked_request = self
        barrier.op_names = self.op_names
        barrier.cost = self.cost
        barrier.deadline_us = min(self.deadline_us, now_us + timeout_us)
        barrier.rejection = self.rejection if self.rejected_attempts else _BARRIER_TIMED_OUT
        return barrier

    def create_txn_read(self, response: bytes) -> "PendingRequest":
        """Create the request that fills read results into this applied transaction's response."""
        assert isinstance(self.op, ops.Txn)
        # Applying a transaction does not execute its reads, because only the node that replies
        # needs their results. That node runs them afterwards, with the internal operation FILL.
        read = copy(self)
        read.payload = pack(((FILL, self.op.body, response),))
        read.dedup_key = None
        # The transaction was applied, so a failure must never be reported as "not applied".
        read.attempts = 1
        read.rejected_attempts = 0
        return read


class BatchOwner(Protocol):
    """The gateway component that is responsible for a batch."""

    def retry(self, number: int, batch: "PendingBatch", requests: list[PendingRequest]) -> None:
        """Resend `requests`, the members of the batch that still need a reply."""

    def handle_rejection(self, batch: "PendingBatch", code: Code) -> None:
        """Handle a batch that the consensus actor has rejected. It is no longer registered."""


class PendingBatch(Struct, eq=False):
    """Requests that were sent to the consensus actor together, or that await a retry together.

    Attributes:
        owner: The component that handles retries and rejections.
        requests: The requests, including those that have been closed since.
        retry_us: When to resend the requests.
        wake_us: When to check the batch next: at `retry_us` or at the earliest request deadline.
        is_in_flight: Whether the batch was sent, and nothing suggests that it was lost.
    """

    owner: BatchOwner
    requests: list[PendingRequest]
    retry_us: int
    wake_us: int = NEVER_US
    is_in_flight: bool = False


class RequestTracker:
    """All requests in flight at this node.

    Attributes:
        op_count: The number of their operations.
        last_batch_number: The number that was allocated last.
        size: The size of their payloads in bytes.
        batches: The registered batches, by number.
        limiter: Limits the cost in flight per connection, per principal and in total.
        by_dedup_key: The open writes of sessions. A client's retries share a key.
        wake_us: No batch needs to be checked before this time.
    """

    def __init__(self) -> None:
        self.op_count = 0
        self.size = 0
        self.batches: dict[int, PendingBatch] = {}
        self.limiter = ClientLimiter(
            "requests in flight",
            connection=MAX_REQUESTS_PER_CONNECTION,
            principal=MAX_REQUESTS_PER_PRINCIPAL,
            node=MAX_REQUESTS_IN_FLIGHT,
            # Principals with very little in flight are admitted up to twice the node's limit.
            admits_light_users=True,
        )
        self.by_dedup_key: dict[DedupKey, list[PendingRequest]] = {}
        self.wake_us = NEVER_US
        self.last_batch_number = 0

    def open(self, request: PendingRequest) -> None:
        """Start counting a request as in flight."""
        request.done = False
        self.op_count += request.op_count
        self.size += request.size
        self.limiter.add(request.client, request.charged_principal, request.cost)
        if request.dedup_key is not None:
            self.by_dedup_key.setdefault(request.dedup_key, []).append(request)

    def close(self, request: PendingRequest) -> None:
        """Mark an open request as done, and release its capacity."""
        assert not request.done
        request.done = True
        self.op_count -= request.op_count
        self.size -= request.size
        self.limiter.add(request.client, request.charged_principal, -request.cost)
        if request.dedup_key is not None:
            duplicates = self.by_dedup_key[request.dedup_key]
            duplicates.remove(request)
            if not duplicates:
                del self.by_dedup_key[request.dedup_key]

    def drop_clients(self, clients: set[bytes]) -> None:
        """Close the batched requests of closed connections.

        This releases their share of `limiter`. Writes that were already proposed still cause work,
        so `ClientWrites` keeps counting them against its separate limit on proposals in flight. A
        client therefore cannot flood the Raft log by reconnecting.
        """
        for number, batch in list(self.batches.items()):
            orphans = [
                request
                for request in batch.requests
                if not request.done and request.client in clients
            ]
            for request in orphans:
                self.close(request)
            if orphans and all(request.done for request in batch.requests):
                del self.batches[number]

    def next_batch_number(self) -> int:
        """Allocate a batch number."""
        self.last_batch_number += 1
        return self.last_batch_number

    def add_batch(self, owner: BatchOwner, requests: list[PendingRequest], retry_us: int) -> int:
        """Register a batch to be retried at `retry_us`, and return its number."""
        number = self.next_batch_number()
        batch = PendingBatch(owner, requests, retry_us)
        self.batches[number] = batch
        self.schedule(batch, retry_us)
        return number

    def add_sent_batch(self, owner: BatchOwner, requests: list[PendingRequest], now_us: int) -> int:
        """Register a batch that is sent now, and return its number. No timer repeats it."""
        for request in requests:
            request.attempts += 1
            request.sent_us = now_us
        number = self.add_batch(owner, requests, NEVER_US)
        self.batches[number].is_in_flight = True
        return number

    def mark_lost(self, batch: PendingBatch, now_us: int) -> None:
        """Have a batch retried now, because its response may never come."""
        batch.is_in_flight = False
        self.schedule(batch, now_us)

    def list_in_flight(self) -> list[PendingRequest]:
        """Return the requests of the batches that await a response."""
        batches = self.batches.values()
        return [request for batch in batches if batch.is_in_flight for request in batch.requests]

    def with_duplicates(self, requests: list[PendingRequest]) -> list[PendingRequest]:
        """Return the open requests among these, and the clients' retries that wait for them."""
        return [
            each
            for request in requests
            if not request.done
            for each in (self.by_dedup_key[request.dedup_key] if request.dedup_key else (request,))
        ]

    def pop_batch(self, number: int, owner: BatchOwner | None = None) -> PendingBatch | None:
        """Unregister and return a batch, or None if it is unknown or does not belong to `owner`.

        The number may come from a faulty peer's message. Checking the owner ensures, for example,
        that a response to a read is never matched with a batch of writes.
        """
        batch = self.batches.get(number)
        if batch is None or (owner is not None and batch.owner is not owner):
            return None
        return self.batches.pop(number)

    def collect_due_batches(self, now_us: int, max_requests: int) -> dict[int, PendingBatch]:
        """Return the batches to check now, by number. The caller must reschedule or pop each one.

        Once the result holds `max_requests` requests, further batches stay due for the next call.
        """
        due_batches = {}
        request_count = 0
        self.wake_us = NEVER_US
        for number, batch in self.batches.items():
            if batch.wake_us <= now_us and request_count < max_requests:
                due_batches[number] = batch
                request_count += len(batch.requests)
            else:
                self.wake_us = min(self.wake_us, max(batch.wake_us, now_us))
        return due_batches

    def schedule(self, batch: PendingBatch, retry_us: int) -> None:
        """Set the retry time of a batch. The batch is due earlier if a request expires earlier."""
        wake_us = retry_us
        for request in batch.requests:
            if request.deadline_us < wake_us and not request.done:
                wake_us = request.deadline_us
        batch.retry_us = retry_us
        batch.wake_us = wake_us
        self.wake_us = min(wake_us, self.wake_us)
