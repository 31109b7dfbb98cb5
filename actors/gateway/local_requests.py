"""Answers what a gateway can say itself, or with the other actors of its node: `members`,
`introduce`, `present`, `status` and `tail`. This needs no leader."""

from collections.abc import Callable
from typing import Any

from actors.gateway.answers import Answers
from actors.gateway.lookups import Lookups
from actors.gateway.pending import Pending, PendingBatch, PendingRequests
from actors.gateway.status import StatusQueries, TailRequests
from actors.gateway.turn import Turn
from dkv.address import Local
from dkv.counters import Counters
from dkv.errors import Code
from dkv.ids import ClusterSeed
from dkv.kv.answer import pack_answer
from dkv.limits import NEVER_US, ClusterLimits
from dkv.messages import Described, Identified, ReadAnswered, Roster


class LocalRequests:
    """`status` returns what the gateway and the node say of themselves."""

    def __init__(
        self,
        node: str,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        lookups: Lookups,
        counters: Counters,
        limits: ClusterLimits,
        founding: ClusterSeed,
        status: Callable[[], dict[str, Any]],
    ) -> None:
        self._node, self._turn, self._counters = node, turn, counters
        self._pending_requests, self._answers, self._lookups = pending_requests, answers, lookups
        self._limits, self._founding, self._status = limits, founding, status
        self.roster = Roster(())
        self._cluster = b""  # until the state machine tells it
        self._shared: dict[str, bytes] = {}  # answers that are the same for everybody in a turn
        self._tails, self._descriptions = TailRequests(node), StatusQueries()

    def add(self, pending: Pending) -> None:
        match pending.operation.name:
            case "status":
                self._pending_requests.open(pending)
                number = self._pending_requests.hold(self, [pending], NEVER_US)
                self._descriptions.add(pending, number)
            case "tail":
                self._observe(pending)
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
        """Ask the other actors for what `status` needs."""
        self._shared.clear()
        self._turn.out += self._descriptions.begin(self._pending_requests.draw)

    def retry(self, number: int, batch: PendingBatch, waiting: list[Pending]) -> None:
        raise AssertionError(f"letters inside a node are not lost: {number}, {batch}, {waiting}")

    def refused(self, batch: PendingBatch, code: Code) -> None:
        raise AssertionError(f"nobody refuses these: {batch}, {code}")

    # -- following the log -----------------------------------------------------------------------
    def _observe(self, pending: Pending) -> None:
        words = self._lookups.obstacle(pending.reply_to.client)
        words = words or self._tails.obstacle(pending.principal.name)
        if words:
            self._counters.add("refused_busy")
            self._answers.refuse(pending, Code.BUSY, words)
            return
        pending.refused_code = Code.TIMEOUT
        pending.refused_words = "the node's log or state machine has not answered in time"
        self._pending_requests.open(pending)
        number = self._pending_requests.hold(self, [pending], NEVER_US)
        self._turn.out.append((Local.CONSENSUS, self._tails.begin(pending, number)))

    def answered(self, letter: ReadAnswered) -> None:
        """Answer a `tail`."""
        batch = self._pending_requests.take(letter.batch)
        for pending, answer in zip(batch.members if batch else (), letter.answers, strict=False):
            if not pending.done:
                self._answers.answer(pending, answer)

    def end_tails(self, code: Code, words: str) -> None:
        """Refuse those that wait for news: they would only delay the node's stop."""
        for pending in self._tails.open():
            self._pending_requests.close(pending)
            self._answers.refuse(pending, code, words)

    # -- facts -----------------------------------------------------------------------------------
    def identified(self, letter: Identified) -> None:
        self._cluster = letter.cluster

    def described(self, letter: Described) -> None:
        complete = self._descriptions.take(letter)
        if complete is None:
            return
        asked, gathered = complete
        packed = pack_answer(0, ({**self._status(), **gathered},))
        for number, pending in asked:
            self._pending_requests.take(number)
            if not pending.done:
                self._answers.answer(pending, packed)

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
