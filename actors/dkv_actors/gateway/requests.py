"""The requests that `Admission` creates, with one class for each way of executing them.

`PendingRequest` has what the route and the replies need of every request. A subclass adds the
fields of one kind, which only the component that executes this kind changes.

A write may be reported as "not applied" only if every attempt to propose it was rejected without
being appended or forwarded. Each request therefore counts its attempts and their rejections.
"""

from typing import NamedTuple

from msgspec import Struct

from dkv._errors import Code
from dkv._limits import KIB, MS
from dkv._packing import new_packer, unpack_fast
from dkv._protocol import ops
from dkv._protocol.frames import RequestMessage
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import BuiltInRole, Operation, OperationKind, RawOp
from dkv._protocol.txn import WriteFlags
from dkv_actors.core.messages.payloads import Request, compute_digest, join_request
from dkv_actors.core.principal import ANONYMOUS_ADMIN, Principal

# Queues and limits measure requests in cost units. One small operation costs one unit. A request
# costs more if it is large, or if it is a transaction with many parts (compares and operations).
BYTES_PER_COST_UNIT = 4 * KIB
TXN_PARTS_PER_COST_UNIT = 4
# The extra cost of a write that may visit 4,096 keys.
RANGE_OPERATION_WEIGHT = 249

_WEIGHTS = {name: kind.weight for name, kind in OPERATIONS.items() if kind.weight}
# Other writes, such as renewals and compactions, reserve no disk space.
_KEY_WRITES = frozenset(
    name
    for name, kind in OPERATIONS.items()
    if kind.is_sequenced and kind.role is BuiltInRole.WRITER
)
_pack = new_packer()


class Rejection(NamedTuple):
    """The error code for a rejected request, with an optional explanation."""

    code: Code
    message: str = ""


_NO_LEADER = Rejection(Code.NO_LEADER)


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
        kind: The declaration of the first operation whose name this node recognizes.
        op_names: The name of each operation that still needs a reply, or UNKNOWN_OPERATION.
        op_count: How many operations it counts as while it is in flight.
        payload: The packed operations, in the form that the state machine receives.
        size: How many bytes it counts as while it is in flight.
        weight: The part of `cost` that stands for execution work beyond the request's size.
        cost: The total number of cost units.
        received_us: When the request was admitted.
        deadline_us: When the client stops waiting.
        was_denied: Whether this node's access rules, which may be stale, have denied it once.
        has_passed_barrier: Whether a read barrier for this request has completed.
        sent_us: When it was last sent to the consensus actor, or 0.
        ready_us: When it was committed or received its read index, or 0.
        attempts: How often it was sent to the consensus actor.
        rejected_attempts: How many of these attempts were definitely rejected.
        rejection: The error to report if the gateway gives up on the request.
        done: Whether the request has been closed.
    """

    def __init__(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        kind: OperationKind,
        op_names: list[str],
        payload: bytes,
        weight: int,
        received_us: int,
        deadline_us: int,
    ) -> None:
        self.reply_to = reply_to
        self.principal = principal
        self.client = reply_to.client
        self.charged_principal = "" if principal is ANONYMOUS_ADMIN else principal.name
        self.kind = kind
        self.op_names = op_names
        self.op_count = len(op_names)
        self.payload = payload
        self.size = len(payload)
        if self.op_count > 1 and not _WEIGHTS.keys().isdisjoint(op_names):
            # `weight` describes only the first operation, but later ones may be more expensive, so
            # add up all weights. The sum is capped, because the state machine limits how many keys
            # one entry may delete, however many operations it has.
            total_weight = sum(_WEIGHTS.get(name, 0) for name in op_names)
            weight = max(weight, min(total_weight, RANGE_OPERATION_WEIGHT))
        self.weight = weight
        self.cost = self.op_count + self.size // BYTES_PER_COST_UNIT + weight
        self.received_us = received_us
        self.deadline_us = deadline_us

        self.was_denied = False
        self.has_passed_barrier = False

        self.sent_us = 0
        self.ready_us = 0
        self.attempts = 0
        self.rejected_attempts = 0
        self.rejection = _NO_LEADER
        self.done = False

    @property
    def is_definitely_unapplied(self) -> bool:
        """Whether no attempt can have taken effect."""
        return not self.kind.is_mutation or self.attempts == self.rejected_attempts

    def record_rejected_attempt(self, code: Code, message: str = "") -> None:
        """Record that an attempt was rejected without taking effect."""
        self.rejected_attempts += 1
        self.rejection = Rejection(code, message)

    def unpack_ops(self) -> tuple[RawOp, ...]:
        """Return the operations as the client sent them."""
        raw_ops: tuple[RawOp, ...] = unpack_fast(self.payload, use_list=False)
        return raw_ops


class DedupKey(Struct, frozen=True, gc=False):
    """Identifies writes in a client session. Only retries of the same writes have equal keys.

    `first_sequence` is the number of a message's first write, and `digest` is a hash of its writes.
    """

    author: str
    session: int
    first_sequence: int
    digest: bytes


class PendingWrite(PendingRequest):
    """Writes, which `ClientWrites` proposes. The payload is a packed `Request` of a log entry.

    Attributes:
        flags: What the writes may do.
        writes_keys: Whether any of them may change a key or a lease, and so reserves disk space.
        dedup_key: Set for writes in a session.
        is_deferred: Whether some of the writes did not fit into an earlier log entry.
    """

    def __init__(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        message: RequestMessage,
        kind: OperationKind,
        raw_ops: tuple[RawOp, ...],
        flags: WriteFlags,
        now_us: int,
    ) -> None:
        packed_ops = _pack(raw_ops)
        digest = b""
        dedup_key = None
        if message.session:
            digest = compute_digest(packed_ops)
            dedup_key = DedupKey(principal.name, message.session, message.first_sequence, digest)
        payload = join_request(
            principal.name,
            message.session,
            message.first_sequence,
            message.lowest_sequence,
            digest,
            packed_ops,
            principal.packed_caller,
        )
        names = [raw[0] if raw[0] in OPERATIONS else ops.UNKNOWN_OPERATION for raw in raw_ops]
        weight = RANGE_OPERATION_WEIGHT if flags.is_heavy or flags.revokes else kind.weight
        deadline_us = now_us + (message.ttl_ms or 1) * MS
        super().__init__(reply_to, principal, kind, names, payload, weight, now_us, deadline_us)
        self.cost += flags.parts // TXN_PARTS_PER_COST_UNIT
        self.flags = flags
        self.writes_keys = not _KEY_WRITES.isdisjoint(names)
        self.dedup_key = dedup_key
        self.is_deferred = False

    @property
    def is_retryable(self) -> bool:
        """Whether these writes may be proposed again.

        Writes in a session are deduplicated. Otherwise `kind` must allow it, and must describe all
        of the writes. Only renewals are never grouped with other operations.
        """
        if self.dedup_key is not None:
            return True
        return self.kind.is_reproposed and (self.op_count == 1 or self.kind.is_renewal)

    def unpack_ops(self) -> tuple[RawOp, ...]:
        """Return the writes as the client sent them."""
        return Request(*unpack_fast(self.payload, use_list=False)).ops


class PendingOperation(PendingRequest):
    """A request that is no write. `LeaderRequests` and `LocalRequests` need no more than this.

    Attributes:
        op: The first operation. Any others have the same name.
    """

    def __init__(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        message: RequestMessage,
        op: Operation,
        raw_ops: tuple[RawOp, ...],
        now_us: int,
    ) -> None:
        kind = op.kind
        names = [kind.name] * len(raw_ops)
        payload = _pack(raw_ops)
        end_us = now_us + (message.ttl_ms or 1) * MS
        super().__init__(reply_to, principal, kind, names, payload, kind.weight, now_us, end_us)
        self.op = op


class LinearizableRead(PendingOperation):
    """A read for which `ClientReads` obtains a read index."""


class WitnessedRead(LinearizableRead):
    """A linearizable read whose client asks followers to confirm the leader.

    Attributes:
        testimonies: The answers that the client expects of them.
        is_confirmed: Whether the cluster has confirmed its read index, so that they are not needed.
    """

    testimonies = b""
    is_confirmed = False


class SerializableRead(PendingOperation):
    """A read that `ClientReads` serves without a read index, so it may return stale data."""


class PendingWatch(PendingOperation):
    """A watch with a starting point, which `ClientWatches` serves.

    Attributes:
        was_ahead: Whether this node had not reached its cursor.
        has_pushed: Whether it has been sent events and is still pending.
    """

    op: ops.Watch
    was_ahead = False
    has_pushed = False


# What a client has requested, as opposed to the reads that the gateway makes on its behalf.
ClientRequest = PendingWrite | PendingOperation
