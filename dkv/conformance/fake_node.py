"""A simulated node: reads what arrives at its socket, and answers unless the test case does.

It records messages that break the rules of the wire. It has no socket itself.
"""

from collections.abc import Callable
from itertools import groupby
from typing import Any, NamedTuple

from dkv.conformance import transcript
from dkv.conformance.fake_keys import RefusedOperation
from dkv.conformance.fake_store import FakeStore, StoreRefusal
from dkv.errors import CODE_BY_NAME, RULES
from dkv.limits import (
    MAX_MESSAGE_BYTES,
    MAX_UNAUTHENTICATED_MESSAGE_BYTES,
    SEQUENCE_WINDOW,
    ClusterLimits,
)
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.frames import RequestMessage, UnreadableFrameError, read_message
from dkv.protocol.ops import OPERATIONS, named_arguments
from dkv.protocol.schema import RawOp
from dkv.protocol.txn import classify_txn, read_txn
from dkv.protocol.validation import Validator
from dkv.release import CURRENT_RELEASE
from dkv.security.armor import decode_pem
from dkv.security.certificate import LABEL, Certificate
from dkv.security.errors import CorruptFileError

_CHECKER = Validator(ClusterLimits(), CURRENT_RELEASE.level)
_MARGIN_MS = 500  # a poll stops waiting so long before the end of its `ttl_ms`


class Seen(NamedTuple):
    """An operation as it arrived. `client` is its connection, `place` its place in the message.
    `span` operations from here on are answered together; 0 if it is answered with one before it.
    `tick` counts the messages of the test case."""

    at_s: float
    node: str
    client: bytes
    tick: int
    message: RequestMessage
    place: int
    span: int

    @property
    def op(self) -> RawOp:
        return self.message.ops[self.place]

    @property
    def name(self) -> str:
        return str(self.op[0])

    @property
    def arguments(self) -> dict[str, Any]:
        return named_arguments(self.op)

    @property
    def sequence(self) -> int:
        return self.message.first + self.place


class Breach(NamedTuple):
    """A message broke this rule of the wire."""

    rule: str
    message: str


class FakeReply(NamedTuple):
    """A reply that a test case sends. `more` are elements after the results. `id` and `place` are
    those of the request if they are None."""

    results: tuple[Any, ...] = ()
    errors: tuple[dict[str, Any], ...] | None = None
    revision: int = 0
    more: tuple[Any, ...] = ()
    after_s: float = 0.0
    id: int | None = None
    place: int | None = None


class Post(NamedTuple):
    """A reply for a connection, and when to send it; or the frames of an invalid message."""

    due_s: float
    client: bytes
    reply: tuple[Any, ...] = ()
    frames: tuple[bytes, ...] = ()


# How a test case answers operations: None lets the node answer, an empty list sends nothing.
React = Callable[[Seen], list[FakeReply] | None]


def refusal(code: str, applied: str = "no", leader: str = "", **more: Any) -> dict[str, Any]:
    """Return an error of a whole message. `retry` comes from the table of errors; `more` can give
    it for a code that the table does not have, and the `place` of a single operation."""
    known = CODE_BY_NAME.get(code)
    retry = RULES[known].retry if known is not None else "never"
    message = RULES[known].message if known is not None else "A newer node says so."
    error = {"code": code, "applied": applied, "retry": retry, "leader": leader, "words": message}
    return {**error, **more}


def _is_same(present: Seen, certificate: bytes) -> bool:
    """Return whether `present` shows this certificate and no other. Comments do not count."""
    try:
        shown = decode_pem(LABEL, present.arguments["certificate"], "present")
    except CorruptFileError:
        return False
    return shown == decode_pem(LABEL, certificate, "the certificate")


def _must_wait(asked: Seen, reply: FakeReply, now_s: float) -> bool:
    """Return whether this is a poll that has no events yet, and still has time."""
    if asked.name != "watch" or reply.errors or reply.results[0][0]:
        return False
    given = asked.arguments
    wait_ms = min(given["wait_ms"], asked.message.ttl_ms - _MARGIN_MS)
    return bool(given["revision"] or given["cursor"]) and now_s < asked.at_s + wait_ms / 1_000


class FakeNode:
    """`certificate`: the text that each connection must present, or None without security. `react`
    may answer operations before the store does. `members` answers the operation `members`."""

    def __init__(
        self,
        name: str,
        store: FakeStore,
        certificate: bytes | None,
        react: React,
        members: Callable[[], dict[str, Any]],
    ) -> None:
        self.name = name
        self.store = store
        self.certificate = certificate
        self._react = react
        self._members = members
        self.forgets = 0  # at the next message of so many operations, forget the certificate
        self.refuses = ""  # refuse certificates with this code
        self.splits = False  # answer each read by itself
        self.seen: list[Seen] = []
        self.polls: list[Seen] = []  # of watches, while they wait for a change
        self.messages: list[tuple[bytes, int]] = []  # (connection, id), without `present`
        self.breaches: list[Breach] = []
        self.notes: list[transcript.Note] = []
        self._known: set[bytes] = set()
        self._met: set[bytes] = set()
        self._has_hung_up = False
        self.client_keys: dict[bytes, bytes] = {}  # by connection; see `Harness.identify_clients`
        self._required_key: bytes | None = None
        self._other_certificate_code = "certificate_refused"

    def require(self, certificate: Certificate, code: str) -> None:
        """Accept only this certificate from now on, and only on a connection with its key.

        Args:
            certificate: The successor of the client's certificate.
            code: The error for any other one: `certificate_expired`, or `denied` if it is revoked.
        """
        self.certificate = certificate.text
        self._required_key = certificate.curve_key
        self._other_certificate_code = code
        self._known.clear()

    def _has_wrong_key(self, client: bytes) -> bool:
        return self._required_key not in (None, self.client_keys.get(client))

    def hang_up(self) -> None:
        """Note that the node's connections have ended.

        libzmq may connect again between a client's look at its monitor and its next send. So a
        later connection may begin without `present`, and then C30 applies instead of C4.
        """
        self._has_hung_up = bool(self._met)
        self.polls.clear()

    # -- in --------------------------------------------------------------------------------------
    def receive(
        self, client: bytes, frames: tuple[bytes, ...], now_s: float, tick: int
    ) -> list[Post]:
        """Return the replies and when to send them. `frames` are those after the routing id."""
        try:
            if len(frames) != 1:
                raise UnreadableFrameError
            number, message = read_message(frames[0])
        except UnreadableFrameError:
            why = transcript.why_no_message(frames)
            self._broken("C1", why)
            self.note(now_s, f"got {why}")
            return []
        try:
            if isinstance(message, InvalidRequestError):
                raise message
            self._check(message, len(frames[0]))
        except InvalidRequestError as error:
            return [self._refuse_invalid(client, number, error, now_s)]
        seen = [
            Seen(now_s, self.name, client, tick, message, place, span)
            for place, span in self._pieces(message)
        ]
        self.seen += seen
        for each in seen:
            self.note(now_s, transcript.asked(message, each.place))
        answers = self._answers(seen, len(frames[0]))
        return [self._posted(asked, reply) for asked, reply in answers]

    def _check(self, message: RequestMessage, size: int) -> None:
        """Raise `InvalidRequestError` for what a real node would refuse, and note the rule."""
        for op in message.ops:
            row = _CHECKER.check(op)
            if message.session and not row.is_sequenced:
                why = f"{op[0]} has no sequence number: it is sent with `session` 0"
                raise InvalidRequestError(CODE_BY_NAME["bad_request"], why)
            if op[0] in ("txn", "read"):
                is_alone = classify_txn(read_txn(op[1], _CHECKER)).must_be_alone
                if is_alone and message.session and len(message.ops) > 1:
                    why = "a transaction with a read or a range must be alone in its message"
                    raise InvalidRequestError(CODE_BY_NAME["bad_request"], why)
        if len(message.ops) > 1 and size > MAX_MESSAGE_BYTES:
            why = f"{len(message.ops)} operations with {size} bytes in one message"
            raise InvalidRequestError(CODE_BY_NAME["too_large"], why)
        first = message.first
        lowest = message.lowest
        if message.session and not (
            1 <= lowest <= first and first + len(message.ops) - lowest <= SEQUENCE_WINDOW
        ):
            self._broken("C6", f"{len(message.ops)} writes from {first} on, with lowest {lowest}")

    def _pieces(self, message: RequestMessage) -> list[tuple[int, int]]:
        """Return each place of the message, and how many operations are answered there."""

        def kind(place: int) -> Any:
            op = message.ops[place]
            if OPERATIONS[op[0]].route == "write":
                return "write"
            together = op[0] == "get" and not self.splits
            return named_arguments(op)["serializable"] if together else place

        pieces = []
        for _kind, places in groupby(range(len(message.ops)), kind):
            first, *others = places
            pieces += [(first, 1 + len(others)), *((place, 0) for place in others)]
        return pieces

    def _refuse_invalid(
        self, client: bytes, number: int, error: InvalidRequestError, now_s: float
    ) -> Post:
        """Answer an invalid message as a real node does, so that the client's author reads why."""
        self._broken("C3", error.message)
        self.note(now_s, f"got id {number}, invalid: {error.message}")
        refused = refusal(error.code.name.lower(), words=error.message)
        self.note(now_s, transcript.describe_reply((number, 0, (refused,), 0, ())))
        return Post(now_s, client, (number, 0, (refused,), 0, ()))

    def _broken(self, rule: str, message: str) -> None:
        self.breaches.append(Breach(rule, message))

    def note(self, at_s: float, message: str) -> None:
        self.notes.append(transcript.Note(at_s, self.name, message))

    # -- what is answered ------------------------------------------------------------------------
    def _answers(self, seen: list[Seen], size: int) -> list[tuple[Seen, FakeReply]]:
        one = seen[0]
        client = seen[0].client
        presents = len(seen) == 1 and one.name == "present"
        if not presents:
            self.messages.append((client, one.message.id))
        if self.certificate is not None:
            self._meet(client, presents, size)
            if not presents and 0 < self.forgets <= len(seen):
                self._known.discard(client)
                self.forgets = 0
            if not presents and client not in self._known:
                is_revoked = self._other_certificate_code == "denied" and self._has_wrong_key(
                    client
                )
                code = "denied" if is_revoked else "certificate_needed"
                return [(one, FakeReply(errors=(refusal(code),), place=0))]
        if presents:
            return [(one, self._present(one))]
        answers: list[tuple[Seen, FakeReply]] = []
        for each in seen:
            if not each.span:
                continue
            replies = self._react(each)
            if replies is None:
                replies = [self.carry_out(each)]
                if _must_wait(each, replies[0], each.at_s):
                    self.polls.append(each)
                    continue
            if not replies:
                self.note(each.at_s, f"says nothing to id {each.message.id}[{each.place}]")
            answers += [(each, reply) for reply in replies]
        return answers

    def _meet(self, client: bytes, presents: bool, size: int) -> None:
        if client not in self._met and not presents and not self._has_hung_up:
            self._broken("C4", "the first message of a connection presents no certificate")
        if presents and size > MAX_UNAUTHENTICATED_MESSAGE_BYTES:
            self._broken("C4", f"a `present` of {size} bytes")
        self._met.add(client)

    def _present(self, asked: Seen) -> FakeReply:
        if self.refuses:
            return FakeReply(errors=(refusal(self.refuses),))
        if self.certificate is not None and not _is_same(asked, self.certificate):
            return FakeReply(errors=(refusal(self._other_certificate_code),))
        if self._has_wrong_key(asked.client):
            return FakeReply(errors=(refusal("certificate_refused"),))
        self._known.add(asked.client)
        return FakeReply(({"name": "app", "role": "writer", "not_after": 2**33},))

    def carry_out(self, asked: Seen) -> FakeReply:
        """Execute an operation and those that are answered with it. Return the reply of a node
        that works normally."""
        if asked.name == "members":
            return FakeReply(({"node": self.name, **self._members()},))
        if asked.name == "status":
            return FakeReply(({"node": {"name": self.name}},))
        if asked.name == "withdraw":
            poll = asked.client, asked.arguments["id"]
            count = len(self.polls)
            self.polls[:] = [each for each in self.polls if (each.client, each.message.id) != poll]
            return FakeReply((len(self.polls) < count,))
        ops = asked.message.ops[asked.place : asked.place + asked.span]
        try:
            found = self.store.carry_out(asked.message, ops, asked.at_s)
        except StoreRefusal as refused:
            return FakeReply(errors=(refusal(refused.code),), revision=self.store.revision)
        errors = tuple(
            refusal(result.code, place=place, **result.more)
            for place, result in enumerate(found, asked.place)
            if isinstance(result, RefusedOperation)
        )
        results = tuple(
            None if isinstance(result, RefusedOperation) else result for result in found
        )
        more = (1,) if asked.arguments.get("serializable") else ()
        return FakeReply(results, errors or None, self.store.revision, more)

    # -- out -------------------------------------------------------------------------------------
    def answer_polls(self, now_s: float) -> list[Post]:
        """Return the replies to the polls that have events now, or whose time is over."""
        posts = []
        for poll in list(self.polls):
            reply = self.carry_out(poll)
            if not _must_wait(poll, reply, now_s):
                self.polls.remove(poll)
                posts.append(self._posted(poll, reply._replace(after_s=now_s - poll.at_s)))
        return posts

    def _posted(self, asked: Seen, reply: FakeReply) -> Post:
        number = asked.message.id if reply.id is None else reply.id
        place = asked.place if reply.place is None else reply.place
        results = reply.results
        errors = reply.errors
        is_part = reply.place is None and asked.span < len(asked.message.ops)
        if errors and not results and is_part:  # others of the message may have been executed
            results = (None,) * asked.span
            errors = tuple({**errors[0], "place": place + n} for n in range(asked.span))
        fields = (number, place, errors, reply.revision, results, *reply.more)
        self.note(asked.at_s + reply.after_s, transcript.describe_reply(fields))
        return Post(asked.at_s + reply.after_s, asked.client, fields)
