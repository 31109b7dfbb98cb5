"""The operations that the gateway has accepted and not answered yet, and when to retry them.

They can be found by batch, and retries of the same writes by their place in a session. A client
may be told "refused" only if every proposal of its writes was refused, by a consensus actor that
neither appended nor forwarded it. So each `Pending` counts its proposals and their refusals.
"""

from typing import NamedTuple, Protocol

from msgspec.structs import replace

from dkv.errors import RULES, Code
from dkv.ids import INSECURE_PRINCIPAL
from dkv.kv.reads.txn import FILL
from dkv.limits import (
    KIB,
    MAX_REQUESTS_IN_FLIGHT,
    MAX_REQUESTS_PER_CONNECTION,
    MAX_REQUESTS_PER_PRINCIPAL,
    MS,
    NEVER_US,
)
from dkv.messages.entries import (
    NO_CERTIFICATE,
    Caller,
    Request,
    compute_digest,
    join_request,
)
from dkv.packing import new_packer, pack, unpack_fast
from dkv.protocol.frames import RequestMessage
from dkv.protocol.ops import OPERATIONS, UNKNOWN
from dkv.protocol.schema import OperationKind, RawOp, Role
from dkv.protocol.txn import WriteFlags
from dkv_actors.client_limiter import ClientLimiter

_pack = new_packer()
COST_BYTES = 4 * KIB  # so many bytes of a request cost as much as one operation
RANGE_OPERATION_WEIGHT = 249  # a write that may visit 4,096 keys costs so many operations more
HOLD_US = 50 * MS  # how often to check what waits: for a leader, for room, or to be dropped
TRANSIENT = frozenset((Code.NO_LEADER, Code.NOT_LEADER))
CONFIRM_US = 1_000 * MS  # less than a client waits, so that it hears in time to ask another node
_LAGS = "this node could not learn in time which grants and revocations hold now"
_RETRY_US = 500 * MS  # it doubles three times
_BYTES_PER_US = 4  # retries wait longer for many bytes: a slow disk needs this time to write them
# access to an enum's member is slow
_NO_LEADER = Code.NO_LEADER
_ADMIN = Role.ADMIN
_WEIGHTS = {name: kind.weight for name, kind in OPERATIONS.items() if kind.weight}
_SERIALIZABLE = {  # the place of this argument, by operation
    name: place
    for name, kind in OPERATIONS.items()
    for place, argument in enumerate(kind.arguments, 1)
    if argument.name == "serializable" and kind.route == "read"
}

Place = tuple[str, int, int, bytes]  # author, session, first sequence and digest of writes


def code_of_leader(number: int) -> Code:
    """The code of a leader's refusal. A newer leader may send one that is unknown here."""
    return Code(number) if number in RULES else Code.NO_LEADER


class Principal(NamedTuple):
    """The owner of the certificate that a connection has shown. `not_after` in Unix seconds."""

    name: str
    role: Role
    not_after: int
    is_node: bool = False  # may only do what a node needs in order to join
    key: bytes = b""  # the Curve key
    certificate: bytes = b""  # if it is a node
    serial: int = 0
    user_role: str = ""  # see `Caller`

    @property
    def caller(self) -> Caller:
        return Caller(self.name, self.role is _ADMIN, self.serial, self.key, self.user_role)


EVERYBODY = Principal(INSECURE_PRINCIPAL, Role.ADMIN, 2**62, serial=NO_CERTIFICATE.serial)
ETCD_PORT = EVERYBODY._replace(name="etcd port")  # the node's child; no certificate has this name


class ReplyAddress(NamedTuple):
    """Where an answer goes: the connection, the message's id, and the place of the first operation
    that is answered. `is_whole`: it is for all operations of the message. `address` is the
    client's IP address, for the log."""

    client: bytes
    id: int
    place: int = 0
    is_whole: bool = True
    address: str = ""


class PendingRequest:
    """Operations of a client's message that are answered together, and have no answer yet.

    They are the numbered writes of a message, or neighbours of one kind. `operation` is the kind of
    the first one that is known, and `traits` say what one of the writes may do. `packed` is
    what is sent to the state machines: a packed `Request` of writes, or the packed operations.
    `names` are those of the operations in the table, or UNKNOWN. `place` is set for writes of a
    session, which may be proposed again; only retries of the same writes have the same.

    `cost` is what the request counts as in every share, queue and budget: its operations, one more
    for each four parts of transactions and for each COST_BYTES, and the `weight` of work that its
    size does not show. `client` and `account` are the connection and the name that it counts for.

    Three times mark the progress, each 0 until then: `since_us`, it arrived; `posted_us`, it was
    last sent to consensus; `ready_us`, it was committed here, or a read was confirmed. `posted` and
    `refused` count the proposals and their refusals.

    `confirms` is the request for which this one only waits; see `as_confirmation`.
    """

    def __init__(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        message: RequestMessage,
        operation: OperationKind,
        ops: tuple[RawOp, ...],
        traits: WriteFlags,
        now_us: int,
    ) -> None:
        self.reply_to = reply_to
        self.principal = principal
        self.operation = operation
        self.client = reply_to.client
        self.account = "" if principal is EVERYBODY else principal.name
        self.traits = traits
        self.op: RawOp = ops[0] if operation.route != "write" or traits.reads else ()
        at = _SERIALIZABLE.get(operation.name, 0)
        self.is_serializable = 0 < at < len(self.op) and bool(self.op[at])
        self.names: list[str] = []
        for op in ops:
            self.names.append(op[0] if op[0] in OPERATIONS else UNKNOWN)
        packed: bytes = _pack(ops)
        self.place: Place | None = None
        if operation.route == "write":
            author = principal.name
            session = message.session
            first = message.first
            digest = compute_digest(packed) if session else b""
            if session:
                self.place = author, session, first, digest
            caller = _pack(principal.caller[1:])
            packed = join_request(
                author, session, first, message.lowest, digest or 0, packed, caller
            )
        self.packed = packed
        self.count = len(ops)
        self.size = len(packed)
        weight = RANGE_OPERATION_WEIGHT if traits.is_heavy or traits.revokes else operation.weight
        if self.count > 1 and not _WEIGHTS.keys().isdisjoint(self.names):
            # A cheap first operation must not hide the others. MAX_KEYS_PER_REQUEST bounds their work.
            total = sum([_WEIGHTS.get(name, 0) for name in self.names])
            weight = max(weight, min(total, RANGE_OPERATION_WEIGHT))
        self.weight = weight
        self.cost = self.count + traits.parts // 4 + self.size // COST_BYTES + weight
        self.deadline_us = now_us + (message.ttl_ms or 1) * MS
        self.since_us = now_us
        self.posted_us = self.ready_us = self.posted = self.refused = 0
        self.refused_code = _NO_LEADER
        self.refused_words = ""
        self.done = self.is_confirmed = self.was_denied = False
        self.confirms: PendingRequest | None = None

    def writes(self) -> tuple[RawOp, ...]:
        """Return its operations if they are writes, else none."""
        is_write = self.operation.route == "write"
        return Request(*unpack_fast(self.packed, use_list=False)).ops if is_write else ()

    def as_confirmation(self, now_us: int) -> "PendingRequest":
        """Return a linearizable read that takes the place of this request for a moment. Its answer
        does not matter: when it comes, this node knows all earlier changes of access. If it fails,
        the client is told that this request was refused."""
        ops = (("hash",),)
        kind = OPERATIONS["hash"]
        message = RequestMessage(0, 0, 0, 0, 0, ops)
        read = PendingRequest(
            self.reply_to, self.principal, message, kind, ops, self.traits, now_us
        )
        read.confirms = self
        read.names = self.names
        read.cost = self.cost
        read.operation = replace(self.operation, route="read")
        read.deadline_us = min(self.deadline_us, now_us + CONFIRM_US)
        read.refused_code = Code.NOT_READY
        read.refused_words = _LAGS
        if self.refused:
            read.refused_code = self.refused_code
            read.refused_words = self.refused_words
        return read

    def as_read(self, answer: bytes) -> "PendingRequest":
        """Return the request that fills the reads of this transaction into its answer."""
        ops = ((self.op[0], b""),)
        message = RequestMessage(0, 0, 0, 0, 0, ops)
        read = PendingRequest(
            self.reply_to, self.principal, message, self.operation, ops, self.traits, 0
        )
        read.op = self.op
        read.packed = pack(((FILL, self.op[1], answer),))
        read.size = self.size
        read.cost = self.cost
        read.deadline_us = self.deadline_us
        read.since_us = self.since_us
        read.posted_us = self.posted_us
        read.ready_us = self.ready_us
        read.posted = 1  # it was executed, if only by a retry
        return read

    @property
    def may_repeat(self) -> bool:
        """Whether it may be proposed again: a session remembers its writes, and one more session or
        renewal is no harm."""
        return self.place is not None or self.names == ["open_session"] or self.names[0] == "renew"

    @property
    def surely_not_applied(self) -> bool:
        """Whether no proposal of it can be in any log."""
        return self.posted == self.refused


class Owner(Protocol):
    """The part of the gateway that a batch belongs to."""

    def retry(self, number: int, batch: "PendingBatch", waiting: list[PendingRequest]) -> None:
        """It is time to send those of the batch that still wait again."""

    def refused(self, batch: "PendingBatch", code: Code) -> None:
        """Consensus has refused the batch, which is not registered any more."""


class PendingBatch:
    """Requests that were sent to consensus together, or wait together to be sent again. `wake_us`
    is when to check them next: at the retry, or at the first deadline."""

    def __init__(
        self, owner: Owner, members: list[PendingRequest], attempt: int, retry_us: int
    ) -> None:
        self.owner = owner
        self.members = members
        self.attempt = attempt
        self.retry_us = self.wake_us = retry_us


class PendingRequests:
    """All pending requests of a node. `count` is the number of their operations, `bytes` their
    size. `places` has the requests with each `place`. No batch is due before `wake_us`."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        self._number = 0
        self.batches: dict[int, PendingBatch] = {}
        self.shares = ClientLimiter(
            "requests under way",
            connection=MAX_REQUESTS_PER_CONNECTION,
            principal=MAX_REQUESTS_PER_PRINCIPAL,
            node=MAX_REQUESTS_IN_FLIGHT,
            admits_light_users=True,
        )
        self.places: dict[Place, list[PendingRequest]] = {}
        self.wake_us = NEVER_US

    def open(self, pending: PendingRequest) -> None:
        self.count += pending.count
        self.bytes += pending.size
        self.shares.add(pending.client, pending.account, pending.cost)
        if pending.place is not None:
            self.places.setdefault(pending.place, []).append(pending)

    def close(self, pending: PendingRequest) -> None:
        assert not pending.done
        pending.done = True
        self.count -= pending.count
        self.bytes -= pending.size
        self.shares.add(pending.client, pending.account, -pending.cost)
        if pending.place is not None:
            same = self.places[pending.place]
            if len(same) == 1:
                del self.places[pending.place]
            else:
                same.remove(pending)

    def end(self, clients: set[bytes]) -> None:
        """Close what these connections had under way, for they have ended. Their batches of writes
        stay in the window of `ClientWrites`, so a client gains nothing by connecting again."""
        for number, batch in list(self.batches.items()):
            ended = [p for p in batch.members if not p.done and p.client in clients]
            for pending in ended:
                self.close(pending)
            if ended and all(p.done for p in batch.members):
                del self.batches[number]

    def post(self, owner: Owner, members: list[PendingRequest], attempt: int, now_us: int) -> int:
        """Register a batch that is being sent to consensus; returns its number. It is due for a
        retry after a time that doubles with each `attempt`."""
        for pending in members:
            pending.posted += 1
            pending.posted_us = now_us
        wait_us = (_RETRY_US << min(attempt, 3)) + self.bytes // _BYTES_PER_US
        return self.hold(owner, members, now_us + wait_us, attempt)

    def hold(
        self, owner: Owner, members: list[PendingRequest], retry_us: int, attempt: int = 0
    ) -> int:
        """Register a batch that is not sent now; returns its number. It is due at `retry_us`, or at
        the first deadline of its requests."""
        number = self.draw()
        batch = self.batches[number] = PendingBatch(owner, members, attempt, retry_us)
        self.schedule(batch)
        return number

    def draw(self) -> int:
        """A new batch number."""
        self._number += 1
        return self._number

    def remove(self, number: int, owner: Owner | None = None) -> PendingBatch | None:
        """Take a batch out; None if it is gone, or is not that of `owner`. A member's letter may
        name any number."""
        batch = self.batches.get(number)
        if batch is None or (owner is not None and batch.owner is not owner):
            return None
        return self.batches.pop(number)

    def due(self, now_us: int) -> list[int]:
        """The numbers of the batches to check now. They stay registered; the caller must either
        `schedule` them again or `remove` them."""
        later = [batch.wake_us for batch in self.batches.values() if batch.wake_us > now_us]
        self.wake_us = min(later, default=NEVER_US)
        return [number for number, batch in self.batches.items() if batch.wake_us <= now_us]

    def schedule(self, batch: PendingBatch) -> None:
        """Let `due` return this batch when it is time."""
        wake_us = batch.retry_us
        for pending in batch.members:
            if pending.deadline_us < wake_us and not pending.done:
                wake_us = pending.deadline_us
        batch.wake_us = wake_us
        self.wake_us = min(wake_us, self.wake_us)
