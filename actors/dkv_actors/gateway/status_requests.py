"""Answers what a node can say about itself: `members`, `introduce`, `present`, `status` and `tail`.
This needs no leader, and no letter to another actor.

A `tail` is a poll: it waits until an entry was applied. The gateway looks for one in each turn, and
has a turn at each heartbeat.
"""

from collections.abc import Callable
from typing import Any

from dkv.errors import Code
from dkv.ids import ClusterSeed
from dkv.kv.reads.tail import AppliedEntries, TailQuery
from dkv.kv.response import pack_response
from dkv.limits import MS, NEVER_US, WATCH_MARGIN_MS, ClusterLimits
from dkv.messages.messages import Identified, PeerList
from dkv.protocol.ops import named_arguments
from dkv_actors.gateway.admission import Admission
from dkv_actors.gateway.answers import UNREAD, Answers
from dkv_actors.gateway.pending import PendingRequest, PendingRequests
from dkv_actors.gateway.turn import Turn
from dkv_actors.unsent import UnsentResponses

_OF_ALL_KEYS = {"state_hash": None, "keys": None}  # what a restricted name must not learn


class LocalRequests:
    """`status` returns the facts of the node and its actors. Unless `due_us` is NEVER_US, call
    `end_turn` in every turn, and at that time at the latest."""

    def __init__(
        self,
        node: str,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        admission: Admission,
        unsent: UnsentResponses,
        applied: AppliedEntries,
        limits: ClusterLimits,
        seed: ClusterSeed,
        status: Callable[[], dict[str, Any]],
    ) -> None:
        self._node = node
        self._turn = turn
        self._applied = applied
        self._pending_requests = pending_requests
        self._answers = answers
        self._unsent = unsent
        self._limits = limits
        self._seed = seed
        self._status = status
        self._admission = admission
        self.peer_list = PeerList(())
        self._cluster = b""  # until the state machine tells it
        self._shared: dict[str, bytes] = {}  # answers that are the same for everybody in a turn
        self._tails: dict[PendingRequest, tuple[int, TailQuery]] = {}  # with the end of the wait
        self._statuses: list[PendingRequest] = []
        self.due_us = NEVER_US

    def add(self, pending: PendingRequest) -> None:
        self.due_us = 0
        match pending.operation.name:
            case "status":  # open until the turn ends, so that one message cannot ask for many
                self._pending_requests.open(pending)
                self._statuses.append(pending)
            case "tail":
                self._add_tail(pending)
            case "present":
                owner = pending.principal
                role = owner.role.name.lower()
                facts = {"name": owner.name, "role": role, "not_after": owner.not_after}
                self._answers.reply(pending, pack_response(0, (facts,)))
            case "introduce" if (
                not self._turn.led.is_bootstrapped
            ):  # the client then asks another node
                self._answers.refuse(pending, Code.FORMING, "the cluster has not opened yet")
            case "introduce" if pending.principal.name in self.peer_list.removed:
                name = pending.principal.name
                message = f"{name} was removed; to invite it again: `dkvctl member add {name}`"
                self._answers.refuse(pending, Code.NOT_INVITED, message)
            case name:
                if name not in self._shared:
                    result = self._members() if name == "members" else self._introduction()
                    self._shared[name] = pack_response(0, (result,))
                self._answers.reply(pending, self._shared[name])

    def end_turn(self) -> None:
        """Answer each `status`, and the oldest `tail` that is ready. Other tails wait a turn."""
        self._shared.clear()
        if self._statuses:
            status = self._status()
            whole = pack_response(0, (status,))
            part = pack_response(0, (status | {"machine": status["machine"] | _OF_ALL_KEYS},))
            for pending in self._statuses:
                is_restricted = self._admission.access.is_restricted(pending.principal.caller)
                may_see_all = self._admission.is_access_current and not is_restricted
                self._answers.answer(pending, whole if may_see_all else part)
            self._statuses.clear()
        self.due_us = NEVER_US
        is_answered = False
        for pending in self._answers.drop_late(list(self._tails)):
            until_us, query = self._tails[pending]
            if query.after < self._applied.last:
                until_us = 0
            if why := self._admission.revocation_of(pending.principal):
                self._answers.fail(pending, Code.DENIED, why)
            elif is_answered or until_us > self._turn.now.us:
                self.due_us = min(self.due_us, until_us)
            else:
                self._answer_tail(pending, query)
                is_answered = True
        self._tails = {pending: tail for pending, tail in self._tails.items() if not pending.done}

    def drop(self, clients: set[bytes]) -> None:
        """Close the tails of connections that have ended."""
        for pending in [pending for pending in self._tails if pending.client in clients]:
            del self._tails[pending]
            self._pending_requests.close(pending)

    # -- following the log -----------------------------------------------------------------------
    def _add_tail(self, pending: PendingRequest) -> None:
        fields = named_arguments(pending.op)
        now_us = self._turn.now.us
        query = TailQuery(
            after=fields["after"] or self._applied.last,
            limit=fields["limit"],
            prefix=fields["prefix"] or b"",
            author=fields["author"] or "",
            brief=fields["brief"],
        )
        until_us = min(now_us + fields["wait_ms"] * MS, pending.deadline_us - WATCH_MARGIN_MS * MS)
        pending.refused_code = Code.TIMEOUT
        pending.refused_words = "this node is too busy"
        self._pending_requests.open(pending)
        self._tails[pending] = until_us, query

    def _answer_tail(self, pending: PendingRequest, query: TailQuery) -> None:
        if self._unsent.is_full(pending.client):
            self._answers.fail(pending, Code.BUSY, UNREAD)
            return
        items, after = self._applied.describe(query, self._turn.now)
        status = self._status()
        page: dict[str, Any] = {
            "items": items,
            "after": after,
            "first": self._applied.first,
            "applied": self._applied.last,
            "cluster": self._cluster,
            "after_term": 0,  # these two are unused, but part of the response's format
            "settled": 0,
        }
        for fact in ("role", "leader", "term", "last", "saved", "commit"):
            page[fact] = status["consensus"][fact]
        self._answers.answer(pending, pack_response(status["machine"]["revision"], (page,)))

    def end_tails(self, code: Code, message: str) -> None:
        """Refuse those that wait for news: they would only delay the node's stop."""
        for pending in self._tails:
            self._answers.fail(pending, code, message)
        self._tails.clear()

    # -- facts -----------------------------------------------------------------------------------
    def identified(self, msg: Identified) -> None:
        self._cluster = msg.cluster_id

    def _members(self) -> dict[str, Any]:
        led = self._turn.led
        return {
            "node": self._node,
            "leader": led.leader,
            "term": led.term,
            "members": [
                {"name": name, "peer_address": peer, "client_address": client}
                for name, peer, _key, client in self.peer_list.members
                if name not in self.peer_list.removed
            ],
            "limits": self._limits._asdict(),
            "cluster": self._cluster,
            "level": led.feature_level,
        }

    def _introduction(self) -> dict[str, Any]:
        """What a new node needs to create its data directory and join."""
        return {
            "authority": self._seed.authority,
            "token": self._seed.token,
            "names": list(self._seed.names),
            "salt": self._seed.salt,
            "backup": self._seed.backup,
            "open": True,
            "limits": self._limits._asdict(),
            "members": [
                {"name": name, "peer_address": peer, "client_address": client, "key": key}
                for name, peer, key, client in self.peer_list.members
                if name not in self.peer_list.removed
            ],
        }
