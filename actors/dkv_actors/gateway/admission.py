"""Authenticate, decode and validate clients' messages.

A message is untrusted until it has passed these checks. ZeroMQ labels it with a User-Id, which is
the client's public CURVE key. The client authenticates by sending the certificate for that key in
the `authenticate` operation. From then on, the key stands for the certificate's owner, the
principal. A key whose certificate is revoked becomes unauthenticated again, and every reply to it
reports the revocation.

The only sender that may state an identity inside a message is the etcd port. Such a message has the
permissions of the stated user.

A connection with a revoked key is not closed at once, because its client would reconnect in a loop
and never learn why.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from dkv._errors import Code
from dkv._ids import NOBODY
from dkv._limits import INT_MAX, MAX_UNAUTHENTICATED_MESSAGE_BYTES, SEQUENCE_WINDOW, RequestLimits
from dkv._protocol import ops
from dkv._protocol.errors import FeatureLevelError, InvalidRequestError
from dkv._protocol.frames import (
    RequestMessage,
    UnreadableFrameError,
    peek_operations,
    peek_user,
    read_id,
    read_message,
)
from dkv._protocol.ops import CLASSES, OPERATIONS
from dkv._protocol.schema import BuiltInRole, Operation, OperationKind, RawOp
from dkv._protocol.txn import WriteFlags, copies_values, decode_txn
from dkv._protocol.validation import Validator
from dkv._protocol.writes import classify_writes
from dkv._release import BOOTSTRAP_LEVEL
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.access import REVOCATIONS_ID_BYTES, Access
from dkv_actors.core.limits import MAX_CONNECTIONS, REQUEST_CEILINGS
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.messages import FromClient
from dkv_actors.core.messages.payloads import Credential
from dkv_actors.core.principal import (
    ANONYMOUS_ADMIN,
    ANONYMOUS_ETCD_CLIENT,
    ETCD_PORT_PRINCIPAL,
    Principal,
)
from dkv_actors.gateway.access_view import AccessView
from dkv_actors.gateway.requests import (
    ClientRequest,
    LinearizableRead,
    PendingOperation,
    PendingWatch,
    PendingWrite,
    ReplyAddress,
    SerializableRead,
    WitnessedRead,
)

# Verifies a certificate, given its text, the connection's CURVE key (Z85) and the Unix time in
# seconds. It returns the certificate's owner, or raises `InvalidRequestError`.
Verifier = Callable[[bytes, str, int], Principal]

# All unauthenticated clients share one set of limits under this name, which appears in error
# messages. No certificate can have this name.
UNAUTHENTICATED_PRINCIPAL = "the pool of unauthenticated clients"

_RAW_WITNESS = ops.Witness().to_wire()
_RAW_OPEN_SESSION = ops.OpenSession().to_wire()
# Each new session may evict another session of the same principal. Without this limit, a single
# message could evict a large number of them.
_MAX_NEW_SESSIONS_PER_MESSAGE = 16
_CREDENTIALS_BY_ID_LENGTH = {0: Credential.X509, REVOCATIONS_ID_BYTES: Credential.SHARED}
STALE_LEVEL_MESSAGE = (
    "cannot check whether this request is supported, because this node has not received the "
    "cluster's current feature level yet"
)
_SCALAR_TYPES = frozenset((bytes, int, str, bool, type(None)))


class RejectedRequest(NamedTuple):
    """An operation or a whole message that was not admitted.

    Attributes:
        reply_to: The destination of the error reply.
        code: The error code.
        message: The explanation.
        sender: The principal's name, if known.
        raw_op: The first operation, if the message was decoded.
    """

    reply_to: ReplyAddress
    code: Code
    message: str
    sender: str = ""
    raw_op: RawOp = ()


class Admission:
    """Turns frames from clients into pending or rejected requests.

    Args:
        limits: This node's size limits.
        verify: Verifies certificates. None disables security, so that all clients are admins.
        counters: Counts the rejections.

    Attributes:
        validator: The validator for the cluster's current feature level.
        access: The access rules, by which a revoked certificate authenticates nobody.
    """

    def __init__(self, limits: RequestLimits, verify: Verifier | None, counters: Counters) -> None:
        # The lowest feature level, `BOOTSTRAP_LEVEL`, applies until the cluster's level is known.
        self.validator = Validator(limits, BOOTSTRAP_LEVEL)
        self.access = AccessView(is_secured=verify is not None)
        self._limits = limits
        self._max_request_bytes = limits.request_bytes_max
        self._is_level_stale = True
        # Accepts every operation that this release knows, even if the cluster has not enabled it.
        self._max_level_validator = Validator(limits, INT_MAX)
        self._ceiling_validator = Validator(REQUEST_CEILINGS, INT_MAX)
        self._verify = verify
        self._counters = counters
        # An LRU cache of verified certificates by User-Id. It includes revoked certificates.
        self._principals: OrderedDict[str, Principal] = OrderedDict()

    def update_access(self, access: Access) -> frozenset[str]:
        """Store new access rules, and return the User-Ids whose certificates they newly revoke."""
        previous = self.access.rules
        self.access.rules = access
        if access.revoked == previous.revoked:
            return frozenset()
        return frozenset(
            user_id
            for user_id, principal in self._principals.items()
            if access.is_revoked(principal.caller) and not previous.is_revoked(principal.caller)
        )

    def evict_untrusted(self, authorities: tuple[bytes, ...]) -> frozenset[str]:
        """Forget the certificates that none of these CAs has signed, and return their User-Ids."""
        user_ids = frozenset(
            user_id
            for user_id, principal in self._principals.items()
            if principal.issuer and principal.issuer not in authorities
        )
        for user_id in user_ids:
            del self._principals[user_id]
        return user_ids

    def set_feature_level(self, level: int, is_stale: bool = False) -> None:
        """Record the cluster's committed feature level, and whether it may have risen since."""
        self._is_level_stale = is_stale
        if level != self.validator.level:
            self.validator = Validator(self._limits, level)

    def may_be_supported(self, op: ops.ReadTxn) -> bool:
        """Return whether the cluster may support a transaction that this node found unsupported.

        The state machine parses the body at the level that it has applied, which lags behind the
        committed level, and that in turn may be stale.
        """
        try:
            decode_txn(op.body, self.validator)
        except InvalidRequestError as error:
            return self._is_level_stale and isinstance(error, FeatureLevelError)
        return True

    def find_principal(self, user_id: str) -> Principal | None:
        """Return a key's principal, or None if it is unauthenticated or revoked. Thread-safe."""
        principal = ANONYMOUS_ADMIN if self._verify is None else self._principals.get(user_id)
        rules = self.access.rules
        if principal and rules.revoked and rules.is_revoked(principal.caller):
            return principal if self.access.is_exempt(principal) else None
        return principal

    def find_charged_principal(self, user_id: str, frame: bytes) -> str:
        """Return the name of the principal against whose resource limits a frame counts.

        A frame that the etcd port sends for a user is charged to that user. The gateway also
        charges all unsent replies on the frame's connection to this name. That is correct even for
        the etcd port, because it opens a separate connection for each user.
        """
        if self._verify is None:
            return ""
        principal = self.find_principal(user_id)
        if principal is ETCD_PORT_PRINCIPAL:
            user = peek_user(frame)
            if user in self.access.rules.users or user == NOBODY:
                return user
        return principal.name if principal else UNAUTHENTICATED_PRINCIPAL

    def admit(self, msg: FromClient, now: Instant) -> Sequence[ClientRequest | RejectedRequest]:
        """Return the requests in a frame. A frame without a readable message id has none."""
        principal = self._find_unexpired_principal(msg.user_id, now)
        message: RequestMessage | InvalidRequestError
        try:
            if principal is None and not self._is_worth_decoding(msg):
                message_id = read_id(msg.frame)
                message = self._unauthenticated_error(msg.user_id)
            else:
                message_id, message = read_message(msg.frame)
        except UnreadableFrameError:
            self._counters.add("client_messages_malformed")
            return ()
        reply_to = ReplyAddress(msg.client, message_id, ip_address=msg.address)
        try:
            if isinstance(message, InvalidRequestError):
                raise message
            if principal is None:
                principal = self._authenticate(msg.user_id, message, now)
            if message.user:
                principal = self._impersonate_user(principal, message)
            max_bytes = self._max_request_bytes
            if len(msg.frame) > max_bytes:
                reason = f"request is too large ({len(msg.frame)} bytes, limit {max_bytes})"
                raise InvalidRequestError(Code.TOO_LARGE, reason)
            if message.testimonies:
                self.validator.parse(_RAW_WITNESS)  # Testimonies need the same feature level.
            if message.session:
                return (self._admit_session_writes(reply_to, principal, message, now.us),)
            if len(message.ops) == 1:
                op = self._parse(principal, message.ops[0])
                return (self._admit_group(reply_to, principal, message, [op], now.us),)
            return self._admit_groups(reply_to, principal, message, now.us)
        except InvalidRequestError as error:
            raw_op = () if isinstance(message, InvalidRequestError) else message.ops[0]
            sender = principal or self._principals.get(msg.user_id)
            return (self._reject(reply_to, error, sender, raw_op),)

    def reject_frame(self, msg: FromClient, code: Code, reason: str) -> RejectedRequest | None:
        """Reject a frame without decoding it. Return None if it has no readable message id."""
        try:
            reply_to = ReplyAddress(msg.client, read_id(msg.frame))
        except UnreadableFrameError:
            self._counters.add("client_messages_malformed")
            return None
        return self._reject(reply_to, InvalidRequestError(code, reason))

    # -- Validation --------------------------------------------------------------------------------
    def _admit_session_writes(
        self, reply_to: ReplyAddress, principal: Principal, message: RequestMessage, now_us: int
    ) -> PendingWrite:
        """Admit a message with a session as a single request.

        The session recognizes a retry only if it is identical, so the message cannot be split.
        If one of several operations is invalid, it enters the log too, and is rejected when it is
        applied. At least one must be a known write, so that `check_roles` keeps readers out.
        """
        if principal.is_node:
            raise _node_certificate_error(principal)
        _check_sequence_numbers(message)
        writes: list[Operation | RawOp] = []
        kinds: dict[str, OperationKind] = {}
        for raw_op in message.ops:
            try:
                op = self.validator.parse(raw_op)
            except InvalidRequestError:
                if len(message.ops) == 1 or not _is_flat(raw_op):
                    raise
                writes.append(raw_op)
                if kind := OPERATIONS.get(ops.operation_name(raw_op)):
                    kinds[kind.name] = kind
            else:
                writes.append(op)
                kind = op.kind
                kinds[kind.name] = kind
        if not kinds:
            # All operations are unknown, so this raises the error for the first one.
            self.validator.parse(message.ops[0])
        for kind in kinds.values():
            if not kind.is_sequenced:
                reason = f"operation {kind.name} must be sent without a session"
                raise InvalidRequestError(Code.BAD_REQUEST, reason)
        flags = self._classify(writes)
        first_kind = next(iter(kinds.values()))
        return PendingWrite(reply_to, principal, message, first_kind, message.ops, flags, now_us)

    def _admit_groups(
        self, reply_to: ReplyAddress, principal: Principal, message: RequestMessage, now_us: int
    ) -> list[ClientRequest | RejectedRequest]:
        """Split a message without a session into groups of similar, adjacent operations."""
        _check_new_session_count(message)
        requests: list[ClientRequest | RejectedRequest] = []
        group: list[Operation] = []
        group_key = None
        denied = self.access.rules.permissions_for(principal.caller).denied_operations

        def finish_group(end: int) -> None:
            if group:
                is_whole = len(group) == len(message.ops)
                address = replace(reply_to, op_index=end - len(group), is_whole_message=is_whole)
                requests.append(self._admit_group(address, principal, message, group, now_us))
                group.clear()

        for index, raw_op in enumerate(message.ops):
            try:
                op = self._parse(principal, raw_op)
            except InvalidRequestError as error:
                finish_group(index)
                address = replace(reply_to, op_index=index, is_whole_message=False)
                requests.append(self._reject(address, error, principal, raw_op))
                continue
            # A request is denied as a whole, which must not affect the other operations.
            key = op.kind.name if op.kind.name in denied else _grouping_key(op)
            if key is None or key != group_key:
                finish_group(index)
                group_key = key
            group.append(op)
        finish_group(len(message.ops))
        return requests

    def _admit_group(
        self,
        reply_to: ReplyAddress,
        principal: Principal,
        message: RequestMessage,
        group: list[Operation],
        now_us: int,
    ) -> ClientRequest | RejectedRequest:
        """Create the request for the operations that start at `reply_to.op_index`."""
        raw_ops = message.ops[reply_to.op_index : reply_to.op_index + len(group)]
        op = group[0]
        if op.kind.route == "write":
            try:
                flags = self._classify(group)
            except InvalidRequestError as error:
                return self._reject(reply_to, error, principal, raw_ops[0])
            return PendingWrite(reply_to, principal, message, op.kind, raw_ops, flags, now_us)
        request_class: type[PendingOperation]
        if op.kind.route != "read":
            request_class = PendingOperation
        elif type(op) is ops.Watch and (op.revision or op.cursor):
            # A watch without a starting point only fetches the current position, as a plain read.
            request_class = PendingWatch
        elif getattr(op, "serializable", False):
            request_class = SerializableRead
        elif message.testimonies and len(message.ops) == 1:
            read = WitnessedRead(reply_to, principal, message, op, raw_ops, now_us)
            read.testimonies = message.testimonies
            return read
        else:
            request_class = LinearizableRead
        return request_class(reply_to, principal, message, op, raw_ops, now_us)

    def _classify(self, writes: Sequence[Operation | RawOp]) -> WriteFlags:
        """Return what a request's writes may do, or raise `InvalidRequestError`.

        A batch enters the log even with invalid writes, so it is judged as the state machine will
        judge it. It cannot evade this node's limits: a batch has no room for an oversized value,
        and must not contain a long transaction.
        """
        is_batch = len(writes) > 1
        return classify_writes(
            writes, self._ceiling_validator if is_batch else self._max_level_validator
        )

    def _parse(self, principal: Principal, raw_op: RawOp) -> Operation:
        op = self.validator.parse(raw_op)
        if principal.is_node:
            _check_node_operation(principal, op)
        return op

    def _reject(
        self,
        reply_to: ReplyAddress,
        error: InvalidRequestError,
        sender: Principal | None = None,
        raw_op: RawOp = (),
    ) -> RejectedRequest:
        # The traceback refers to stack frames that hold both the error and the client's message.
        # That cycle would keep megabytes per rejected message until the next garbage collection.
        error.__traceback__ = None
        if self._is_level_stale and isinstance(error, FeatureLevelError):
            # The cluster may already support the feature, so the error must be retryable.
            error = InvalidRequestError(Code.NOT_READY, STALE_LEVEL_MESSAGE)
        self._counters.add(f"rejected_{error.code.name.lower()}")
        sender_name = sender.name if sender else ""
        return RejectedRequest(reply_to, error.code, error.message, sender_name, raw_op)

    # -- Authentication ----------------------------------------------------------------------------
    def _find_unexpired_principal(self, user_id: str, now: Instant) -> Principal | None:
        principal = self.find_principal(user_id)
        if principal is None or principal is ANONYMOUS_ADMIN:
            return principal
        # As in the verifier, a certificate is still valid during the second `not_after`.
        if principal.not_after < now.wall_ms // 1000:
            del self._principals[user_id]
            return None
        self._principals.move_to_end(user_id)
        return principal

    def _is_worth_decoding(self, msg: FromClient) -> bool:
        """Decide from its first bytes whether to decode a frame of an unauthenticated client."""
        if len(msg.frame) > MAX_UNAUTHENTICATED_MESSAGE_BYTES:
            return False
        # An unauthenticated key that is still cached must have been revoked. Its request is decoded
        # so that the audit log can record what it tried to do.
        is_revoked = msg.user_id in self._principals
        op_count, op_name = peek_operations(msg.frame)
        return op_count == 1 and (CLASSES.get(op_name) is ops.Authenticate or is_revoked)

    def _authenticate(self, user_id: str, message: RequestMessage, now: Instant) -> Principal:
        """Verify the certificate that an unauthenticated client presents; reject anything else."""
        assert self._verify is not None
        match message.ops:
            case [(str(name), bytes(certificate))] if CLASSES.get(name) is ops.Authenticate:
                principal = self._verify(certificate, user_id, now.wall_ms // 1000)
            case _:
                raise self._unauthenticated_error(user_id)
        self._principals[user_id] = principal
        if len(self._principals) > MAX_CONNECTIONS:
            self._principals.popitem(last=False)
        if self.access.revocation_reason(principal):
            raise self._unauthenticated_error(user_id)
        return principal

    def _impersonate_user(self, sender: Principal, message: RequestMessage) -> Principal:
        """Return the user on whose behalf the etcd port has sent a message."""
        if sender is not ETCD_PORT_PRINCIPAL:
            reason = (
                "permission denied: requests on behalf of another user are only accepted from a "
                "node's own etcd API process, and never with --insecure"
            )
            raise InvalidRequestError(Code.DENIED, reason)
        is_anonymous = message.user == ANONYMOUS_ETCD_CLIENT.name
        user = ANONYMOUS_ETCD_CLIENT if is_anonymous else _identify_user(sender, message)
        if reason := self.access.revocation_reason(user):
            raise InvalidRequestError(Code.DENIED, reason)
        return user

    def _unauthenticated_error(self, user_id: str) -> InvalidRequestError:
        principal = self._principals.get(user_id)
        if principal and (reason := self.access.revocation_reason(principal)):
            return InvalidRequestError(Code.DENIED, reason)
        reason = "this connection is not authenticated"
        return InvalidRequestError(Code.CERTIFICATE_REQUIRED, reason)


def _identify_user(port: Principal, message: RequestMessage) -> Principal:
    """Return the user that the etcd port has authenticated. An unknown one merely has no roles."""
    credential = _CREDENTIALS_BY_ID_LENGTH.get(len(message.password_id), Credential.PASSWORD)
    return Principal(
        name=message.user,
        role=BuiltInRole.NONE,
        not_after=port.not_after,
        serial=message.serial,
        key=message.password_id,
        credential=credential,
    )


def _grouping_key(op: Operation) -> str | None:
    """Return a key that is equal for operations that may share a request, or None to stay alone."""
    if type(op) is ops.Get:
        if op.revision:
            return None
        return "serializable get" if op.serializable else "linearizable get"
    # A write that takes its values from the store, such as `copy`, can be expensive even though the
    # request is small. Like a transaction, it gets a request of its own.
    if op.kind.route != "write" or type(op) is ops.Txn or copies_values(op):
        return None
    # These may be deferred to a later entry. Without a session, proposing their request again would
    # repeat the writes that precede them.
    if type(op) in (ops.DeleteRange, ops.LeaseRevoke):
        return None
    return "lease renewal" if type(op) is ops.LeaseRenew else "simple write"


def _is_flat(raw_op: object) -> bool:
    """Return whether an invalid operation is safe to put into the Raft log.

    A log entry wraps the operation in further arrays. An operation with deeply nested arguments
    could thus be decodable here, but exceed the decoder's depth limit when the entry is applied.
    """
    return type(raw_op) is tuple and bool(raw_op) and _SCALAR_TYPES.issuperset(map(type, raw_op))


def _check_node_operation(node: Principal, op: Operation) -> None:
    """Raise `InvalidRequestError` unless the node needs this operation to join the cluster."""
    if not op.kind.allows_nodes and not isinstance(op, ops.Authenticate):
        raise _node_certificate_error(node)
    if isinstance(op, ops.Join) and op.name != node.name:
        reason = f"permission denied: this certificate can only be used to join as node {node.name}"
        raise InvalidRequestError(Code.DENIED, reason)


def _node_certificate_error(node: Principal) -> InvalidRequestError:
    reason = (
        f"permission denied: {node.name} is a node certificate, which can only be used "
        "to join the cluster; create a client certificate with `dkvctl certs client NAME`"
    )
    return InvalidRequestError(Code.DENIED, reason)


def _check_new_session_count(message: RequestMessage) -> None:
    session_count = message.ops.count(_RAW_OPEN_SESSION)
    if session_count > _MAX_NEW_SESSIONS_PER_MESSAGE:
        reason = (
            f"request opens too many sessions ({session_count}, limit "
            f"{_MAX_NEW_SESSIONS_PER_MESSAGE})"
        )
        raise InvalidRequestError(Code.BAD_REQUEST, reason)


def _check_sequence_numbers(message: RequestMessage) -> None:
    if message.first_sequence < 1 or message.lowest_sequence < 1:
        raise InvalidRequestError(
            Code.BAD_REQUEST,
            "invalid request: the session's sequence numbers (fields "
            "`first_sequence` and `lowest_sequence`) must "
            "be at least 1",
        )
    if message.lowest_sequence > message.first_sequence:
        # The client has already acknowledged this write's response, which is no longer cached.
        raise InvalidRequestError(
            Code.STALE_SEQUENCE,
            f"cannot retry the write with sequence number {message.first_sequence}: the client "
            "has already acknowledged its response (the lowest unacknowledged number is "
            f"{message.lowest_sequence})",
        )
    if message.first_sequence + len(message.ops) - message.lowest_sequence > SEQUENCE_WINDOW:
        reason = f"session has more than {SEQUENCE_WINDOW} unacknowledged writes"
        raise InvalidRequestError(Code.SEQUENCE_WINDOW, reason)
