"""Proposes clients' writes, again if need be, and answers them when they are applied.

1. The writes that were admitted become a batch at the end of the turn, or when a leader is known.
   Under load a batch waits a moment for those under way, and grows meanwhile.
2. This node's own state machine delivers the results (`Applied`), whichever node led.
3. Writes of a session, `open_session` and `renew` are proposed again, with the same numbers,
   when there is a new leader, or after a time that grows with each attempt, but never after their
   deadline. Other writes without a session are never proposed again.
4. At their deadline the client is told "refused" only if every proposal of them was refused.

Batches overlap, within a window: the cost of what is proposed and not applied, even if its clients
have given up. It holds what a node can do while one batch is committed, so it is larger between
distant members. Writes beyond it take turns in a `FairQueue`, and nobody finds a long backlog in
the log. Lease renewals are collected first, so that they take few entries. Then they join the same
queue, before the other writes of their user. The answer of a transaction with reads is added to
`fills`: the state machine fills them in.
"""

from dkv.counters import Counters
from dkv.errors import Code
from dkv.kv.response import has_errors, is_rejection
from dkv.limits import MS, NEVER_US, SECOND
from dkv.messages.address import CONSENSUS
from dkv.messages.entries import MAX_COMMANDS_PER_ENTRY, MAX_ENTRY_BYTES
from dkv.messages.messages import Applied, Propose
from dkv_actors.gateway.answers import Answers
from dkv_actors.gateway.fair_queue import FairQueue
from dkv_actors.gateway.pending import (
    HOLD_US,
    TRANSIENT,
    PendingBatch,
    PendingRequest,
    PendingRequests,
)
from dkv_actors.gateway.turn import Turn

# the least has room for two values of a MiB
NEAR_WINDOW = 288
FAR_WINDOW = 2 * MAX_COMMANDS_PER_ENTRY
_COST_PER_MS = 32  # more than a node can do
FEW = 16  # with so few operations under way, a new batch starts at once
GATHER_US = 10 * MS  # otherwise it waits for those under way, but only so long after the last one
RENEWAL_PACE_US = 250 * MS  # for how long a gateway collects lease renewals


class ClientWrites:
    """While `is_waiting`, call `propose_waiting` at the end of each turn."""

    def __init__(
        self,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        fills: list[PendingRequest],
        counters: Counters,
    ) -> None:
        self._turn = turn
        self._pending_requests = pending_requests
        self._answers = answers
        self._fills = fills
        self._counters = counters
        self.is_waiting = False
        self._next: list[PendingRequest] = []  # the next batch
        # used: by `_next` and `_under_way`
        self._window = FAR_WINDOW
        self._used = 0
        self._under_way: dict[int, tuple[int, int]] = {}  # by number: cost, and when proposed
        self._queue: FairQueue[PendingRequest] = FairQueue(self._add_to_batch)
        self._renewals: list[PendingRequest] = []
        self._batch_us = self._renewals_us = self._check_us = 0  # when each is due

    def add(self, pending: PendingRequest) -> None:
        self.is_waiting = True
        if pending.operation.name == "renew":
            self._renewals.append(pending)
        elif self._used < self._window and not self._queue.flows:
            self._add_to_batch(pending)
        else:
            self._queue.add((pending.client, False), pending.account, pending, pending.cost)

    def _add_to_batch(self, pending: PendingRequest) -> int:
        self._next.append(pending)
        self._used += pending.cost
        return pending.cost

    def drop(self, clients: set[bytes]) -> None:
        """Close what connections that have ended have waiting."""
        self._queue.forget_debts(clients)
        for pending in self._waiting():
            if pending.client in clients and not pending.done:
                self._pending_requests.close(pending)

    def _waiting(self) -> list[PendingRequest]:
        queued = [each.item for flow in self._queue.flows.values() for each in flow]
        return self._renewals + self._next + queued

    # -- to consensus ----------------------------------------------------------------------------
    def propose_waiting(self) -> int:
        """Propose what may go now. Returns when to call this again if no letter comes."""
        now_us = self._turn.now.us
        has_leader = bool(self._turn.led.leader)
        if now_us >= self._check_us:
            self._check_us = now_us + HOLD_US
            self._drop_late()
        due_us = self._check_us
        if has_leader and self._renewals:
            if now_us >= self._renewals_us:
                self._renewals_us = now_us + RENEWAL_PACE_US
                for renewal in self._renewals:
                    self._queue.add((renewal.client, True), renewal.account, renewal, renewal.cost)
                self._renewals.clear()
            else:
                due_us = min(due_us, self._renewals_us)
        if self._queue.flows:
            self._queue.serve(self._window - self._used)
        if has_leader and self._next:
            is_loaded = self._pending_requests.count > FEW
            if is_loaded and self._under_way and now_us < self._batch_us:
                due_us = min(due_us, self._batch_us)
            else:
                self._batch_us = now_us + GATHER_US
                self._propose(self._take_next(), 0)
        self.is_waiting = bool(self._next or self._renewals or self._queue.flows)
        return due_us if self.is_waiting else NEVER_US

    def _take_next(self) -> list[PendingRequest]:
        writes = self._next
        self._next = []
        for pending in writes:
            self._used -= pending.cost
        return writes

    def _drop_late(self) -> None:
        """Answer waiting writes whose deadline has passed. A batch of which nothing is heard for a
        second may be lost, so it leaves the window."""
        self._answers.drop_late(self._waiting())
        self._renewals = [pending for pending in self._renewals if not pending.done]
        self._queue.keep(lambda pending: not pending.done)
        for pending in self._take_next():
            if not pending.done:
                self._add_to_batch(pending)
        for number, (_cost, since_us) in list(self._under_way.items()):
            if self._turn.now.us - since_us >= SECOND:
                self.release(number)

    def _propose(self, writes: list[PendingRequest], attempt: int) -> None:
        """Propose the writes that still need an answer. A batch has at most the cost and the bytes
        of an entry, or one request. Writes that need space have batches of their own, because only
        these are refused when a disk is nearly full."""
        now_us = self._turn.now.us
        writes = self._answers.drop_late(writes)
        while writes:
            grows = writes[0].traits.needs_space
            is_full = False
            members: list[PendingRequest] = []
            others: list[PendingRequest] = []
            requests: list[bytes] = []
            cost = size = count = deadline_us = 0
            for pending in writes:
                if members and not is_full:
                    is_full = cost + pending.cost > MAX_COMMANDS_PER_ENTRY
                    is_full |= size + pending.size > MAX_ENTRY_BYTES
                if is_full or pending.traits.needs_space != grows:
                    others.append(pending)
                    continue
                members.append(pending)
                requests.append(pending.packed)
                cost = cost + pending.cost
                size = size + pending.size
                count = count + pending.count
                deadline_us = max(deadline_us, pending.deadline_us)
            number = self._pending_requests.post(self, members, attempt, now_us)
            self._under_way[number] = cost, now_us
            self._used += cost
            self._counters.add("batches")
            self._counters.add("commands", count)
            ttl_ms = max((deadline_us - now_us) // MS, 1)
            msg = Propose(
                batch=number, ttl_ms=ttl_ms, round=0, needs_space=grows, requests=tuple(requests)
            )
            self._turn.out.append((CONSENSUS, msg))
            writes = others

    def retry(self, _number: int, batch: PendingBatch, waiting: list[PendingRequest]) -> None:
        """Propose again what has a session; the rest waits until its deadline. The old batch is
        kept, because its result may still come."""
        batch.retry_us = NEVER_US
        self._pending_requests.schedule(batch)
        again = [pending for pending in waiting if pending.may_repeat]
        if again:
            self._counters.add("proposed_again", len(again))
            self._propose(again, batch.attempt + 1)

    def release(self, number: int) -> None:
        """A batch is under way no more, so it leaves the window."""
        self._used -= self._under_way.pop(number, (0, 0))[0]

    def release_all(self) -> None:
        """The batches under way may be lost, with their leader. The next one may be far away."""
        self._window = FAR_WINDOW
        for number in list(self._under_way):
            self.release(number)

    # -- from consensus and the state machine ----------------------------------------------------
    def applied(self, msg: Applied) -> None:
        """Answer the requests of a batch. Also give each result to every pending retry of the same
        writes, whichever batch carried it. But the refusal of a whole request is only for the
        request that was refused: a retry may have had a better `lowest`, or come in time."""
        if msg.batch in self._under_way:
            cost, since_us = self._under_way.pop(msg.batch)
            self._used -= cost
            window = max((self._turn.now.us - since_us) // MS * _COST_PER_MS, NEAR_WINDOW)
            # The time of other batches includes a backlog, which must not make room for more.
            was_alone = cost <= FEW and not self._under_way and not self._queue.flows
            self._window = min(window, FAR_WINDOW if was_alone else self._window)
        batch = self._pending_requests.remove(msg.batch)
        members = batch.members if batch else []
        places = self._pending_requests.places
        for member, answer in zip(members, msg.responses, strict=False):
            if not member.done:
                member.ready_us = msg.received_us
                self._answer(member, answer)
            if member.place in places and not is_rejection(answer):
                for same in list(places[member.place]):
                    self._answer(same, answer)

    def _answer(self, pending: PendingRequest, answer: bytes) -> None:
        if pending.traits.reads and not has_errors(answer):
            self._pending_requests.close(pending)
            read = pending.as_read(answer)
            self._pending_requests.open(read)
            self._fills.append(read)
        else:
            self._answers.answer(pending, answer)

    def refused(self, batch: PendingBatch, code: Code) -> None:
        """Try writes of a session again if there was no leader. Also after other refusals if an
        earlier proposal may still be applied, because then the client cannot be told "refused"."""
        held: list[PendingRequest] = []
        for pending in batch.members:
            pending.refused += 1
            pending.refused_code = code
            pending.refused_words = ""
            if pending.done:
                continue
            if pending.may_repeat and (code in TRANSIENT or not pending.surely_not_applied):
                held.append(pending)
            else:
                self._answers.give_up(pending)
        if held:  # in a moment, or when a leader is known
            retry_us = self._turn.now.us + HOLD_US
            self._pending_requests.hold(self, held, retry_us, batch.attempt + 1)
