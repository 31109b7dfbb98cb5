"""Answers what a node can say about itself: `members`, `introduce`, `present`, `status` and `tail`.
This needs no leader, and no letter to another actor.

A `tail` is a poll: it waits until an entry was applied. The gateway looks for one in each turn, and
has a turn at each heartbeat.
"""

from collections.abc import Callable
from typing import Any

from dkv.actors.gateway.answers import Answers
from dkv.actors.gateway.pending import Pending, PendingBatch, PendingRequests
from dkv.actors.gateway.turn import Turn
from dkv.actors.unsent import Unsent
from dkv.errors import Code
from dkv.ids import ClusterSeed
from dkv.kv.answer import pack_answer
from dkv.kv.reads.tail import AppliedEntries, TailQuery
from dkv.letters.messages import Identified, Roster
from dkv.limits import MS, NEVER_US, WATCH_MARGIN_MS, ClusterLimits
from dkv.wire.operations import arguments_of


class LocalRequests:
    """`status` returns the facts of the node and its actors. Unless `due_us` is NEVER_US, call
    `end_turn` in every turn, and at that time at the latest."""

    def __init__(
        self,
        node: str,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        unsent: Unsent,
        applied: AppliedEntries,
        limits: ClusterLimits,
        founding: ClusterSeed,
        status: Callable[[], dict[str, Any]],
    ) -> None:
        self._node, self._turn, self._applied = node, turn, applied
        self._pending_requests, self._answers, self._unsent = pending_requests, answers, unsent
        self._limits, self._founding, self._status = limits, founding, status
        self.roster = Roster(())
        self._cluster = b""  # until the state machine tells it
        self._shared: dict[str, bytes] = {}  # answers that are the same for everybody in a turn
        self._tails: dict[int, tuple[int, Pending, TailQuery]] = {}  # by batch; with the wait's end
        self._statuses: list[Pending] = []
        self.due_us = NEVER_US

    def add(self, pending: Pending) -> None:
        self.due_us = 0
        match pending.operation.name:
            case "status":  # open until the turn ends, so that one message cannot ask for many
                self._pending_requests.open(pending)
                self._statuses.append(pending)
            case "tail":
                self._add_tail(pending)
            case "present":
                self._answers.reply(pending, pack_answer(0, (_facts_of(pending),)))
            case "introduce" if pending.principal.name in self.roster.gone:
                name = pending.principal.name
                words = f"{name} was removed; to invite it again: `dkvctl member add {name}`"
                self._answers.refuse(pending, Code.NOT_INVITED, words)
            case name:
                if name not in self._shared:
                    told = self._members() if name == "members" else self._introduction()
                    self._shared[name] = pack_answer(0, (told,))
                self._answers.reply(pending, self._shared[name])

    def end_turn(self) -> None:
        """Answer each `status`, and the oldest `tail` that is ready. Other tails wait a turn."""
        self._shared.clear()
        if self._statuses:
            status = pack_answer(0, (self._status(),))
            for pending in self._statuses:
                self._answers.answer(pending, status)
            self._statuses.clear()
        self.due_us = NEVER_US
        is_answered = False
        for number, (until_us, pending, query) in list(self._tails.items()):
            if query.after < self._applied.last:
                until_us = 0
            if not pending.done and (is_answered or until_us > self._turn.now.us):
                self.due_us = min(self.due_us, until_us)
                continue
            del self._tails[number]
            self._pending_requests.take(number)
            if not pending.done:
                self._answer_tail(pending, query)
                is_answered = True

    def retry(self, number: int, batch: PendingBatch, waiting: list[Pending]) -> None:
        raise AssertionError(f"letters inside a node are not lost: {number}, {batch}, {waiting}")

    def refused(self, batch: PendingBatch, code: Code) -> None:
        raise AssertionError(f"nobody refuses these: {batch}, {code}")

    # -- following the log -----------------------------------------------------------------------
    def _add_tail(self, pending: Pending) -> None:
        fields, now_us = arguments_of(pending.op), self._turn.now.us
        query = TailQuery(
            after=fields["after"] or self._applied.last,
            limit=fields["limit"],
            prefix=fields["prefix"] or b"",
            author=fields["author"] or "",
            brief=fields["brief"],
        )
        until_us = min(now_us + fields["wait_ms"] * MS, pending.deadline_us - WATCH_MARGIN_MS * MS)
        pending.refused_code, pending.refused_words = Code.TIMEOUT, "this node is too busy"
        self._pending_requests.open(pending)
        number = self._pending_requests.hold(self, [pending], NEVER_US)
        self._tails[number] = until_us, pending, query

    def _answer_tail(self, pending: Pending, query: TailQuery) -> None:
        self._pending_requests.close(pending)
        if self._unsent.is_full(pending.client):
            words = "this connection has not read its earlier replies"
            self._answers.refuse(pending, Code.BUSY, words)
            return
        items, after = self._applied.describe(query, self._turn.now)
        status = self._status()
        page: dict[str, Any] = {
            "items": items,
            "after": after,
            "first": self._applied.first,
            "applied": self._applied.last,
            "cluster": self._cluster,
            "after_term": 0,  # a client of 0.3 sends these two back
            "settled": 0,
        }
        for fact in ("role", "leader", "term", "last", "saved", "commit"):
            page[fact] = status["consensus"][fact]
        self._answers.reply(pending, pack_answer(status["machine"]["revision"], (page,)))

    def end_tails(self, code: Code, words: str) -> None:
        """Refuse those that wait for news: they would only delay the node's stop."""
        for _until_us, pending, _query in self._tails.values():
            if not pending.done:
                self._pending_requests.close(pending)
                self._answers.refuse(pending, code, words)

    # -- facts -----------------------------------------------------------------------------------
    def identified(self, letter: Identified) -> None:
        self._cluster = letter.cluster

    def _members(self) -> dict[str, Any]:
        led = self._turn.led
        return {
            "node": self._node,
            "leader": led.leader,
            "term": led.term,
            "members": [
                {"name": name, "peer_address": peer, "client_address": client}
                for name, peer, _key, client in self.roster.members
                if name not in self.roster.gone
            ],
            "limits": self._limits._asdict(),
            "cluster": self._cluster,
        }

    def _introduction(self) -> dict[str, Any]:
        """What a new node needs to create its data directory and join."""
        founding = self._founding
        return {
            "authority": founding.authority,
            "token": founding.token,
            "names": list(founding.names),
            "salt": founding.salt,
            "limits": self._limits._asdict(),
            "members": [
                {"name": name, "peer_address": peer, "client_address": client, "key": key}
                for name, peer, key, client in self.roster.members
                if name not in self.roster.gone
            ],
        }


def _facts_of(pending: Pending) -> dict[str, Any]:
    principal = pending.principal
    return {
        "name": principal.name,
        "role": principal.role.name.lower(),
        "not_after": principal.not_after,
    }
