"""Has reads confirmed by a leader and read by the state machine, and sends the answers.

The linearizable reads of a turn are one batch with one `ReadIndex`. Batches do not wait for each
other. `ReadIndexResponse` brings an index that covers every entry that was committed before the batch began.

One rule keeps reads from being stale: **an answer leaves only when the index of its batch is known,
and the state that gave it had applied that index.** Such a state holds only committed entries, and
all that were committed before the request arrived. So it was the cluster's state at some moment
between the request and its reply, whether it was read before the confirmation or after it.

So a leader reads a lone get while its round is under way, and again if the state proves too old.
Everything else is read once, after the confirmation: an answer that waits here is memory that
`UnsentResponses` does not see, and a follower's state is often too old.
"""

from collections.abc import Callable

from dkv.errors import Code
from dkv.messages.address import CONSENSUS, MACHINE
from dkv.messages.messages import (
    CancelReads,
    ClientRead,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
)
from dkv_actors.gateway.answers import Answers
from dkv_actors.gateway.pending import (
    HOLD_US,
    TRANSIENT,
    PendingBatch,
    PendingRequest,
    PendingRequests,
)
from dkv_actors.gateway.readiness import ReadinessProbe
from dkv_actors.gateway.turn import Turn
from dkv_actors.gateway.watches import ClientWatches

_BUSY = "this connection waits for other large or long replies: read them, or ask for less at once"


class _Reading:
    """A batch at the state machine. `reads` have no answer yet, by place. `index` is None until it
    is confirmed; so long the answer is `held`."""

    __slots__ = ("held", "index", "reads")

    def __init__(self, reads: list[PendingRequest], index: int | None) -> None:
        self.reads = dict(enumerate(reads))
        self.index = index
        self.held: ReadResponse | None = None


class ClientReads:
    """`new` are the linearizable reads of this turn. `ready` are those that need no index:
    serializable ones, and the reads of a transaction that this node has applied. If there are any,
    call `send` before the turn ends. `go_on` takes a request whose confirmation has ended."""

    def __init__(
        self,
        node: str,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        watches: ClientWatches,
        probe: ReadinessProbe,
        go_on: Callable[[PendingRequest], None],
    ) -> None:
        self._node = node
        self._turn = turn
        self._watches = watches
        self._probe = probe
        self._pending_requests = pending_requests
        self._answers = answers
        self._go_on = go_on
        self.new: list[PendingRequest] = []
        self.ready: list[PendingRequest] = []
        self._attempt = 0  # the highest among `new`
        self._reading: dict[int, _Reading] = {}  # by batch
        self._early = 0  # the last batch that was read before its confirmation

    def drop(self, clients: set[bytes]) -> None:
        """Close what connections that have ended have waiting here or at the state machine."""
        self.send()
        is_any = False
        for number, reading in list(self._reading.items()):
            for place in [at for at, p in reading.reads.items() if p.client in clients]:
                is_any = True
                pending = reading.reads.pop(place)
                if not pending.done:
                    self._pending_requests.close(pending)
            if not reading.reads:
                del self._reading[number]
        if is_any:
            self._turn.out.append((MACHINE, CancelReads(frozenset(clients))))

    # -- to consensus and the state machine ------------------------------------------------------
    def send(self) -> None:
        turn = self._turn
        reads = self.new
        if self.ready:
            self._read(self._pending_requests.draw(), self.ready, 0)
            self.ready.clear()
        if not reads:
            return
        number = self._pending_requests.post(self, reads, self._attempt, turn.now.us)
        turn.out.append((CONSENSUS, ReadIndex(batch=number, term=0)))
        is_lone_get = len(reads) == 1 and reads[0].names == ["get"] and not self._attempt
        self.new = []
        self._attempt = 0
        if is_lone_get and turn.led.leader == self._node:
            early = self._reading.get(self._early)
            if early is not None and early.index is None:
                if self._pending_requests.batches.get(self._early):
                    return  # one answer at most waits here
                del self._reading[self._early]  # refused, asked for again, or late
            self._early = number
            self._read(number, reads, None)

    def _read(self, number: int, reads: list[PendingRequest], index: int | None) -> None:
        self._reading[number] = _Reading(reads, index)
        self._turn.out.append(
            (
                MACHINE,
                Read(
                    batch=number,
                    index=index or 0,
                    reads=tuple(
                        [
                            ClientRead(p.client, p.deadline_us, p.packed, p.principal.caller)
                            for p in reads
                        ]
                    ),
                ),
            )
        )

    def retry(self, number: int, batch: PendingBatch, waiting: list[PendingRequest]) -> None:
        self._pending_requests.remove(number)
        self.new += waiting
        self._attempt = max(self._attempt, batch.attempt + 1)

    # -- from consensus and the state machine ----------------------------------------------------
    def confirmed(self, msg: ReadIndexResponse) -> None:
        batch = self._pending_requests.remove(msg.batch, self)
        if batch is None:
            self._probe.answered(msg, self._turn)
            return
        for pending in batch.members:
            pending.ready_us = self._turn.now.us
        early = self._reading.get(msg.batch)
        if early is not None:
            early.index = msg.index
            if early.held is not None:
                self.answered(early.held)
        elif reads := [pending for pending in batch.members if not pending.done]:
            self._read(msg.batch, reads, msg.index)

    def refused(self, batch: PendingBatch, code: Code) -> None:
        """Try again if there was no leader."""
        held = [pending for pending in batch.members if not pending.done]
        for pending in held:
            pending.refused_code = code
            pending.refused_words = ""
            if code not in TRANSIENT:
                self._answers.give_up(pending)
        if code in TRANSIENT:
            retry_us = self._turn.now.us + HOLD_US
            self._pending_requests.hold(self, held, retry_us, batch.attempt + 1)

    def answered(self, msg: ReadResponse) -> None:
        number = msg.batch
        places = msg.indexes
        answers = msg.responses
        applied = msg.applied_index
        left = msg.remaining_gets
        reading = self._reading.get(number)
        if reading is None:
            self._watches.answered(msg)
            self._probe.answered(msg, self._turn)
            return
        reads = reading.reads
        index = reading.index
        if index is None:
            reading.held = msg
            return
        for at, place in enumerate(places):
            pending = reads.pop(place, None)
            if pending is None or pending.done:
                continue
            if not answers:
                if applied >= index:
                    pending.refused_code = Code.BUSY
                    pending.refused_words = _BUSY
                self._answers.give_up(pending)
            elif applied < index:
                self._read(self._pending_requests.draw(), [pending], index)
            elif pending.confirms is not None:
                self._pending_requests.close(pending)
                pending.confirms.is_confirmed = True
                self._go_on(pending.confirms)
            elif left and place == places[-1]:
                self._answers.answer_first(pending, answers[at], left)
                reads[place] = pending
            else:
                self._answers.answer(pending, answers[at])
        if not reads:
            del self._reading[number]
