"""Confirm the leader of a linearizable read while that read is on its way, with *witnesses*.

A plain read takes two round trips, because the leader first asks its followers whether it still
leads. Here, the client asks them instead, at the same time. A follower answers a *question*, the
operation `witness`, with a *testimony*, which stands for its term and its disk. A witnessed read
carries the testimonies that the client expects, and the leader replies at once if they make a
majority. That reply counts only once new questions have returned the same testimonies.
`dkv_actors.core.raft.reads` has the proof, and docs/protocol.md the rules.

The rest of this module keeps witnesses from making reads slower:

- A follower is used only while it answers faster than a plain read takes. A *trial*, which is a
  question that no read waits for, finds that out.
- A follower that is late or of no use is dismissed. It gets its next trial after a number of reads
  that grows with each trial, so that useless questions become rare.
- A plain read's duration is measured again whenever reads have waited for their witnesses for a
  few times as long, or one read has waited longer than for the leader. Until then, an outdated
  measurement cannot have cost much.
"""

from collections import deque
from collections.abc import Callable

from msgspec import Struct

from dkv._limits import MS
from dkv._protocol import ops
from dkv._protocol.frames import Reply
from dkv.client._engine.node_selector import NodeSelector

# A plain read counts as taking as long as the fastest of this many. No question is asked before
# these are known, so a short command asks none.
_PLAIN_SAMPLES = 8
# A follower becomes a witness if it answers within this share of that time.
_ADMISSION_SHARE = 0.8
# It is dismissed after this many slower answers, even if no read has waited for them. A single one
# usually means that the client has paused.
_MAX_SLOW_ANSWERS = 3
# After the leader's reply, a witness has at least this share of that time left.
_GRACE_SHARE = 0.25
# How many times as long reads may wait for witnesses before one more is sent as a plain read.
_WAITS_PER_SAMPLE = 4
# The number of reads until a follower's next trial. Each trial multiplies it, and each read that
# the follower has confirmed halves it.
_BACKOFF_FACTOR = 4
_MIN_BACKOFF = 8
_MAX_BACKOFF = 1_024
# After `insist`, a plain read counts as taking twice as long as it does, and this much more.
_INSISTENT_MARGIN_US = 100 * MS

QUESTION = ops.Witness().to_wire()
# Sends a question with the next message id to an endpoint, and returns that id.
SendQuestion = Callable[[int], int]


class _Follower(Struct, eq=False):
    """What the client knows about a node other than the leader.

    Attributes:
        endpoint: The id of its endpoint.
        testimony: Its last answer while it is a witness. Otherwise empty.
        answer_us: How long that answer took.
        slow_answers: How many answers in a row have taken longer than a plain read.
        next_trial: The number of the read beside which it gets a trial, unless it is a witness.
        backoff: How many reads its next dismissal lasts.
        trial_id: The message id of its last trial.
    """

    endpoint: int
    testimony: bytes = b""
    answer_us: int = 0
    slow_answers: int = 0
    next_trial: int = 0
    backoff: int = _MIN_BACKOFF
    trial_id: int = 0


class Confirmation(Struct, eq=False):
    """The progress of confirming a read that was sent with testimonies.

    Attributes:
        message_id: The id of its message.
        witnesses: The followers that are asked.
        testimonies: What it has promised to check.
        awaited: The witnesses whose answers are missing, by the message ids of their questions.
        is_timed: Whether somebody waits for its replies, so that their delay is the nodes' own.
        is_refuted: Whether a witness has answered differently.
        held_reply: The leader's reply and its endpoint, while answers are missing.
        held_us: When that reply arrived.
    """

    message_id: int
    witnesses: list[_Follower]
    testimonies: bytes
    awaited: dict[int, _Follower]
    is_timed: bool
    is_refuted: bool = False
    held_reply: tuple[int, Reply] | None = None
    held_us: int = 0

    @property
    def is_confirmed(self) -> bool:
        """Whether every witness has repeated its testimony."""
        return not self.awaited and not self.is_refuted


class _Question(Struct, frozen=True):
    """A `witness` operation in flight. A trial has no `read` and no `expected` testimony."""

    follower: _Follower
    sent_us: int
    read: Confirmation | None = None
    expected: bytes = b""


class Witnesses:
    """Chooses the witnesses of one client's reads, asks them, and judges their answers.

    Args:
        nodes: What is known about the endpoints and the leader.

    Attributes:
        questions: The questions in flight, by message id. Each is answered at most once.
        read_count: How many replies witnesses have confirmed.
    """

    def __init__(self, nodes: NodeSelector) -> None:
        self.questions: dict[int, _Question] = {}
        self.read_count = 0
        self._insists = False
        self._nodes = nodes
        self._leader_endpoint = -1
        self._followers: dict[int, _Follower] = {}
        self._needed = 1  # How many witnesses make a majority with the leader.
        self._read_number = 0
        self._plain_samples_us: deque[int] = deque(maxlen=_PLAIN_SAMPLES)
        self._plain_us = 0
        self._patience_us = 0  # How much longer reads may wait before a new measurement.

    def insist(self) -> None:
        """Use witnesses even where they gain nothing, so that a check of correctness meets them."""
        self._insists = True

    # -- sending ---------------------------------------------------------------------------------
    def choose(
        self, message_id: int, leader_endpoint: int, *, is_timed: bool
    ) -> Confirmation | None:
        """Return how to witness a read, or None to send a plain one. Then call `ask`.

        If the reply may lie unread for a while, `is_timed` is false. The read's questions get the
        message ids that follow its own.
        """
        if leader_endpoint != self._leader_endpoint:
            self._leader_endpoint = leader_endpoint
            self._followers.clear()
            self._plain_samples_us.clear()
        self._read_number += 1
        if self._patience_us < 0:
            return None
        # Two endpoints may lead to the same node, whose testimony counts once.
        witnesses = {each.testimony: each for each in self._followers.values() if each.testimony}
        if len(witnesses) < self._needed:
            return None
        fastest = sorted(witnesses.values(), key=lambda each: each.answer_us)[: self._needed]
        testimonies = b"".join([each.testimony for each in fastest])
        return Confirmation(
            message_id, fastest, testimonies, dict(enumerate(fastest, message_id + 1)), is_timed
        )

    def ask(self, read: Confirmation, send: SendQuestion, now_us: int) -> None:
        """Send the questions of a read that has just been sent."""
        for witness in read.witnesses:
            question = _Question(witness, now_us, read, witness.testimony)
            self.questions[send(witness.endpoint)] = question

    def hold_trials(self, send: SendQuestion, now_us: int) -> None:
        """Send the trials that are due, beside a timed read that has just been sent."""
        if len(self._plain_samples_us) < _PLAIN_SAMPLES:
            return
        for endpoint in self._nodes.endpoints:
            follower = self._followers.get(endpoint)
            if follower is None:
                follower = self._followers[endpoint] = _Follower(endpoint)
            if (
                not follower.testimony
                and follower.next_trial <= self._read_number
                and endpoint != self._leader_endpoint
                and endpoint in self._nodes.usable()
            ):
                self.questions.pop(follower.trial_id, None)
                follower.next_trial = self._read_number + follower.backoff
                if not self._insists:
                    follower.backoff = min(_BACKOFF_FACTOR * follower.backoff, _MAX_BACKOFF)
                follower.trial_id = send(endpoint)
                self.questions[follower.trial_id] = _Question(follower, now_us)

    # -- receiving -------------------------------------------------------------------------------
    def record_plain_read(self, endpoint: int, duration_us: int) -> None:
        """Record how long a read took for which `choose` has returned None."""
        if endpoint == self._leader_endpoint:
            self._plain_samples_us.append(duration_us)
            fastest_us = min(self._plain_samples_us)
            self._plain_us = 2 * fastest_us + _INSISTENT_MARGIN_US if self._insists else fastest_us
            self._patience_us = _WAITS_PER_SAMPLE * self._plain_us
            for follower in self._followers.values():
                if follower.answer_us >= self._plain_us:
                    self._dismiss(follower)

    def hold(
        self, read: Confirmation, endpoint: int, reply: Reply, sent_us: int, now_us: int
    ) -> int:
        """Keep an unconfirmed reply, and return how long to wait before sending a plain read."""
        read.held_reply = endpoint, reply
        read.held_us = now_us
        if read.is_refuted:
            return 0
        return max(sent_us + self._plain_us - now_us, int(_GRACE_SHARE * self._plain_us))

    def record_answer(self, endpoint: int, reply: Reply, now_us: int) -> Confirmation | None:
        """Handle the reply to one of the `questions`, and return the read that it belongs to."""
        question = self.questions[reply.id]
        follower = question.follower
        if endpoint != follower.endpoint:
            return None  # Message ids are easy to guess.
        del self.questions[reply.id]
        testimony = b""
        match reply.results:
            case [(bytes(testimony), int(needed), *_)] if needed > 0:
                self._needed = needed
        read = question.read
        is_timed = read is None or read.is_timed
        if is_timed:
            follower.answer_us = now_us - question.sent_us
            is_slow = follower.answer_us >= self._plain_us
            follower.slow_answers = follower.slow_answers + 1 if is_slow else 0
        if read is None:
            if follower.answer_us < _ADMISSION_SHARE * self._plain_us:
                follower.testimony = testimony
            return None
        del read.awaited[reply.id]
        if testimony != question.expected:
            read.is_refuted = True
        if read.is_refuted or follower.slow_answers >= _MAX_SLOW_ANSWERS:
            self._dismiss(follower)
        if is_timed and read.held_reply is not None and not read.awaited:
            waited_us = now_us - read.held_us
            self._patience_us -= waited_us
            if waited_us > read.held_us - question.sent_us and not self._insists:
                self._patience_us = -1
        return read

    def dismiss_late(self, read: Confirmation) -> None:
        """Stop using the witnesses that a read still waits for. Their answers still count."""
        for witness in read.awaited.values():
            self._dismiss(witness)

    def accept(self, read: Confirmation, reply: Reply) -> bool:
        """Return whether the leader's reply is confirmed, and learn from it if so."""
        if reply.is_confirmed is True:
            # The node has not used the witnesses, usually because it is busy.
            for follower in self._followers.values():
                self._dismiss(follower)
            return True
        if not read.is_confirmed:
            return False
        self.read_count += not reply.errors
        for witness in read.witnesses:
            witness.backoff = max(witness.backoff // 2, _MIN_BACKOFF)
        return True

    def forget_read(self, read: Confirmation) -> None:
        """Ignore further answers for a read whose call has completed."""
        self.dismiss_late(read)
        for message_id in read.awaited:
            self.questions.pop(message_id, None)

    def forget_endpoint(self, endpoint: int) -> None:
        """Stop believing an endpoint, because its connection is lost or no longer verified."""
        self._followers.pop(endpoint, None)
        for message_id, question in list(self.questions.items()):
            if question.follower.endpoint == endpoint:
                del self.questions[message_id]

    def _dismiss(self, follower: _Follower) -> None:
        if follower.testimony:
            follower.testimony = b""
            follower.next_trial = self._read_number + follower.backoff
