"""Passes the polls of watches to the state machine, which answers each when it has events.

Polls wait for a long time, so they have limits of their own and do not count as requests under way.
They end when this node has not heard a leader for some seconds, or lags by as much: it would be
silent although keys change, so the client must go to another node.

A poll is not linearizable, so this node may lack a grant that the client has just been given. So a
poll that is denied is confirmed and tried again, and only the second denial is sent.
"""

from collections.abc import Callable

from dkv.errors import Code
from dkv.kv.response import has_errors, pack_response, unpack_response
from dkv.limits import (
    KIB,
    MAX_WATCHES,
    MAX_WATCHES_PER_CONNECTION,
    MAX_WATCHES_PER_PRINCIPAL,
    MS,
    NEVER_US,
    WATCH_LEADERLESS_US,
    WATCH_MARGIN_MS,
)
from dkv.messages.address import Local
from dkv.messages.messages import AwaitChanges, CancelReads, LeaderAlive, ReadResponse
from dkv.protocol.ops import named_arguments
from dkv_actors.client_limiter import ClientLimiter
from dkv_actors.gateway.answers import UNREAD, Answers
from dkv_actors.gateway.pending import PendingRequest, PendingRequests
from dkv_actors.gateway.turn import Turn
from dkv_actors.unsent import UnsentResponses

_ENDED_TOGETHER = 256  # polls, in one turn
_LEADERLESS = "this node has not kept up with a leader for seconds: watch at another node"


def is_poll(pending: PendingRequest) -> bool:
    """Whether it is a watch with a revision or a cursor. One without is a linearizable read."""
    return pending.operation.name == "watch" and any(pending.op[3:5])


class ClientWatches:
    """`end_some` must be called at `deadline`, which may be early. `begin` takes a poll that
    `was_denied`, and later gives it to `add` again, or refuses it."""

    def __init__(
        self,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        unsent: UnsentResponses,
        begin: Callable[[PendingRequest], None],
    ) -> None:
        self._turn = turn
        self._answers = answers
        self._unsent = unsent
        self._draw = pending_requests.draw
        self._begin = begin
        self.deadline = NEVER_US
        self.polls: dict[int, PendingRequest] = {}  # by batch
        self._batches: dict[tuple[bytes, int], int] = {}  # by connection and the message's id
        self._shares = ClientLimiter(
            "watches",
            connection=MAX_WATCHES_PER_CONNECTION,
            principal=MAX_WATCHES_PER_PRINCIPAL,
            node=MAX_WATCHES,
        )
        self._ending: dict[int, tuple[Code, str] | None] = {}  # by batch: the refusal, if any
        self._leaderless_us = 0  # when the polls end, unless this node reaches the entry `_goal`
        self._goal = 0

    def leader_heard(self, msg: LeaderAlive) -> None:
        """Let the polls go on if this node keeps up. Under load it always lacks some entries, so it
        only needs those that were committed the last time."""
        if msg.commit_index - msg.lag >= min(self._goal, msg.commit_index):
            self._goal, self._leaderless_us = (
                msg.commit_index,
                self._turn.now.us + WATCH_LEADERLESS_US,
            )

    def add(self, pending: PendingRequest) -> None:
        now_us = self._turn.now.us
        if now_us >= self._leaderless_us:
            self._answers.refuse(pending, Code.NO_LEADER, _LEADERLESS)
        elif message := self._shares.rejection_reason(pending.client, pending.account):
            self._answers.refuse(pending, Code.BUSY, message)
        else:
            batch = self._batches[pending.client, pending.reply_to.id] = self._draw()
            self.polls[batch] = pending
            self._shares.add(pending.client, pending.account, 1 + len(pending.packed) // KIB)
            self.deadline = min(self.deadline, self._leaderless_us)
            ttl_ms = (pending.deadline_us - now_us) // MS
            wait_ms = min(named_arguments(pending.op)["wait_ms"], max(ttl_ms - WATCH_MARGIN_MS, 0))
            msg = AwaitChanges(batch, wait_ms, pending.packed, pending.principal.caller, ttl_ms)
            self._turn.out.append((Local.MACHINE, msg))

    def answered(self, msg: ReadResponse) -> None:
        """Send the answer. A slow reader gets none: it has its cursor, and can ask again."""
        if msg.batch in self.polls:
            pending = self._remove(msg.batch)
            answer = msg.responses[0]
            is_denied = has_errors(answer) and unpack_response(answer)[0][0].code == Code.DENIED
            if self._unsent.is_full(pending.client):
                self._answers.refuse(pending, Code.BUSY, UNREAD)
            elif is_denied and not pending.was_denied:
                pending.was_denied = True
                self._begin(pending)
            else:
                self._answers.reply(pending, answer)

    def withdraw(self, pending: PendingRequest) -> None:
        """Answer a `withdraw`. Its poll gets no answer."""
        batch = self._batches.get((pending.client, pending.op[1]))
        if batch is not None:
            self._end(batch, None)
        self._answers.reply(pending, pack_response(0, (batch is not None,)))

    def drop(self, clients: set[bytes]) -> None:
        """Begin to forget the polls of connections that have ended."""
        if any(map(self._shares.connection_usage, clients)):
            self._ending |= {b: None for b, poll in self.polls.items() if poll.client in clients}
            self.deadline = 0

    def end_all(self, code: Code, message: str) -> None:
        """Begin to refuse all polls."""
        self._ending = dict.fromkeys(self.polls, (code, message))
        self.deadline = 0

    def end_some(self) -> None:
        """End as many of the polls that must end as one turn allows."""
        if not self._ending and self._turn.now.us >= self._leaderless_us:
            self.end_all(Code.NO_LEADER, _LEADERLESS)
        for _ in range(min(len(self._ending), _ENDED_TOGETHER)):
            self._end(*self._ending.popitem())
        self.deadline = 0 if self._ending else self._leaderless_us if self.polls else NEVER_US

    def _end(self, batch: int, refusal: tuple[Code, str] | None) -> None:
        pending = self._remove(batch)
        self._turn.out.append((Local.MACHINE, CancelReads(poll=batch)))
        if refusal is not None:
            self._answers.refuse(pending, *refusal)

    def _remove(self, batch: int) -> PendingRequest:
        pending = self.polls.pop(batch)
        self._ending.pop(batch, None)
        self._batches.pop((pending.client, pending.reply_to.id), None)
        self._shares.add(pending.client, pending.account, -1 - len(pending.packed) // KIB)
        return pending
