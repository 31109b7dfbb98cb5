"""The one place where reads wait: for their index, for their turn, and for a client that is slow.

A request of 60 bytes may have an answer of a megabyte, and nobody knows before it is read. So a
read begins only while its connection has few unsent bytes (`UnsentResponses`), and an answer's size counts
as work of the turn.

Each connection has a queue for each kind of read. Users take turns, and so do the queues of a user.
So a read waits for one step of other users, and a get does not wait for a count of its own
connection. Gets are answered here. Every other queue is a job of the runner while it can go on.

A read that needs several steps collects its answer where `UnsentResponses` does not see it. So only a few
such reads go on at once. The others drop what their first step has found, and begin again later.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import chain, zip_longest
from typing import Any

from dkv.kv.reads.dispatch import decode_reads, execute_read
from dkv.kv.reads.get import RESPONSE_BYTES_PER_US, get
from dkv.kv.state import State
from dkv.kv.steps import STEP_US, TURN_WORK_US
from dkv.limits import MS, NEVER_US
from dkv.messages.address import GATEWAY
from dkv.messages.entries import Caller
from dkv.messages.messages import Read, ReadResponse
from dkv.protocol.ops import Get
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.unsent import UnsentResponses

_SWEEP_US = 20 * MS  # how often to search for passed deadlines, and for clients that have read on
_REQUEST_US = 10  # of work for each answer, mostly the gateway's
_LONG_READS_MAX = 64  # that go on at once; of one name a quarter
_GETS = ""  # the kind of gets from the present state; other kinds are names of operations

# The connection, the kind, and whether it needs an index: serializable reads wait for no entry.
_Queue = tuple[bytes, str, bool]
# The index, deadline in us, batch, place in the batch, the unanswered operations, and who asks.
_Waiting = tuple[int, int, int, int, tuple[Any, ...], Caller]


class ReadQueue:
    """`queues` is empty if no read waits. `keep_history` is called while a backup is being read."""

    def __init__(
        self, runner: JobRunner, unsent: UnsentResponses, keep_history: Callable[[], None]
    ) -> None:
        self._runner = runner
        self._unsent = unsent
        self._keep_history = keep_history
        self.queues: defaultdict[_Queue, deque[_Waiting]] = defaultdict(deque)
        # The queues that `serve` looks at, in their order. Full connections wait for `_sweep_us`.
        self._awake: dict[_Queue, deque[_Waiting]] = {}
        self._long: dict[_Queue, str] = {}  # those whose read may take several steps, with the name
        # `State.budget.spent_us` at the last get of each user. Empty unless a turn has left gets waiting.
        self._last_served: dict[str, int] = {}
        self._sweep_us = 0

    def __len__(self) -> int:
        return sum(map(len, self.queues.values()))

    def add(self, msg: Read) -> None:
        batch = msg.batch
        index = msg.index
        reads = msg.reads
        for place, (client, deadline_us, packed, caller) in enumerate(reads):
            ops = decode_reads(packed)
            kind = type(ops[0]).__name__
            if type(ops[0]) is Get and not ops[0].revision:
                kind = _GETS
            queue = client, kind, index > 0
            waiting = self._awake[queue] = self.queues[queue]
            waiting.append((index, deadline_us, batch, place, ops, caller))

    def forget(self, clients: frozenset[bytes]) -> None:
        """Drop the reads of these connections, without an answer."""
        for queue in [queue for queue in self.queues if queue[0] in clients]:
            self.queues.pop(queue).clear()
            self._runner.cancel(queue)

    def serve(self, applied: int) -> int:
        """Go on with the reads whose index is at most `applied` (-1: the state cannot be read yet).
        Returns when to call this again at the latest; call it also after each entry."""
        runner = self._runner
        queues = self.queues
        awake = self._awake
        if runner.now_us >= self._sweep_us:
            pause_us = _SWEEP_US + len(queues) * _REQUEST_US  # sweeps never take most of the time
            self._sweep_us = runner.now_us + pause_us if self._drop_late(applied) else 0
            awake.update(queues)
        ready: deque[_Queue] = deque()
        for queue, reads in list(awake.items()):
            if reads and reads[0][0] > applied:
                continue
            if not reads or (queue[1] and queue in runner) or self._unsent.is_full(queue[0]):
                del awake[queue]
            elif queue[1] == _GETS:
                ready.append(queue)
            else:
                user = self._unsent.principals.get(queue[0], "")
                runner.start(queue, partial(self._read_in_steps, queue), user)
        if ready:
            if self._last_served:
                ready = self._interleave_users(ready)
            self._get(ready, applied)
        if not ready:
            self._last_served.clear()
        return 0 if ready else self._sweep_us if queues else NEVER_US

    def _interleave_users(self, ready: deque[_Queue]) -> deque[_Queue]:
        """Return each user's first queue, then each one's second, and so on. The user that has
        waited longest begins, because one large answer can use up a turn."""
        by_user: defaultdict[str, list[_Queue]] = defaultdict(list)
        for queue in ready:
            by_user[self._unsent.principals.get(queue[0], "")].append(queue)
        users = sorted(by_user, key=lambda user: self._last_served.get(user, 0))
        rounds = zip_longest(*[by_user[user] for user in users])
        return deque(filter(None, chain.from_iterable(rounds)))

    def _get(self, ready: deque[_Queue], applied: int) -> None:
        """Answer one request of each queue in turn, until the turn's work is done. Queues that
        could go on stay in `ready`."""
        state = self._runner.state
        awake = self._awake
        end_us = state.budget.spent_us + TURN_WORK_US
        found: dict[int, tuple[list[int], list[bytes]]] = {}  # places and answers, by batch
        batch = left = 0
        while ready and state.budget.spent_us < end_us:
            queue = ready.popleft()
            reads = awake.pop(queue)  # to be the last in the next turn
            index, deadline_us, batch, place, ops, caller = reads.popleft()
            state.budget.charge(_REQUEST_US)
            self._last_served[self._unsent.principals.get(queue[0], "")] = state.budget.spent_us
            answer, left = get(state, ops, caller, end_us)
            if left:
                reads.appendleft((index, deadline_us, batch, place, ops[-left:], caller))
            if not reads:
                del self.queues[queue]
            else:
                awake[queue] = reads
                if reads[0][0] <= applied:
                    ready.append(queue)
            places, answers = found.setdefault(batch, ([], []))
            places.append(place)
            answers.append(answer)
        for found_batch, (places, answers) in found.items():
            lacks = left if found_batch == batch else 0
            msg = ReadResponse(
                batch=found_batch,
                indexes=tuple(places),
                responses=tuple(answers),
                applied_index=applied,
                remaining_gets=lacks,
            )
            self._runner.out.append((GATEWAY, msg))

    def _read_in_steps(self, queue: _Queue, state: State) -> Job:
        """Answer the reads of a queue, one after the other, until one has to wait."""
        runner = self._runner
        reads = self.queues[queue]
        while reads[0][0] <= state.applied_index and not self._unsent.is_full(queue[0]):
            _index, _deadline_us, batch, place, ops, caller = reads[0]
            if queue[1] == "Snapshot":
                self._keep_history()
            applied = state.applied_index
            steps = execute_read(state, ops[0], caller)
            try:
                next(steps)
            except StopIteration as end:
                answer: bytes = end.value
            else:
                if not self._may_be_long(queue):
                    steps = execute_read(state, ops[0], caller)  # this frees what was found
                    while not self._may_be_long(queue):
                        yield runner.now_us + len(runner) * STEP_US // 4
                    continue
                yield None
                answer = yield from steps
            self._long.pop(queue, "")
            state.budget.charge(len(answer) // RESPONSE_BYTES_PER_US)
            runner.out.append((GATEWAY, ReadResponse(batch, (place,), (answer,), applied)))
            reads.popleft()
            if not reads:
                del self.queues[queue]
                return
            yield None
        self._awake[queue] = reads

    def _may_be_long(self, queue: _Queue) -> bool:
        """Whether this queue has a place among the long reads, or gets one now."""
        self._long = {each: name for each, name in self._long.items() if each in self._runner}
        name = self._unsent.principals.get(queue[0], "")
        names = list(self._long.values())
        if len(names) < _LONG_READS_MAX and (not name or names.count(name) < _LONG_READS_MAX // 4):
            self._long[queue] = name
        return queue in self._long

    def _drop_late(self, applied: int) -> bool:
        """Tell the gateway of the reads whose deadline has passed. Returns whether all of them
        fitted into this turn."""
        runner = self._runner
        now_us = self._runner.now_us
        late: defaultdict[int, list[int]] = defaultdict(list)  # places, by batch
        room = TURN_WORK_US // _REQUEST_US
        for queue, reads in list(self.queues.items()):
            if not room or min([read[1] for read in reads]) > now_us:
                continue
            if reads[0][1] <= now_us:
                runner.cancel(queue)
            for _ in range(len(reads)):
                _index, deadline_us, batch, place, _ops, _caller = read = reads.popleft()
                if deadline_us > now_us or not room:
                    reads.append(read)
                else:
                    late[batch].append(place)
                    room -= 1
            if not reads:
                del self.queues[queue]
        for batch, places in late.items():
            runner.out.append((GATEWAY, ReadResponse(batch, tuple(places), (), applied)))
        return room > 0
