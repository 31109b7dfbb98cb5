"""Executes admin requests: listing and changing the members, and transferring leadership.

The leader executes the requests, and other nodes forward them to it.
`dkv_actors.core.raft.membership` decides whether a change is safe. The private methods reject a
request by raising `MembershipError`.
"""

from typing import Literal, NamedTuple

from msgspec.msgpack import encode
from msgspec.structs import asdict, replace

from dkv._errors import Code
from dkv._limits import MS
from dkv._protocol import ops
from dkv._protocol.results import LeaderTransferResult
from dkv._protocol.schema import Operation
from dkv._protocol.status import JoinResult
from dkv_actors.core.cluster import bootstrap_guard
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.admin_requests import (
    AdminRequest,
    OperationWithAddresses,
    parse_operation,
    read_request,
)
from dkv_actors.core.cluster.key_rotation import is_key_superseded
from dkv_actors.core.cluster.member_list import list_members
from dkv_actors.core.cluster.state_hashes import StateHashChecker
from dkv_actors.core.messages.address import GATEWAY, Peer
from dkv_actors.core.messages.messages import AdminCall, AdminResponse
from dkv_actors.core.raft import member_health, membership, transfer
from dkv_actors.core.raft.configuration import MemberRecord, pack_configuration
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.membership import MembershipChange, MembershipError
from dkv_actors.core.raft.roles import Leader

# A response is matched to its request by a number, the batch id. This id marks a request that the
# node makes by itself, so no client waits for the response.
INTERNAL_BATCH_ID = 0


class _Origin(NamedTuple):
    """The node that a request came from, and that node's id for the request."""

    peer: Peer
    batch_id: int


class _PendingChange(NamedTuple):
    """A membership change whose entry at `log_index` is not committed yet."""

    origin: _Origin
    leader: Leader
    log_index: int
    op: Operation


class _PendingTransfer(NamedTuple):
    """A leadership transfer that was started in `term` and has not finished yet."""

    origin: _Origin
    leader: Leader
    term: int


class Admin:
    """Handles AdminCall and AdminResponse messages.

    Raft allows only one membership change or leadership transfer at a time. So at most one request
    is pending, provided that `poll` is called after every message and after Raft's maintenance.

    Attributes:
        pending: The request that has been started but has no response yet, if any.
        internal_response: The response to the last request that this node made by itself, if any.
    """

    def __init__(
        self, raft: Raft, address_book: AddressBook, hash_checker: StateHashChecker
    ) -> None:
        self.pending: _PendingChange | _PendingTransfer | None = None
        self.internal_response: AdminResponse | None = None
        self._raft = raft
        self._address_book = address_book
        self._hash_checker = hash_checker

    def handle_call(self, sender: Peer, msg: AdminCall) -> None:
        """Execute a request if this node is the leader. Otherwise forward or reject it."""
        role = self._raft.role
        origin = _Origin(sender, msg.batch)
        if isinstance(role, Leader):
            try:
                self._execute(role, origin, msg)
            except MembershipError as error:
                self._respond(origin, error.code, error.message)
        elif sender != self._raft.me:
            self._respond(origin, Code.NOT_LEADER, f"{self._raft.name} is no longer the leader")
        elif role.leader is None:
            self._respond(origin, Code.NO_LEADER, f"{self._raft.name} currently has no leader")
        else:
            # The leader must not execute a request that has expired on the way, but the nodes'
            # clocks are not comparable. So attach the number of the latest heartbeat. The leader
            # knows when it sent that heartbeat, and estimates the request's age from that.
            self._raft.send(role.leader, replace(msg, round=role.round))

    def handle_response(self, response: AdminResponse) -> None:
        """Relay the leader's response to the gateway."""
        if response.batch == INTERNAL_BATCH_ID:
            self.internal_response = response
        else:
            self._raft.send(GATEWAY, response)

    def poll(self) -> None:
        """Respond to the pending request if it has completed or failed."""
        if isinstance(self.pending, _PendingChange):
            self._poll_change(self.pending)
        elif isinstance(self.pending, _PendingTransfer):
            self._poll_transfer(self.pending)

    def _poll_change(self, pending: _PendingChange) -> None:
        if self._raft.role is not pending.leader:
            # The next leader may or may not commit the entry.
            message = (
                "the leader changed while the membership change was in progress; check the "
                "result with `dkvctl member list`"
            )
            self._respond(pending.origin, Code.TIMEOUT, message, applied="unknown")
            self.pending = None
        elif pending.log_index <= self._raft.commit_index:
            self._respond_with_members(pending.leader, pending.origin, pending.op)
            self.pending = None

    def _poll_transfer(self, pending: _PendingTransfer) -> None:
        raft = self._raft
        state = pending.leader.transfer
        is_still_leader = raft.role is pending.leader
        if is_still_leader and state.target:
            return
        self.pending = None
        if is_still_leader:
            message = f"leader transfer timed out; {raft.name} is still the leader"
            self._respond(pending.origin, Code.BAD_LEADER_TRANSFEREE, message)
        elif state.timeout_now_sent and raft.term > pending.term:
            self._respond(
                pending.origin, Code.OK, LeaderTransferResult(state.target), applied="yes"
            )
        else:
            message = "leader transfer failed: the target member did not become the leader"
            self._respond(pending.origin, Code.BAD_LEADER_TRANSFEREE, message)

    def _respond(
        self,
        origin: _Origin,
        code: Code,
        result: object,
        applied: Literal["no", "yes", "unknown"] = "no",
    ) -> None:
        """Send a response. `result` is a map if `code` is OK, and an error message otherwise."""
        response = AdminResponse(
            batch=origin.batch_id, code=code, result=encode(result), applied=applied
        )
        if origin.peer == self._raft.me:
            self.handle_response(response)
        else:
            self._raft.send(origin.peer, response)

    def _respond_with_members(self, leader: Leader, origin: _Origin, op: Operation) -> None:
        raft = self._raft
        result = list_members(raft, leader, self._address_book, self._hash_checker.diverged_voters)
        if isinstance(op, ops.Join):
            # The new node needs the public keys of the current and the removed members.
            configuration = pack_configuration(raft.config_history.committed)
            result = JoinResult(**asdict(result), configuration=configuration)
        self._respond(origin, Code.OK, result, applied="yes")

    # -- Execution on the leader -----------------------------------------------------------------
    def _execute(self, leader: Leader, origin: _Origin, msg: AdminCall) -> None:
        raft = self._raft
        is_forwarded = origin.peer != raft.me
        if is_forwarded and leader.request_age_us(raft.now.us, msg.round) > msg.ttl_ms * MS:
            raft.counters.add("admin_requests_expired")
            raise MembershipError(
                Code.TIMEOUT, "the request timed out before it reached the leader"
            )
        request = read_request(msg.request)
        if request is None:
            raft.counters.add("admin_requests_malformed")
            raise MembershipError(Code.BAD_REQUEST, "the leader cannot decode the admin request")
        op = parse_operation(request)
        if op is None:
            raise MembershipError(
                Code.UNSUPPORTED,
                f"leader {raft.name} does not support the operation {request.op}; it may be "
                "running an older version of dkv",
            )

        if isinstance(op, ops.MemberList):
            # The leader must have committed the first entry of its term.
            if raft.commit_index < leader.first_index:
                message = (
                    f"leader {raft.name} was just elected and has not confirmed the member list "
                    "yet; try again shortly"
                )
                raise MembershipError(Code.NOT_LEADER, message)
            self._respond_with_members(leader, origin, op)
        elif isinstance(op, ops.LeaderTransfer):
            self._transfer_leadership(leader, origin, op.name)
        elif (change := self._plan_change(leader, op, request)) is not None:
            membership.propose_change(raft, leader, change)
            self.pending = _PendingChange(origin, leader, raft.config.index, op)
        else:
            # The configuration is already as requested, but it may not be committed yet.
            membership.check_ready_for_change(raft, leader)
            self._respond_with_members(leader, origin, op)

    def _transfer_leadership(self, leader: Leader, origin: _Origin, name: str) -> None:
        raft = self._raft
        membership.check_ready_for_change(raft, leader)
        if name == raft.name:
            self._respond(origin, Code.OK, LeaderTransferResult(raft.name), applied="yes")
        else:
            transfer.start(raft, leader, self._choose_transfer_target(leader, name))
            self.pending = _PendingTransfer(origin, leader, raft.term)

    def _choose_transfer_target(self, leader: Leader, name: str) -> str:
        """Return `name` if that voter can take over, or the best voter if `name` is empty."""
        raft = self._raft
        eligible_targets = transfer.eligible_targets(raft, leader)
        if name and raft.config.record(name) is None:
            raise MembershipError(Code.MEMBER_NOT_FOUND, f"{name} is not a cluster member")
        if name and name not in eligible_targets:
            message = (
                f"cannot transfer leadership to {name}: it is a learner, is down, or has not "
                "caught up"
            )
            raise MembershipError(Code.BAD_LEADER_TRANSFEREE, message)
        if not eligible_targets:
            raise MembershipError(
                Code.BAD_LEADER_TRANSFEREE,
                "cannot transfer leadership: no other voting member is available",
            )
        target = name or (transfer.healthy_targets(raft, leader) or eligible_targets)[0]
        if problem := transfer.target_problem(raft, leader, target):
            raise MembershipError(Code.BAD_LEADER_TRANSFEREE, f"{target} {problem}")
        return target

    def _plan_change(
        self, leader: Leader, op: Operation, request: AdminRequest
    ) -> MembershipChange | None:
        """Return the change that an operation asks for, or None if nothing needs to change."""
        match op:
            case ops.MemberAdd():
                return self._plan_add(op)
            case ops.Join():
                return self._plan_join(leader, op, request)
            case ops.MemberUpdate():
                return self._plan_update(op, request)
            case ops.MemberReplace():
                return membership.allow_replacement(self._raft.config, op.name)
            case ops.MemberPromote():
                return self._plan_promote(leader, op)
            case ops.MemberRemove():
                return self._plan_remove(leader, op)
            case _:
                raise AssertionError(f"expected a membership change, got {op}")

    def _plan_add(self, op: ops.MemberAdd) -> MembershipChange:
        # With `promote`, the member becomes a voter automatically once it has caught up.
        record = _to_record(op)._replace(promote=not op.learner, added_at_ms=self._raft.now.wall_ms)
        change = membership.invite(self._raft.config, record)
        self._check_can_grow()
        return change

    def _plan_join(
        self, leader: Leader, op: ops.Join, request: AdminRequest
    ) -> MembershipChange | None:
        raft = self._raft
        level = raft.config.feature_level
        if op.feature_level < level:
            message = (
                f"the cluster is at feature level {level}, but {op.name} only supports level "
                f"{op.feature_level}; upgrade it to dkv {raft.settings.release.version}, "
                "which the leader runs"
            )
            raise MembershipError(Code.UPGRADE_REQUIRED, message)
        if op.name != raft.name:
            # The earlier `MemberAdd` request passed this check too. But the check depends on the
            # leader's command-line options, which a restart may have changed since.
            self._check_can_grow()
        record = _to_record(op)._replace(
            disk_id=op.disk_id, key=request.key, certificate=request.certificate
        )
        record = self._validate_certificate(record)
        is_alive = member_health.get_health(raft, leader, op.name).alive
        return membership.join(raft.config, record, is_member_alive=is_alive)

    def _plan_update(self, op: ops.MemberUpdate, request: AdminRequest) -> MembershipChange | None:
        record = _to_record(op)
        if op.certificate:
            record = record._replace(key=request.key, certificate=op.certificate)
        return membership.update(self._raft.config, self._validate_certificate(record))

    def _plan_promote(self, leader: Leader, op: ops.MemberPromote) -> MembershipChange:
        raft = self._raft
        change = membership.promote(raft.config, op.name)
        if not op.force:
            progress = leader.progress[op.name]
            if not membership.is_learner_ready(raft, leader, progress):
                lag = raft.commit_index - progress.match_index
                raise MembershipError(
                    Code.LEARNER_NOT_READY,
                    f"cannot promote {op.name} until it has caught up: it is {lag:,} "
                    "entries behind the leader",
                )
            membership.validate_change(raft, leader, change)
        return change

    def _plan_remove(self, leader: Leader, op: ops.MemberRemove) -> MembershipChange:
        # A member leaves the configuration as soon as its removal is appended to the log. If the
        # client retries before the commit, it must learn that a change is pending. Without this
        # check, it would get MEMBER_NOT_FOUND.
        membership.check_ready_for_change(self._raft, leader)
        change = membership.remove(self._raft.config, op.name)
        if not op.force:
            membership.validate_change(self._raft, leader, change)
        return change

    def _check_can_grow(self) -> None:
        """Reject a second member while this node's options name it as the only initial member.

        If such a node lost its disk, it would bootstrap a new cluster by itself. The members that
        had joined it would still form the old cluster, so there would be two.
        """
        if problem := bootstrap_guard.growth_problem(self._raft):
            raise MembershipError(Code.SINGLE_NODE_MODE, problem)

    def _validate_certificate(self, record: MemberRecord) -> MemberRecord:
        """Reject an untrusted, revoked or superseded key, which may have been stolen.

        Returns:
            The record. Its certificate is cleared if the configuration already has a newer
            certificate for the same key, so that the newer one is kept.
        """
        config = self._raft.config
        read_serial = self._address_book.checks.read_serial
        # The node that has verified the certificate may still trust a retired CA.
        if record.key and not self._address_book.checks.is_trusted(record.certificate):
            message = (
                f"the certificate of {record.name} is not signed by a CA that leader "
                f"{self._raft.name} trusts; copy the current certificates and trust file"
            )
            raise MembershipError(Code.CERTIFICATE_REFUSED, message)
        if self._address_book.is_revoked(record.name, record.key, record.certificate):
            message = (
                f"the certificate of {record.name} is revoked; issue a new key and certificate "
                f"with `dkvctl certs renew --new-key {record.name}`"
            )
            raise MembershipError(Code.CERTIFICATE_REFUSED, message)
        if is_key_superseded(config, record, read_serial):
            message = (
                f"the key presented for {record.name} has been superseded by a newer one; use the "
                "latest key and certificate, or issue new ones with `dkvctl certs renew "
                f"--new-key {record.name}`"
            )
            self._raft.counters.add("replaced_keys_rejected")
            raise MembershipError(Code.CERTIFICATE_REFUSED, message)
        member = config.record(record.name)
        if (
            member is not None
            and member.key == record.key
            and read_serial(record.certificate) < read_serial(member.certificate)
        ):
            return record._replace(certificate=b"")
        return record


def _to_record(op: OperationWithAddresses) -> MemberRecord:
    return MemberRecord(op.name, peer_address=op.peer_address, client_address=op.client_address)
