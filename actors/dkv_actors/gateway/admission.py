"""Checks clients' messages: which operations are in them, and whether this client may use them.

A message may come from an attacker until it is checked. Rights follow from the User-Id of its
connection (the Curve key, and the certificate that was shown for it), never from anything that the
client writes into the message. They are checked for where a message goes: one with a session goes
into the log as a whole, so its sender must be a writer, whatever is in it.

A key whose certificate is revoked is a guest again, and is told why whatever it sends.

Only the node's own child, the etcd port, may name a user in a message. The message then has that
user's rights instead of the child's.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import count, groupby
from typing import Any, NamedTuple

from msgspec.structs import replace

from dkv.counters import Counters
from dkv.errors import Code
from dkv.kv.access import UNRESTRICTED, Access
from dkv.limits import (
    INT_MAX,
    MAX_CONNECTIONS,
    MAX_NAME_BYTES,
    MAX_UNAUTHENTICATED_MESSAGE_BYTES,
    SEQUENCE_WINDOW,
    ClusterLimits,
)
from dkv.messages.address import Instant
from dkv.messages.messages import FromClient
from dkv.packing import new
from dkv.protocol.errors import FeatureLevelError, InvalidRequestError
from dkv.protocol.frames import (
    RequestMessage,
    UnreadableFrameError,
    peek_operations,
    peek_user,
    read_id,
    read_message,
)
from dkv.protocol.ops import OPERATIONS, from_wire, named_arguments
from dkv.protocol.schema import OperationKind, RawOp, Role
from dkv.protocol.txn import WriteFlags, copies_values
from dkv.protocol.validation import Validator
from dkv.protocol.writes import classify_writes
from dkv.release import BOOTSTRAP_LEVEL
from dkv_actors.gateway.pending import ETCD_PORT, EVERYBODY, PendingRequest, Principal, ReplyAddress

# Returns the owner of a certificate, given its text, the connection's Curve key (Z85) and Unix
# seconds. Raises `InvalidRequestError` with one of the certificate codes.
Verifier = Callable[[bytes, str, int], Principal]


class Refusal(NamedTuple):
    """An operation or message that is refused, and why. `name` has asked for it, if the sender is
    known, and `op` is its first operation, if that was read."""

    reply_to: ReplyAddress
    code: Code
    message: str
    name: str = ""
    op: Any = None


GUESTS = "the group of guests"  # they share one account; no certificate can have this name
_PLAIN = WriteFlags()
_SESSION = replace(OPERATIONS["open_session"], name="a session")
_OPEN = ("open_session",)
_SESSIONS_MAX = 16  # that one message may open; each may end another one of the same name
_SCALARS = frozenset((bytes, int, str, bool, type(None)))


class Admission:
    def __init__(self, limits: ClusterLimits, verify: Verifier | None, counters: Counters) -> None:
        """If `verify` is None, there is no security, and all clients are admins."""
        self._limits = limits
        self.checker = Validator(limits, BOOTSTRAP_LEVEL)
        self.is_level_stale = True  # see `LeaderChanged`
        self.access = UNRESTRICTED  # see `AccessChanged`
        self.is_access_current = verify is None
        self._newest = Validator(limits, INT_MAX)
        self._verify = verify
        self._counters = counters
        self._principals: OrderedDict[str, Principal] = OrderedDict()  # also revoked ones

    def change_access(self, access: Access) -> frozenset[str]:
        """Note the new grants and revocations. Returns the keys that are guests again."""
        before = self.access
        self.access = access
        if access.revoked == before.revoked:
            return frozenset()
        callers = [(user, owner.caller) for user, owner in self._principals.items()]
        return frozenset(u for u, c in callers if access.is_revoked(c) and not before.is_revoked(c))

    def revocation_of(self, principal: Principal) -> str:
        """The sentence that says that this certificate is revoked; empty if it is not."""
        return self.access.denial_reason(principal.caller, from_wire(_OPEN))

    def set_access_current(self, is_current: bool) -> None:
        """Note whether `access` is current. Without security, there is nothing to wait for."""
        self.is_access_current = is_current or self._verify is None

    def rise(self, level: int) -> None:
        """Note the cluster's committed feature level: operations of it may be used now."""
        if level != self.checker.level:
            self.checker = Validator(self._limits, level)

    def owner_of(self, user: str) -> Principal | None:
        """Whose certificate this key has shown, unless it is revoked. Any thread may call this."""
        owner = EVERYBODY if self._verify is None else self._principals.get(user)
        return (
            None
            if owner and self.access.revoked and self.access.is_revoked(owner.caller)
            else owner
        )

    def account_of(self, user: str, frame: bytes) -> str:
        """The name that a key's message counts for, in `ClientLimiter` and fair queues.

        What the etcd port sends for a user counts for that user. The port has a connection for each
        user, so this also decides who pays for unsent responses.
        """
        if self._verify is None:
            return ""
        owner = self.owner_of(user)
        if owner is ETCD_PORT and (name := peek_user(frame)) in self.access.users:
            return name
        return owner.name if owner else GUESTS

    def read(self, msg: FromClient, now: Instant) -> Iterable[PendingRequest | Refusal]:
        """What is in a client's message, admitted or refused. Empty for a message that gets no
        answer at all."""
        principal = self._principal(msg.user_id, now)
        message: RequestMessage | InvalidRequestError
        try:
            if principal is None and not self._is_worth_decoding(msg):
                number = read_id(msg.frame)
                message = self._not_shown(msg.user_id)
            else:
                number, message = read_message(msg.frame)
        except UnreadableFrameError:
            self._counters.add("client_messages_malformed")
            return ()
        whole = new(ReplyAddress, (msg.client, number, 0, True, msg.address))
        try:
            if isinstance(message, InvalidRequestError):
                raise message
            if principal is None:
                principal = self._present(msg.user_id, message, now)
            if message.user:
                principal = self._user(principal, message)
            if len(msg.frame) > self._limits.request_bytes_max:
                size = len(msg.frame)
                most = self._limits.request_bytes_max
                why = f"the message has {size} bytes, the limit is {most}"
                raise InvalidRequestError(Code.TOO_LARGE, why)
            if message.session:
                return (self._check_numbered(whole, principal, message, now.us),)
            if len(message.ops) == 1:
                kind = self._check_one(principal, message.ops[0])
                return (self._admit(whole, principal, message, kind, message.ops, now.us),)
            return [*self._check_parts(whole, principal, message, now.us)]
        except InvalidRequestError as error:
            op = None if isinstance(message, InvalidRequestError) else message.ops[0]
            return (self._refuse(whole, error, principal or self._principals.get(msg.user_id), op),)

    def refuse(self, msg: FromClient, code: Code, message: str) -> Iterable[Refusal]:
        """Refuse a client's message without a look at its operations."""
        try:
            whole = ReplyAddress(msg.client, read_id(msg.frame))
        except UnreadableFrameError:
            self._counters.add("client_messages_malformed")
            return ()
        return (self._refuse(whole, InvalidRequestError(code, message)),)

    # -- operations ------------------------------------------------------------------------------
    def _check_numbered(
        self, whole: ReplyAddress, principal: Principal, message: RequestMessage, now_us: int
    ) -> PendingRequest:
        """Check a message with a session. It stays one, because a retry must be the same again. So
        an invalid operation among others goes into the log with them, and is refused there. It
        needs the rights for it all the same: it may be valid there, if the level rises before."""
        ops = message.ops
        check = self.checker.check
        _check_rights(principal, _SESSION, ops[0])
        _check_sequences(message)
        kinds: dict[str, OperationKind] = {}
        for op in ops:
            try:
                kinds[op[0]] = check(op)
            except InvalidRequestError:
                if len(ops) == 1 or not _is_flat(op):
                    raise
                if op[0] in OPERATIONS:
                    kinds[op[0]] = OPERATIONS[op[0]]
        if not kinds:
            check(ops[0])  # no operation is known: this raises
        for kind in kinds.values():
            if not kind.is_sequenced:
                why = f"{kind.name} has no sequence: send it without a session"
                raise InvalidRequestError(Code.BAD_REQUEST, why)
            _check_rights(principal, kind, ops[0])
        traits = classify_writes(ops, self._newest)
        first = next(iter(kinds.values()))
        return PendingRequest(whole, principal, message, first, ops, traits, now_us)

    def _check_parts(
        self, whole: ReplyAddress, principal: Principal, message: RequestMessage, now_us: int
    ) -> Iterator[PendingRequest | Refusal]:
        """Check a message without a session: neighbours of one kind are answered together, all
        other operations one by one."""
        if len(message.ops) > _SESSIONS_MAX:
            opened = sum(op == _OPEN for op in message.ops)
            if opened > _SESSIONS_MAX:
                why = f"a message opens {_SESSIONS_MAX} sessions at most, this one {opened}"
                raise InvalidRequestError(Code.BAD_REQUEST, why)
        checked = [self._check_one(principal, op) for op in message.ops]
        place = 0
        for _same, group in groupby(zip(count(), checked, message.ops, strict=False), _group_of):
            kinds = [kind for _place, kind, _op in group]
            end = place + len(kinds)
            is_whole = len(kinds) == len(checked)
            reply_to = ReplyAddress(whole.client, whole.id, place, is_whole, whole.address)
            yield self._admit(
                reply_to, principal, message, kinds[0], message.ops[place:end], now_us
            )
            place = end

    def _admit(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        message: RequestMessage,
        kind: OperationKind | InvalidRequestError,
        ops: tuple[RawOp, ...],
        now_us: int,
    ) -> PendingRequest | Refusal:
        """Admit or refuse neighbours of one kind. `kind` is what `_check_one` says of the first."""
        try:
            if isinstance(kind, InvalidRequestError):
                raise kind
            traits = classify_writes(ops, self._newest) if kind.route == "write" else _PLAIN
        except InvalidRequestError as error:
            return self._refuse(reply_to, error, principal, ops[0])
        return PendingRequest(reply_to, principal, message, kind, ops, traits, now_us)

    def _check_one(self, principal: Principal, op: RawOp) -> OperationKind | InvalidRequestError:
        try:
            kind = self.checker.check(op)
            _check_rights(principal, kind, op)
        except InvalidRequestError as error:
            return error
        return kind

    def _refuse(
        self,
        reply_to: ReplyAddress,
        error: InvalidRequestError,
        by: Principal | None = None,
        op: Any = None,
    ) -> Refusal:
        # The traceback refers to stack frames that hold both the error and the client's message.
        # That cycle would keep megabytes per rejected message until the next garbage collection.
        error.__traceback__ = None
        if self.is_level_stale and isinstance(
            error, FeatureLevelError
        ):  # the client must not give up
            error = InvalidRequestError(
                Code.NOT_READY, "the cluster's feature level is not known here yet"
            )
        self._counters.add(f"refused_{error.code.name.lower()}")
        return Refusal(reply_to, error.code, error.message, by.name if by else "", op)

    # -- principals and guests -------------------------------------------------------------------
    def _principal(self, user: str, now: Instant) -> Principal | None:
        principal = self.owner_of(user)
        if principal is None or principal is EVERYBODY:
            return principal
        if principal.not_after < now.wall_ms // 1000:  # its last second counts, as in `_present`
            del self._principals[user]
            return None
        self._principals.move_to_end(user)
        return principal

    def _is_worth_decoding(self, request: FromClient) -> bool:
        """Whether to decode a frame of an unauthenticated client, judged by its first bytes."""
        if len(request.frame) > MAX_UNAUTHENTICATED_MESSAGE_BYTES:
            return False
        # The audit log records what a revoked certificate tried to do.
        is_revoked = request.user_id in self._principals
        count, name = peek_operations(request.frame)
        return count == 1 and (name == "present" or is_revoked)

    def _present(self, user: str, message: RequestMessage, now: Instant) -> Principal:
        """Read a guest's message, which may only present its certificate. Raises `InvalidRequestError` for
        anything else."""
        assert self._verify is not None
        match message:
            case RequestMessage(ops=(("present", bytes(text)),)):
                principal = self._verify(text, user, now.wall_ms // 1000)
            case _:
                raise self._not_shown(user)
        self._principals[user] = principal
        if len(self._principals) > MAX_CONNECTIONS:
            self._principals.popitem(last=False)
        if self.revocation_of(principal):
            raise self._not_shown(user)
        return principal

    def _user(self, sender: Principal, message: RequestMessage) -> Principal:
        """Return the user for whom a message is sent. Raises `InvalidRequestError`."""
        if sender is not ETCD_PORT:
            raise InvalidRequestError(
                Code.DENIED, "only a secured node's own etcd port acts for users"
            )
        role = self.access.user_role(message.user)
        if not role:
            raise InvalidRequestError(
                Code.DENIED, f"there is no user {message.user[:MAX_NAME_BYTES]!r}"
            )
        user = sender._replace(
            name=message.user,
            role=Role[role.upper()],
            serial=message.serial,
            key=message.password_id,
            user_role=role,
        )
        if why := self.revocation_of(user):
            raise InvalidRequestError(Code.DENIED, why)
        return user

    def _not_shown(self, user: str) -> InvalidRequestError:
        """The refusal of a guest's message."""
        if user in self._principals and (why := self.revocation_of(self._principals[user])):
            return InvalidRequestError(Code.DENIED, why)
        return InvalidRequestError(
            Code.CERTIFICATE_NEEDED, "this connection has not shown a certificate"
        )


def _group_of(placed: tuple[int, OperationKind | InvalidRequestError, RawOp]) -> Any:
    """Neighbours of the same kind are answered together: simple writes, renewals, and gets of the
    present with one consistency."""
    place, kind, op = placed
    if isinstance(kind, InvalidRequestError):
        return place
    if kind.name == "get":
        if len(op) > 3 and op[3]:
            return place
        return "old get" if len(op) > 2 and op[2] else "get"
    if kind.route != "write" or kind.name == "txn" or copies_values(from_wire(op)):
        return place
    return "renew" if kind.name == "renew" else "write"


def _is_flat(op: Any) -> bool:
    """Whether an invalid operation may go into the log. Nested arrays could be too deep there."""
    return type(op) is tuple and bool(op) and _SCALARS.issuperset(map(type, op))


def _check_rights(principal: Principal, kind: OperationKind, op: RawOp) -> None:
    if kind.allows_nodes or principal.is_node:
        _check_node(principal, kind, op)
    if principal.role < kind.role:
        message = (
            f"{principal.name} has the role {principal.role.name.lower()}; "
            f"{kind.name} needs {kind.role.name.lower()}"
        )
        raise InvalidRequestError(Code.DENIED, message)


def _check_node(principal: Principal, kind: OperationKind, op: RawOp) -> None:
    """Check the rights of nodes' certificates: they may only let their own node join. What nodes
    ask for is open to them and to admins."""
    if not kind.allows_nodes:
        if kind.name != "present":
            message = f"{principal.name}'s certificate is a node's, so it may only join"
            raise InvalidRequestError(
                Code.DENIED, f"{message}; {kind.name} needs a client's certificate"
            )
    elif not principal.is_node:
        if principal.role < Role.ADMIN:
            raise InvalidRequestError(Code.DENIED, f"{kind.name} needs a node's certificate")
    elif named_arguments(op).get("name", principal.name) != principal.name:
        raise InvalidRequestError(
            Code.DENIED, f"the certificate is {principal.name}'s, so only that node may join"
        )


def _check_sequences(message: RequestMessage) -> None:
    """Check the sequences of a message. Raises `InvalidRequestError` if they contradict each other."""
    first = message.first
    lowest = message.lowest
    if first < 1 or lowest < 1:
        raise InvalidRequestError(Code.BAD_REQUEST, "in a session `first` and `lowest` begin at 1")
    if lowest > first:
        raise InvalidRequestError(Code.STALE, "`first` is below `lowest`, so it was settled before")
    if first + len(message.ops) - lowest > SEQUENCE_WINDOW:
        why = f"the message ends more than {SEQUENCE_WINDOW} beyond `lowest`"
        raise InvalidRequestError(Code.SEQUENCE_WINDOW, why)
