"""The simulated cluster that a script controls.

It can hold back or drop selected messages, and it records peer messages, client requests and
response times for the script's assertions.

A script is a text file of commands, such as requests and faults. `World` is the simulator. A node
consists of actors, of which the log actor writes the Raft log to disk.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.steps import STEP_SIZES, StepSizes
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages import messages
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.messages import MAX_APPEND_BYTES, Persist, PreVote
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from dkv_actors.core.timing import Timing
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.world import HeldFrame, World

MESSAGE_TYPES = {name: kind for name, kind in vars(messages).items() if isinstance(kind, type)}


class SentMessage(NamedTuple):
    sender: str
    receiver: str
    msg: Any


class Rule(NamedTuple):
    """Selects peer messages by type, sender and receiver. An empty selection matches all.

    If `holds` is true, matching messages are kept for later release. Otherwise they are dropped.
    """

    holds: bool
    kinds: tuple[type, ...]
    senders: frozenset[str]
    receivers: frozenset[str]

    def matches(self, sender: str, receiver: str, msg: Any) -> bool:
        return (
            (not self.kinds or isinstance(msg, self.kinds))
            and (not self.senders or sender in self.senders)
            and (not self.receivers or receiver in self.receivers)
        )


class ClientRequest(NamedTuple):
    """A client request. Without a session, `session` and `first_sequence` are 0."""

    id: int
    sent_us: int
    ops: tuple[RawOp, ...]
    session: int
    first_sequence: int

    @property
    def retry_key(self) -> tuple[Any, ...]:
        """A key that is equal for all retries of this request."""
        return (self.session, self.first_sequence, self.ops) if self.session else (0, self.id)


class CompletedOp(NamedTuple):
    """An operation with its outcome and the time of the response."""

    request: ClientRequest
    op: RawOp
    outcome: Outcome
    when_us: int


class TimedOutcomes(dict[tuple[int, int | None], Outcome]):
    """A replacement for `World.replies` that also records when each outcome arrived."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world
        self.arrival_us: dict[tuple[int, int | None], int] = {}

    def __setitem__(self, key: tuple[int, int | None], outcome: Outcome) -> None:
        super().__setitem__(key, outcome)
        self.arrival_us.setdefault(key, self.world.now_us)


class ScriptWorld(World):
    """A `World` that also checks that a leader's match index for a member never decreases."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.replies = TimedOutcomes(self)
        # Keyed by leader, term, member and the member's disk id.
        self._match_indexes: dict[tuple[str, int, str, int], int] = {}

    def _turn(self, node: Any, runner: Any) -> None:
        """Let an actor handle one batch of messages, and then check the leader."""
        super()._turn(node, runner)
        if node.is_leader:
            self._check_match_indexes(node.name, node.raft)

    def _check_match_indexes(self, name: str, raft: Any) -> None:
        for member, progress in raft.role.progress.items():
            key = (name, raft.term, member, progress.acked_disk_id)
            previous = self._match_indexes.get(key, 0)
            assert progress.match_index >= previous, (
                f"{name}: match of {member} decreased from {previous}"
            )
            self._match_indexes[key] = progress.match_index


class ScriptCluster:
    def __init__(
        self,
        names: tuple[str, ...],
        seed: int,
        *,
        timing: Timing | None = None,
        limits: StateLimits | None = None,
        retention: LogRetention = RETENTION,
        sizes: StepSizes = STEP_SIZES,
        append_bytes: int = MAX_APPEND_BYTES,
    ) -> None:
        self.world = ScriptWorld(
            seed,
            names,
            timing=timing,
            limits=limits,
            retention=retention,
            sizes=sizes,
            append_bytes=append_bytes,
        )
        self.world.peer_filter = self._filter_peer_message
        self.world.message_filter = self._filter_actor_message
        self.rules: list[Rule] = []
        self.sent_messages: list[SentMessage] = []
        self.candidates: frozenset[str] = frozenset(names)  # The nodes that may campaign.
        # The messages that are withheld from each node's log actor.
        self.log_backlogs: dict[str, list[Any]] = {}
        self.requests: dict[str, ClientRequest] = {}
        self.admin_requests: dict[str, int] = {}  # Request ids, by label.
        # Node properties that the script's `baseline` command has saved for later comparison.
        self.baseline: dict[str, dict[str, Any]] = {}
        self.faulty_disks: set[str] = set()  # Nodes that may exit because of a disk fault.
        self.must_exit: set[str] = set()  # Nodes that have lost durable data.
        # The revision and keys of each completed listing.
        self.listings: list[tuple[int, list[bytes]]] = []
        # `World` holds back every filtered message, so `take_held` must skip the dropped ones.
        self._dropped: list[SentMessage] = []
        self._is_releasing = False

    def completed_ops(self) -> Iterator[CompletedOp]:
        """Yield every operation that has an outcome, including those of rejected requests."""
        # Outcomes are keyed by request id and operation index, or None for the whole request.
        outcomes: Any = self.world.replies
        for request in self.requests.values():
            for index, op in enumerate(request.ops):
                key: tuple[int, int | None] = (request.id, index)
                key = key if key in outcomes else (request.id, None)
                if key in outcomes:
                    yield CompletedOp(request, op, outcomes[key], outcomes.arrival_us[key])

    # -- messages between nodes --------------------------------------------------------------------
    def _filter_peer_message(self, sender: str, receiver: str, msg: Any) -> bool:
        record = SentMessage(sender, receiver, msg)
        self.sent_messages.append(record)
        if isinstance(msg, PreVote) and sender not in self.candidates:
            self._dropped.append(record)
            return False
        for rule in self.rules:
            if rule.matches(*record):
                if not rule.holds:
                    self._dropped.append(record)
                return False
        return True

    def take_held(self, rule: Rule) -> list[HeldFrame]:
        """Remove the held messages that match a rule, and return one frame for each."""
        matching: list[HeldFrame] = []
        remaining: list[HeldFrame] = []
        for sender, receiver, frame in self.world.held_frames:
            envelope, decoded_messages = decode_frame(frame)
            for msg in decoded_messages:
                held_frame = HeldFrame(sender, receiver, encode_frame(envelope, [msg]))
                if SentMessage(sender, receiver, msg) in self._dropped:
                    continue
                (matching if rule.matches(sender, receiver, msg) else remaining).append(held_frame)
        self.world.held_frames[:] = remaining
        self._dropped.clear()
        return matching

    def deliver(self, frames: list[HeldFrame]) -> None:
        """Deliver these frames now, in this order, even across a partition."""
        for sender, receiver, frame in frames:
            self.world.receive(sender, receiver, frame)

    # -- messages between actors -------------------------------------------------------------------
    def _filter_actor_message(self, name: str, actor: Local, msg: Any) -> bool:
        backlog = self.log_backlogs.get(name)
        if backlog is None or self._is_releasing or actor is not Local.LOG:
            return True
        backlog.append(msg)
        return False

    def stall_log(self, name: str) -> None:
        """Withhold all messages from this node's log actor."""
        self.log_backlogs.setdefault(name, [])

    def resume_log(self, name: str, writes: int | None) -> None:
        """Deliver withheld messages through the first `writes` Persist messages.

        If `writes` is None, deliver all of them and stop withholding.
        """
        backlog = self.log_backlogs.get(name, [])
        self._is_releasing = True
        while backlog and writes != 0:
            msg = backlog.pop(0)
            if writes is not None and isinstance(msg, Persist):
                writes -= 1
            self.world.deliver(name, Local.LOG, msg)
        self._is_releasing = False
        if writes is None:
            self.log_backlogs.pop(name, None)

    def discard_log_backlog(self, name: str) -> None:
        self.log_backlogs.get(name, []).clear()

    # -- time ------------------------------------------------------------------------------------
    def wake_consensus(self, name: str) -> None:
        node = self.world.nodes[name]
        # A node's `actors` are None while the node is down.
        if node.actors is not None:
            # `runners` holds the simulator's scheduling state for each of a node's actors.
            self.world._wake(node, node.runners[Local.CONSENSUS], self.world.now_us)

    def until(self, condition: Callable[[], bool], within_us: int) -> bool:
        """Run until `condition` is true, and return whether that happened in time."""
        end_us = self.world.now_us + within_us
        self.world.run_until(lambda: condition() or self.world.now_us >= end_us, 2 * within_us)
        return condition()

    # -- names -----------------------------------------------------------------------------------
    def find_disk_owner(self, disk_id: int) -> str:
        if not disk_id:
            return "none"
        for name, node in self.world.nodes.items():
            if node.disk.hard_state is not None and node.disk.hard_state.disk_id == disk_id:
                return name
        return "an unknown disk"
