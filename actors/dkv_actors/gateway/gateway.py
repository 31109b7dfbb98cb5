"""The gateway actor: takes clients' messages and answers them.

`Intake` decides when a message is read, and `Admission` checks what is in it. Each part then
belongs to one of four objects, by the part of the cluster that answers it (`route` in
dkv/protocol/operations.py): `ClientWrites`, `ClientReads`, `LeaderRequests`, `LocalRequests`. Polls of
watches belong to `ClientWatches`. `Answers` sends the replies. This class passes letters to them,
decides whether the node has room for a request, and then calls only those that have work.

The state machine checks grants and revocations for writes and reads. What does not pass it is
checked here, by this node's state, which may lag. So a change of the members and `tail` are
*confirmed* first: they wait for a linearizable read. A node that is still catching up
(`dkv.cluster.catch_up`) refuses requests that only its own state would authorize.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from dkv.counters import Counters
from dkv.errors import Code
from dkv.ids import ClusterSeed
from dkv.kv.reads.tail import AppliedEntries
from dkv.limits import MAX_REQUESTS_PER_CONNECTION, MS, NEVER_US, SECOND, ClusterLimits
from dkv.messages.address import Instant, Local, Outbox
from dkv.messages.messages import (
    AccessChanged,
    AdminResponse,
    Applied,
    CloseConnections,
    FromClient,
    Identified,
    Installed,
    LeaderAlive,
    LeaderChanged,
    PeerList,
    Probe,
    ReadIndexResponse,
    ReadResponse,
    Refused,
    Stop,
    Stopped,
)
from dkv.protocol.schema import Role
from dkv_actors.gateway import replies
from dkv_actors.gateway.admission import Admission
from dkv_actors.gateway.answers import Answers
from dkv_actors.gateway.audit import ACTIONS
from dkv_actors.gateway.intake import TURN_COST, Intake
from dkv_actors.gateway.leader_requests import KeyReader, LeaderRequests
from dkv_actors.gateway.pending import (
    EVERYBODY,
    HOLD_US,
    PendingRequest,
    PendingRequests,
    code_of_leader,
)
from dkv_actors.gateway.readiness import ReadinessProbe
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.gateway.serving import Serving
from dkv_actors.gateway.status_requests import LocalRequests
from dkv_actors.gateway.turn import Turn
from dkv_actors.gateway.watches import ClientWatches, is_poll
from dkv_actors.gateway.writes import ClientWrites
from dkv_actors.net.connections import KeyHolder
from dkv_actors.unsent import UnsentResponses

# Clients need these to find another node, and operators to see why this one is not ready.
_SERVED_WHILE_CATCHING_UP = frozenset(("present", "members", "status", "withdraw"))
_CATCHING_UP = "this node is catching up, and does not know the current permissions yet"
_STOP_GRACE_US = 2 * SECOND
REVOKED_GRACE_US = 500 * MS  # for the last replies to a revoked key, before its connections end


def _needs_leader(pending: PendingRequest) -> bool:
    """Whether it is a write or a linearizable read."""
    route = pending.operation.route
    if route == "read":
        return not (pending.is_serializable or is_poll(pending))
    return route == "write"


def _needs_local_permissions(pending: PendingRequest) -> bool:
    """Whether only this node's own state decides if the request is allowed."""
    return not _needs_leader(pending) and pending.operation.name not in _SERVED_WHILE_CATCHING_UP


def _needs_confirmation(pending: PendingRequest, leader: str) -> bool:
    """A node without a leader cannot confirm. It answers `tail` as it does serializable reads,
    because people then want to know what it has."""
    principal = pending.principal
    operation = pending.operation
    is_risky = operation.is_mutation or (operation.name == "tail" and bool(leader))
    is_admin = principal.role is Role.ADMIN and principal is not EVERYBODY
    return pending.was_denied or (is_risky and (is_admin or principal.is_node))


class Gateway:
    """The actor. `others` returns the facts of the node and of its other actors, by their names.
    A request that takes longer than `slow_us` is logged (0: none is)."""

    name = Local.GATEWAY

    def __init__(
        self,
        node: str,
        limits: ClusterLimits,
        admission: Admission,
        others: Callable[[], dict[str, Any]],
        applied: AppliedEntries,
        unsent: UnsentResponses,
        counters: Counters,
        seed: ClusterSeed,
        read_key: KeyReader,
        slow_us: int = 0,
    ) -> None:
        self.counters = counters
        self._node = node
        self._admission = admission
        self._others = others
        self._turn = turn = Turn()
        self._pending_requests = requests = PendingRequests()
        self._answers = answers = Answers(turn, requests, admission, counters, slow_us)
        self.stats = answers.stats
        self.unsent = unsent
        self.readiness = ReadinessProbe()
        self._serving = Serving(turn)
        self._intake = Intake(turn, admission, answers, unsent, self._accept)
        self._watches = ClientWatches(turn, requests, answers, unsent, self._begin)
        self._reads = ClientReads(
            node, turn, requests, answers, self._watches, self.readiness, self._begin
        )
        self._writes = ClientWrites(turn, requests, answers, self._reads.ready, counters)
        self._leader_requests = LeaderRequests(turn, requests, answers, read_key, self._begin)
        self._local_requests = LocalRequests(
            node, turn, requests, answers, admission, unsent, applied, limits, seed, self._status
        )
        self._ended: deque[bytes] = deque()  # connections whose requests must be dropped
        self._revoked: deque[tuple[int, frozenset[str]]] = deque()  # when to cut off which keys
        self._check_us = 0
        self._stopping: tuple[Code, str] | None = None  # the refusal, after `Stop`
        self._stop_us = NEVER_US  # when to say `Stopped` at the latest, if that is still to be said
        self.deadline = NEVER_US
        self._handlers: dict[type, Callable[[Any], None]] = {
            FromClient: self._intake.receive,
            Applied: self._writes.applied,
            ReadResponse: self._reads.answered,
            ReadIndexResponse: self._reads.confirmed,
            AdminResponse: self._leader_requests.answered,
            Refused: self._refused,
            LeaderChanged: self._leader_changed,
            LeaderAlive: self._leader_heard,
            Identified: self._local_requests.identified,
            AccessChanged: self._access_changed,
            Installed: self._installed,
            PeerList: self._roster_changed,
            Probe: self._probe,
            Stop: self._stop,
        }

    def holder_of(self, user: str) -> KeyHolder | None:
        """Whose share the connections of this key count for. Any thread may call this."""
        owner = self._admission.owner_of(user) if user else None
        return owner and KeyHolder("" if owner.role is Role.ADMIN else owner.name, owner.is_node)

    def connection_ended(self, client: bytes) -> None:
        """Nobody waits for the answers to this connection's requests; called on any thread."""
        self._ended.append(client)

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        turn = self._turn
        intake = self._intake
        requests = self._pending_requests
        turn.now = now
        turn.out = []
        intake.budget = TURN_COST
        for msg in batch:
            self._handlers[type(msg)](msg)
        due_us = NEVER_US
        # After the letters: a message may have been read just before its connection ended.
        if self._ended or self.unsent.is_congested:
            due_us = self._check_connections()
        if self._revoked:
            due_us = min(due_us, self._cut_off_revoked())
        if intake.queue.flows:
            intake.queue.serve(intake.budget)
        if now.us >= requests.wake_us:
            self._check_batches()
        if self._reads.new or self._reads.ready:
            self._reads.send()
        if self._writes.is_waiting:
            due_us = min(due_us, self._writes.propose_waiting())
        if self._local_requests.due_us < NEVER_US:
            self._local_requests.end_turn()
            due_us = min(due_us, self._local_requests.due_us)
        if now.us >= self._watches.deadline:
            self._watches.end_some()
        if self._watches.deadline < due_us:
            due_us = self._watches.deadline
        if not self._serving.is_served:
            due_us = min(due_us, self._serving.remind())
        if self._stop_us < NEVER_US:
            if now.us >= self._stop_us or not (requests.count or self._watches.polls):
                self._stop_us = NEVER_US
                turn.out.append((Local.NODE, Stopped(self.name.value)))
            due_us = min(due_us, self._stop_us)
        if turn.replies:
            replies.send(turn.replies, turn.out)
        self.deadline = 0 if intake.queue.flows else min(due_us, requests.wake_us)
        return turn.out

    # -- clients ---------------------------------------------------------------------------------
    def _accept(self, pending: PendingRequest) -> int:
        """Pass a request to the object that answers it, or refuse it. Returns what it costs."""
        operation = pending.operation
        if obstacle := self._obstacle(pending):
            self.counters.add(f"refused_{obstacle[0].name.lower()}")
            self._answers.refuse(pending, obstacle[0], obstacle[1])
            return pending.cost - pending.weight
        if not ACTIONS.isdisjoint(pending.names):
            self._answers.audit.accepted(pending)
        if operation.route == "write":
            self._pending_requests.open(pending)
            self._writes.add(pending)
        elif operation.route == "read" and not (operation.is_long_poll and is_poll(pending)):
            self._pending_requests.open(pending)
            (self._reads.ready if pending.is_serializable else self._reads.new).append(pending)
        else:
            self._begin(pending)
        return pending.cost

    def _begin(self, pending: PendingRequest) -> None:
        """Pass on what is neither a write nor a read. A request comes here again after its
        confirmation, and before a retry. A revocation needs no confirmation: refusing is safe."""
        if why := self._admission.revocation_of(pending.principal):
            self._answers.refuse(pending, Code.DENIED, why)
        elif self._stopping:
            self._answers.refuse(pending, *self._stopping)
        elif not pending.is_confirmed and _needs_confirmation(pending, self._turn.led.leader):
            read = pending.as_confirmation(self._turn.now.us)
            self._pending_requests.open(read)
            self._reads.new.append(read)
        elif pending.operation.name == "withdraw":
            self._watches.withdraw(pending)
        elif pending.operation.route == "here":
            self._local_requests.add(pending)
        elif pending.operation.route == "lead":
            self._leader_requests.add(pending)
        else:
            self._watches.add(pending)

    def _obstacle(self, pending: PendingRequest) -> tuple[Code, str] | None:
        """Why the gateway cannot accept this request now; None if it can. What it answers at once
        needs no room. Neither does `status` while the node is full: people want to know why."""
        if self._stopping:
            return self._stopping
        operation = pending.operation
        shares = self._pending_requests.shares
        if operation.route != "here" and not self._turn.led.is_bootstrapped:
            return self._serving.obstacle
        # A request waits for an election. But a node that has just started may only not have been
        # found yet, while the others serve: there the client is better off.
        if self._serving.is_starting and _needs_leader(pending):
            return self._serving.obstacle
        if not self._admission.is_access_current and _needs_local_permissions(pending):
            return Code.NOT_READY, _CATCHING_UP
        message = shares.rejection_reason(pending.client, pending.account)
        if not message:
            return None
        if operation.name == "renew":  # so that a user's own overload does not expire its leases
            is_full = not shares.fits_reserve(pending.client, pending.account, pending.cost)
        elif operation.name == "status":
            is_full = shares.connection_usage(pending.client) >= MAX_REQUESTS_PER_CONNECTION
        else:
            is_full = operation.route != "here" or operation.is_long_poll
        return (Code.BUSY, message) if is_full else None

    def _check_connections(self) -> int:
        """Drop what ended connections have asked for, for it would take the places of others; and
        note which replies have left. Returns when to do so again. It looks at all requests under
        way, so a client that comes and goes all the time must not cause it in every turn."""
        now_us = self._turn.now.us
        if now_us < self._check_us:
            return self._check_us
        self._check_us = now_us + HOLD_US
        if clients := {self._ended.popleft() for _ in range(len(self._ended))}:
            self._intake.drop(clients)
            self._reads.drop(clients)
            self._writes.drop(clients)
            self._watches.drop(clients)
            self._local_requests.drop(clients)
            self._pending_requests.end(clients)
            for client in clients:
                self.unsent.drop(client)
        self.unsent.refresh()
        return self._check_us if self.unsent.is_congested else NEVER_US

    def _cut_off_revoked(self) -> int:
        """End the connections of revoked keys whose time is over. Returns when to do so again."""
        while self._revoked and self._revoked[0][0] <= self._turn.now.us:
            self._turn.out.append((Local.EVENT_LOOP, CloseConnections(self._revoked.popleft()[1])))
        return self._revoked[0][0] if self._revoked else NEVER_US

    # -- answers of other actors -----------------------------------------------------------------
    def _refused(self, msg: Refused) -> None:
        self._writes.release(msg.batch)
        batch = self._pending_requests.remove(msg.batch)
        if batch is None:
            self.readiness.answered(msg, self._turn)
        else:
            batch.owner.refused(batch, code_of_leader(msg.code))

    # -- deadlines, retries and changes of the leader --------------------------------------------
    def _check_batches(self) -> None:
        """Answer requests whose deadline has passed, and have the others sent again when it is
        time. If there are many, it takes several turns."""
        now_us = self._turn.now.us
        room = TURN_COST
        for number in self._pending_requests.due(now_us):
            if room <= 0:
                self._pending_requests.wake_us = now_us
                break
            batch = self._pending_requests.batches[number]
            room -= len(batch.members)
            waiting = self._answers.drop_late(batch.members)
            if not waiting:
                self._pending_requests.remove(number)
            elif batch.retry_us > now_us or not self._turn.led.leader:
                if batch.retry_us <= now_us:
                    batch.retry_us = now_us + HOLD_US
                self._pending_requests.schedule(batch)
            else:
                batch.owner.retry(number, batch, waiting)

    def _leader_changed(self, msg: LeaderChanged) -> None:
        """Note who leads. If the leader is new, send again what may be lost with the old one."""
        before = self._turn.led
        self._turn.led = msg
        self._admission.rise(msg.feature_level)
        self._admission.is_level_stale = msg.is_level_stale or not msg.is_bootstrapped
        self._serving.leader_changed(before)
        if msg.leader and (msg.leader, msg.term) != (before.leader, before.term):
            self._retry_all()

    def _installed(self, _letter: Installed) -> None:
        """A snapshot was installed. It may contain writes that this node proposed, whose results
        will therefore never come. Proposed again, they are answered from their session."""
        self._retry_all()

    def _retry_all(self) -> None:
        """Send again, in this turn, every batch that may be sent again."""
        self._writes.release_all()
        for batch in self._pending_requests.batches.values():
            if batch.retry_us != NEVER_US:
                batch.retry_us = self._turn.now.us
                self._pending_requests.schedule(batch)

    def _leader_heard(self, msg: LeaderAlive) -> None:
        self._watches.leader_heard(msg)
        self._answers.heard_us = self._turn.now.us

    def _access_changed(self, msg: AccessChanged) -> None:
        self._admission.set_access_current(msg.is_current)
        if msg.access.revoked != self._admission.access.revoked:
            self._turn.out.append((Local.CONSENSUS, msg))
        if users := self._admission.change_access(msg.access):
            self._revoked.append((self._turn.now.us + REVOKED_GRACE_US, users))

    def _roster_changed(self, msg: PeerList) -> None:
        self._local_requests.peer_list = msg

    def _stop(self, _letter: Stop) -> None:
        if not self._stopping:
            self._stopping = Code.STOPPING, f"{self._node} is stopping"
            self._stop_us = self._turn.now.us + _STOP_GRACE_US
            self._local_requests.end_tails(*self._stopping)
            self._watches.end_all(*self._stopping)

    # -- facts -----------------------------------------------------------------------------------
    def _probe(self, msg: Probe) -> None:
        _code, obstacle = self._stopping or self._serving.obstacle or (Code.OK, "")
        number = self._pending_requests.draw()
        self._turn.out += self.readiness.begin(msg, number, obstacle)

    def _status(self) -> dict[str, Any]:
        return {**self._others(), "gateway": self.status()}

    def status(self) -> dict[str, Any]:
        access = self._admission.access
        return {
            "now_us": self._turn.now.us,
            "in_flight": self._pending_requests.count,
            "in_flight_bytes": self._pending_requests.bytes,
            "waits": (self._serving.obstacle or (Code.OK, ""))[1],
            "grants": sum([len(each.grants) for each in access.principals.values()]),
            "revocations": len(access.revoked),
            "took": self.stats.took(),
            "counters": self.counters.as_dict(),
        }
