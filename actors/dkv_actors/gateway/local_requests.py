"""Serve the operations that need no leader, such as `members`, `status` and `tail`.

`join_info` describes the cluster to a node that wants to join. `authenticate` authenticates a
connection with a certificate, and returns the client's identity. `tail` is a long poll for newly
applied log entries. Polls wait here until the state machine reports a new entry. They then query it
one at a time, because describing entries is expensive.

Replies to `status` and `tail` describe the other actors too, so they wait for the event loop to
collect the node's status.
"""

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import MS, NEVER_US, RequestLimits
from dkv._packing import unpack
from dkv._protocol import ops
from dkv._protocol.results import AuthenticateResult, JoinInfoResult, TailResult
from dkv._protocol.status import ClusterInfo, MemberInfo, NodeStatus, redact_clients, redact_status
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.limits import WATCH_MARGIN_MS
from dkv_actors.core.messages.address import STATE_MACHINE, Local
from dkv_actors.core.messages.messages import (
    AppliedUpTo,
    AwaitApplied,
    CertificatePresented,
    ClusterIdAssigned,
    CollectStatus,
    JoinInfoChanged,
    MemberAddress,
    PeerList,
    StatusCollected,
    TailQuery,
    TailResponse,
)
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.gateway.access_view import AccessView
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import RequestTracker
from dkv_actors.gateway.replies import SLOW_CLIENT_MESSAGE, ReplySender
from dkv_actors.gateway.requests import PendingOperation, Rejection


class _TailPoll(NamedTuple):
    query: TailQuery
    wait_until_us: int


class LocalRequests:
    """Handles the operations that the gateway serves itself.

    Attributes:
        peer_list: The latest list of members from the consensus actor.
        due_us: The latest time to call `flush`. Unless it is NEVER_US, `flush` must also be called
            after every batch of messages.
    """

    def __init__(
        self,
        node: str,
        context: GatewayContext,
        tracker: RequestTracker,
        replies: ReplySender,
        access: AccessView,
        unsent: UnsentResponses,
        limits: RequestLimits,
        join_info: JoinInfoChanged,
    ) -> None:
        self.peer_list = PeerList(())
        self.due_us = NEVER_US
        self._node = node
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._access = access
        self._unsent = unsent
        self._limits = limits
        self._server_certificate = b""
        self.cluster_id = b""  # Empty until the state machine reports the id.
        # Responses that are the same for every client, by operation name. `flush` clears them.
        self._response_cache: dict[str, bytes] = {}
        self._tail_polls: dict[PendingOperation, _TailPoll] = {}
        self._queried_tail: PendingOperation | None = None  # The poll whose query is in flight.
        self._tail_response: TailResponse | None = None  # Its response, until the status arrives.
        self._applied_index = 0  # As last reported by the state machine.
        self._awaited_index: int | None = None  # The index of the outstanding `AwaitApplied`.
        self._status_requests: list[PendingOperation] = []
        self._is_collecting_status = False
        self.handle_join_info(join_info)

    def add(self, request: PendingOperation) -> None:
        """Reply to a request, or queue it until its result is known."""
        self.due_us = 0
        principal = request.principal
        match request.op:
            case ops.Status():
                # Opening the request counts it toward the client's limit of requests in flight.
                # Otherwise one message could queue an unlimited number of `status` operations.
                self._tracker.open(request)
                self._status_requests.append(request)
                self._collect_status()
            case ops.Tail():
                self._add_tail(request, request.op)
            case ops.Authenticate(certificate=certificate):
                if not principal.is_node:
                    msg = CertificatePresented(request.client, principal.key, certificate)
                    self._context.outbox.append((Local.EVENT_LOOP, msg))
                role = principal.role.label
                result = AuthenticateResult(
                    principal.name, role, principal.not_after, self._server_certificate
                )
                self._replies.reply(request, pack_response(0, (result,)))
            case ops.JoinInfo() if principal.name in self.peer_list.removed:
                name = principal.name
                message = (
                    f"node {name} was removed; to add it back to the cluster, run `dkvctl "
                    f"member add {name}`"
                )
                self._replies.reject(request, Code.MEMBER_NOT_ADDED, message)
            case ops.JoinInfo():
                self._reply_from_cache(request, self._build_join_info)
            case ops.Members():
                self._reply_from_cache(request, self._build_members_result)

    def flush(self) -> None:
        """Forget the cached responses, and send the query of the oldest ready `tail` poll."""
        self._response_cache.clear()
        self._check_tails()

    def drop_clients(self, clients: set[bytes]) -> None:
        """Close the `tail` polls of closed connections."""
        for request in list(self._tail_polls):
            if request.client in clients:
                del self._tail_polls[request]
                self._tracker.close(request)

    def cancel_tails(self, rejection: Rejection) -> None:
        """Fail all `tail` polls, so that they do not delay a shutdown."""
        for request in self._tail_polls:
            self._replies.fail(request, rejection.code, rejection.message)
        self._tail_polls.clear()

    def handle_identified(self, msg: ClusterIdAssigned) -> None:
        """Store the cluster id."""
        self.cluster_id = msg.cluster_id

    def set_server_certificate(self, text: bytes) -> None:
        """Store the certificate that replies to `authenticate` present."""
        self._server_certificate = text

    def handle_peer_list(self, msg: PeerList) -> None:
        """Store the list of members."""
        self.peer_list = msg

    def handle_join_info(self, msg: JoinInfoChanged) -> None:
        """Store the answer to `join_info`, and who may ask for it despite a revocation."""
        self._join_info = msg.result
        self._access.awaited_members = msg.awaited_members

    def handle_status(self, msg: StatusCollected) -> None:
        """Complete all requests that are waiting for the node's status."""
        self._is_collecting_status = False
        if self._tail_response is not None:
            self._complete_tail(self._tail_response, msg.status)
        self._complete_status_requests(msg.status)

    def _collect_status(self) -> None:
        # A status that is already on its way is new enough (see `StatusCollected`).
        if not self._is_collecting_status:
            self._is_collecting_status = True
            self._context.outbox.append((Local.EVENT_LOOP, CollectStatus()))

    # -- Tailing the log ---------------------------------------------------------------------------
    def _add_tail(self, request: PendingOperation, op: ops.Tail) -> None:
        query = TailQuery(
            after=op.after or None,
            limit=op.limit,
            prefix=op.prefix or b"",
            author=op.author or "",
            brief=op.brief,
        )
        latest_reply_us = request.deadline_us - WATCH_MARGIN_MS * MS
        wait_until_us = min(self._context.now.us + op.wait_ms * MS, latest_reply_us)
        # This error is reported if the request's deadline passes.
        request.rejection = Rejection(
            Code.TIMEOUT, "request timed out because the node is overloaded; retry shortly"
        )
        self._tracker.open(request)
        self._tail_polls[request] = _TailPoll(query, wait_until_us)

    def _check_tails(self) -> None:
        self.due_us = NEVER_US
        awaited_indexes = []
        for request in self._replies.fail_expired(list(self._tail_polls)):
            poll = self._tail_polls[request]
            after = poll.query.after
            has_new_entries = after is not None and after < self._applied_index
            if reason := self._access.denial_reason(request):
                self._replies.fail(request, Code.DENIED, reason)
            elif not has_new_entries and poll.wait_until_us > self._context.now.us:
                self.due_us = min(self.due_us, poll.wait_until_us)
                # A poll without a start index first needs to learn the current applied index.
                awaited_indexes.append(0 if after is None else after + 1)
            elif self._unsent.is_full(request.client):
                self._replies.fail(request, Code.BUSY, SLOW_CLIENT_MESSAGE)
            else:
                self.due_us = min(self.due_us, request.deadline_us)
                if self._queried_tail is None:
                    self._queried_tail = request
                    self._context.outbox.append((STATE_MACHINE, poll.query))
        if awaited_indexes and min(awaited_indexes) != self._awaited_index:
            self._awaited_index = min(awaited_indexes)
            self._context.outbox.append((STATE_MACHINE, AwaitApplied(self._awaited_index)))
        self._tail_polls = {
            request: poll for request, poll in self._tail_polls.items() if not request.done
        }

    def handle_applied_up_to(self, msg: AppliedUpTo) -> None:
        """Store the applied index, which is also where polls without a start index begin."""
        self._applied_index = msg.index
        self._awaited_index = None
        for request, poll in self._tail_polls.items():
            if poll.query.after is None:
                query = replace(poll.query, after=msg.index)
                self._tail_polls[request] = _TailPoll(query, poll.wait_until_us)

    def handle_tail_response(self, msg: TailResponse) -> None:
        """Keep the response to the query that was in flight, and request the node's status."""
        self._applied_index = msg.applied_index
        self._tail_response = msg
        self._collect_status()

    def _complete_tail(self, msg: TailResponse, status: NodeStatus) -> None:
        """Complete the poll whose query was in flight, unless it has failed in the meantime."""
        request = self._queried_tail
        self._queried_tail = None
        self._tail_response = None
        if request is None or self._tail_polls.pop(request, None) is None:
            return
        if reason := self._access.denial_reason(request):
            self._replies.fail(request, Code.DENIED, reason)
            return
        page = TailResult(
            items=unpack(msg.items),
            after=msg.after,
            first_index=msg.first_index,
            applied_index=msg.applied_index,
            cluster_id=self.cluster_id,
            role=status.consensus.role,
            leader=status.consensus.leader,
            term=status.consensus.term,
            last_index=status.consensus.last_index,
            persisted_index=status.consensus.persisted_index,
            commit_index=status.consensus.commit_index,
        )
        self._replies.complete(request, pack_response(status.state_machine.revision, (page,)))

    # -- Status and members. docs/protocol.md specifies the results. -------------------------------
    def _complete_status_requests(self, status: NodeStatus) -> None:
        access = self._access.rules
        status.node.certificates = [
            cert
            for cert in status.node.certificates
            if not cert.is_client or cert.serial >= access.lowest_valid_serial(cert.name)
        ]

        @cache
        def encode(*, shows_clients: bool, shows_keys: bool) -> bytes:
            visible = status if shows_clients else redact_clients(status)
            return pack_response(0, (visible if shows_keys else redact_status(visible),))

        # While this node is catching up, its access rules may lack a recent restriction.
        is_current = self._access.is_current
        for request in self._status_requests:
            permissions = access.permissions_for(request.principal.caller)
            response = encode(
                shows_clients=is_current and permissions.is_admin,
                shows_keys=is_current and (permissions.reads_all or permissions.may_back_up),
            )
            self._replies.complete(request, response)
        self._status_requests.clear()

    def _reply_from_cache(self, request: PendingOperation, build: Callable[[], object]) -> None:
        name = request.kind.name
        if name not in self._response_cache:
            self._response_cache[name] = pack_response(0, (build(),))
        self._replies.reply(request, self._response_cache[name])

    def _build_members_result(self) -> ClusterInfo:
        cluster = self._context.cluster
        return ClusterInfo(
            node=self._node,
            leader=cluster.leader,
            term=cluster.term,
            members=[_describe_member(member) for member in self._list_current_members()],
            limits=self._limits.to_dict(),
            cluster_id=self.cluster_id,
            feature_level=cluster.feature_level,
        )

    def _build_join_info(self) -> JoinInfoResult:
        info = self._join_info
        # A node must not give up its data for an invitation that no leader can honour.
        return info if self._context.cluster.leader else replace(info, invited=())

    def _list_current_members(self) -> list[MemberAddress]:
        peer_list = self.peer_list
        return [member for member in peer_list.members if member.name not in peer_list.removed]


def _describe_member(member: MemberAddress) -> MemberInfo:
    return MemberInfo(member.name, member.peer_address, member.client_address)
