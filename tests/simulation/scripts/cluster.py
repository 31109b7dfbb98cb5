"""The simulated cluster of a script, with rules that hold back or drop single letters.

It records the letters since the stanza began, the clients' requests and the times of their answers.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from dkv.kv.steps import STEP_SIZES, StepSizes
from dkv.limits import RETENTION, ClusterLimits, LogRetention, Timing
from dkv.messages import messages
from dkv.messages.address import Local
from dkv.messages.codec import decode_frame, encode_frame
from dkv.messages.messages import MAX_APPEND_BYTES, Persist, PreVote
from dkv.protocol.schema import RawOp
from tests.support.outcome import Outcome
from tests.support.simulator.world import World

KINDS = {name: kind for name, kind in vars(messages).items() if isinstance(kind, type)}


class Spoken(NamedTuple):
    sender: str
    receiver: str
    msg: Any


class Rule(NamedTuple):
    """`holds`: the letters can be released later; otherwise they are lost. No names: all nodes."""

    holds: bool
    kinds: tuple[type, ...]
    senders: frozenset[str]
    receivers: frozenset[str]

    def meets(self, sender: str, receiver: str, msg: Any) -> bool:
        return (
            (not self.kinds or isinstance(msg, self.kinds))
            and (not self.senders or sender in self.senders)
            and (not self.receivers or receiver in self.receivers)
        )


class Asked(NamedTuple):
    """One message of a client. `session` and `first` are 0 without a session."""

    number: int  # the message's id
    called_us: int
    ops: tuple[RawOp, ...]
    session: int
    first: int

    @property
    def unit(self) -> tuple[Any, ...]:
        """What all attempts to send these writes have in common."""
        return (self.session, self.first, self.ops) if self.session else (0, self.number)


class Answered(NamedTuple):
    """An operation and its answer."""

    asked: Asked
    op: RawOp
    outcome: Outcome
    when_us: int


class Answers(dict[tuple[int, int | None], Outcome]):
    """The outcomes, and when each arrived."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world
        self.when: dict[tuple[int, int | None], int] = {}

    def __setitem__(self, place: tuple[int, int | None], outcome: Outcome) -> None:
        super().__setitem__(place, outcome)
        self.when.setdefault(place, self.world.now_us)


class WatchedWorld(World):
    """A world that also checks that a leader's match index of a member never falls."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self.replies = Answers(self)
        self._match: dict[tuple[str, int, str, int], int] = {}  # leader, term, member, its disk

    def _turn(self, node: Any, desk: Any) -> None:
        super()._turn(node, desk)
        if node.is_leader:
            self._watch(node.name, node.raft)

    def _watch(self, name: str, raft: Any) -> None:
        for member, progress in raft.role.progress.items():
            place = (name, raft.term, member, progress.acked_disk_id)
            before = self._match.get(place, 0)
            assert progress.match_index >= before, f"{name}: match of {member} fell from {before}"
            self._match[place] = progress.match_index


class ScriptCluster:
    def __init__(
        self,
        names: tuple[str, ...],
        seed: int,
        *,
        timing: Timing | None = None,
        limits: ClusterLimits | None = None,
        retention: LogRetention = RETENTION,
        sizes: StepSizes = STEP_SIZES,
        append_bytes: int = MAX_APPEND_BYTES,
    ) -> None:
        self.world = WatchedWorld(
            seed,
            names,
            timing=timing,
            limits=limits,
            retention=retention,
            sizes=sizes,
            append_bytes=append_bytes,
        )
        self.world.peer_filter = self._passes
        self.world.message_filter = self._reaches
        self.rules: list[Rule] = []
        self.spoken: list[Spoken] = []
        self.candidates: frozenset[str] = frozenset(names)
        self.stuck: dict[str, list[Any]] = {}  # node → the letters that its log has not got
        self.asked: dict[str, Asked] = {}
        self.questions: dict[str, int] = {}  # admin requests, by name
        self.before: dict[str, dict[str, Any]] = {}  # what `remember` has stored
        self.damaged: set[str] = set()  # nodes with a damaged disk: these may end
        self.must_refuse: set[str] = set()  # these must end
        self.walks: list[tuple[int, list[bytes]]] = []  # lists that were read to their end
        self._lost: list[Spoken] = []
        self._letting = False

    def answered(self) -> Iterator[Answered]:
        """Yield every operation that was answered, also those of messages that were refused."""
        answers: Any = self.world.replies
        for asked in self.asked.values():
            for place, op in enumerate(asked.ops):
                key = (asked.number, place)
                key = key if key in answers else (asked.number, None)
                if key in answers:
                    yield Answered(asked, op, answers[key], answers.when[key])

    # -- letters between nodes -------------------------------------------------------------------
    def _passes(self, sender: str, receiver: str, msg: Any) -> bool:
        spoken = Spoken(sender, receiver, msg)
        self.spoken.append(spoken)
        if isinstance(msg, PreVote) and sender not in self.candidates:
            self._lost.append(spoken)
            return False
        for rule in self.rules:
            if rule.meets(*spoken):
                if not rule.holds:
                    self._lost.append(spoken)
                return False
        return True

    def take_held(self, rule: Rule) -> list[tuple[str, str, bytes]]:
        """Remove the held letters that match a rule, and return them with one frame per letter."""
        taken = []
        left = []
        for sender, receiver, frame in self.world.held_frames:
            envelope, letters = decode_frame(frame)
            for msg in letters:
                one = (sender, receiver, encode_frame(envelope, [msg]))
                if Spoken(sender, receiver, msg) in self._lost:
                    continue
                (taken if rule.meets(sender, receiver, msg) else left).append(one)
        self.world.held_frames[:] = left
        self._lost.clear()
        return taken

    def release_held_frames(self, frames: list[tuple[str, str, bytes]]) -> None:
        """Deliver these frames now, in this order, even across a cut."""
        for sender, receiver, frame in frames:
            self.world.receive(sender, receiver, frame)

    # -- letters inside a node -------------------------------------------------------------------
    def _reaches(self, name: str, actor: Local, msg: Any) -> bool:
        held = self.stuck.get(name)
        if held is None or self._letting or actor is not Local.LOG:
            return True
        held.append(msg)
        return False

    def stick(self, name: str) -> None:
        """Hold back all letters to this node's log from now on."""
        self.stuck.setdefault(name, [])

    def loosen(self, name: str, writes: int | None) -> None:
        """Deliver the letters of the first `writes` Writes. None: deliver all, and stop holding
        back."""
        held = self.stuck.get(name, [])
        self._letting = True
        while held and writes != 0:
            msg = held.pop(0)
            if writes is not None and isinstance(msg, Persist):
                writes -= 1
            self.world.deliver(name, Local.LOG, msg)
        self._letting = False
        if writes is None:
            self.stuck.pop(name, None)

    def forget_stuck(self, name: str) -> None:
        self.stuck.get(name, []).clear()

    # -- time ------------------------------------------------------------------------------------
    def turn_now(self, name: str) -> None:
        node = self.world.nodes[name]
        if node.actors is not None:
            self.world._wake(node, node.runners[Local.CONSENSUS], self.world.now_us)

    def until(self, holds: Callable[[], bool], within_us: int) -> bool:
        """Run until `holds` is true, and return whether that happened in time."""
        end_us = self.world.now_us + within_us
        self.world.run_until(lambda: holds() or self.world.now_us >= end_us, 2 * within_us)
        return holds()

    # -- names -----------------------------------------------------------------------------------
    def name_of_disk(self, disk: int) -> str:
        if not disk:
            return "nobody"
        for name, node in self.world.nodes.items():
            if node.disk.hard_state is not None and node.disk.hard_state.disk_id == disk:
                return name
        return "an unknown disk"
