"""Queues reads until their read index is applied, and serves them fairly and with backpressure.

The reads come from the gateway. So that they do not hold up other work, they may charge only
`TURN_WORK_US` to `State.budget` in one turn.

Backpressure: a 60-byte request can have a one-megabyte response, and the size is unknown in
advance. A read therefore starts only while its connection has little unsent data. A large response
also costs more of the budget, which limits how much data one turn can produce.

Fairness: each connection has one queue per operation type, so a `get` never waits behind a slow
`list`. Users are served round-robin, and so are the queues of one user. `get` operations at the
current revision are served directly. Every other queue is served by a job.

Memory: a *long read*, which needs several steps, builds up a response that is not yet counted as
unsent data. Only a few long reads may therefore run at once. A read turns out to be long when its
first step does not finish it. If no slot is free then, it discards that work and starts over later.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import chain, zip_longest
from typing import cast

from msgspec import Struct

from dkv._limits import MS, NEVER_US
from dkv._protocol.ops import Get, Snapshot
from dkv._protocol.schema import Operation
from dkv_actors.core.kv.reads.backup import reject_expired_backup
from dkv_actors.core.kv.reads.dispatch import decode_reads, execute_read
from dkv_actors.core.kv.reads.get import RESPONSE_BYTES_PER_US, get
from dkv_actors.core.kv.reads.txn import Fill
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import STEP_US, TURN_WORK_US
from dkv_actors.core.messages.address import GATEWAY
from dkv_actors.core.messages.messages import Backpressure, Read, ReadResponse
from dkv_actors.core.messages.payloads import Caller
from dkv_actors.state_machine.job_runner import Job, JobRunner

# How often all queues are swept for expired reads.
_SWEEP_INTERVAL_US = 20 * MS
# The fixed cost of a response, most of which is incurred in the gateway.
_REQUEST_US = 10
_MAX_LONG_READS = 64
_MAX_LONG_READS_PER_USER = _MAX_LONG_READS // 4


class _QueueId(Struct, frozen=True, gc=False, cache_hash=True):
    """Identifies a queue, and is also the name of its job.

    Attributes:
        client: The id of the connection.
        principal: The user who is charged for the reads.
        op_type: The type of the operations, or None for `get` operations at the current revision.
        has_read_index: Whether the reads must wait for a log index. Serializable reads need not,
            so they get a separate queue.
    """

    client: bytes
    principal: str
    op_type: type | None
    has_read_index: bool


class _PendingRead(Struct, gc=False):
    """A client request that awaits its response.

    Attributes:
        read_index: The log index that must be applied first.
        deadline_us: When the request times out.
        batch: The number of the gateway's `Read` message.
        batch_index: The request's position in that message.
        ops: The operations that remain. There is only one, unless they are `get` operations at the
            current revision. `Fill` is an internal operation that adds the results of a
            transaction's reads to its response, after its writes have been applied.
        caller: The sender.
    """

    read_index: int
    deadline_us: int
    batch: int
    batch_index: int
    ops: tuple[Operation | Fill, ...]
    caller: Caller


class ReadQueue:
    """The pending reads of all connections. Responses go to the runner's outbox.

    Args:
        runner: Provides the state and runs the jobs.
        track_backup: Called with the connection and the request for every part of a backup, so
            that the history which the backup needs is kept. It returns False if that has failed.

    Attributes:
        queues: The non-empty queues.
    """

    def __init__(
        self, runner: JobRunner, track_backup: Callable[[bytes, Snapshot], bool], txn_ops_max: int
    ) -> None:
        self._txn_ops_max = txn_ops_max
        self._runner = runner
        self._backpressure = Backpressure()
        self._track_backup = track_backup
        self.queues: defaultdict[_QueueId, deque[_PendingRead]] = defaultdict(deque)
        # The queues that `serve` examines, in round-robin order. The queues of congested
        # connections are left out until their backpressure is lifted, or until the next sweep.
        self._active: dict[_QueueId, deque[_PendingRead]] = {}
        # The user of each queue that holds a slot for a long read.
        self._long_reads: dict[_QueueId, str] = {}
        # The value of `budget.spent_us` at each user's most recent `get`. That counter only grows,
        # so the user with the lowest value was served least recently. The values are cleared once
        # all `get` operations that are ready have been served.
        self._last_served: dict[str, int] = {}
        self._next_sweep_us = 0

    def __len__(self) -> int:
        return sum(map(len, self.queues.values()))

    def add(self, msg: Read) -> None:
        """Queue a batch of reads from the gateway."""
        for batch_index, read in enumerate(msg.reads):
            ops = decode_reads(read.ops)
            op = ops[0]
            is_current_get = type(op) is Get and not op.revision
            queue_id = _QueueId(
                read.client, read.principal, None if is_current_get else type(op), msg.index > 0
            )
            queue = self.queues[queue_id]
            queue.append(
                _PendingRead(msg.index, read.deadline_us, msg.batch, batch_index, ops, read.caller)
            )
            self._active[queue_id] = queue

    def cancel(self, clients: frozenset[bytes]) -> None:
        """Drop all reads of the given connections without responding."""
        for queue_id in list(self.queues):
            if queue_id.client in clients:
                self.queues.pop(queue_id).clear()
                self._runner.cancel(queue_id)

    def serve(self, applied_index: int) -> int:
        """Serve or schedule the reads that can proceed. Call this whenever entries were applied.

        Args:
            applied_index: The last applied log index, or -1 if the state cannot be read yet.

        Returns:
            The time by which to call this method again, in microseconds.
        """
        runner = self._runner
        if runner.now_us >= self._next_sweep_us:
            self._sweep(applied_index)
        ready: deque[_QueueId] = deque()
        for queue_id, queue in list(self._active.items()):
            if queue and queue[0].read_index > applied_index:
                continue
            has_job = queue_id.op_type is not None and queue_id in runner
            if not queue or has_job or self._is_paused(queue_id):
                del self._active[queue_id]
            elif queue_id.op_type is None:
                ready.append(queue_id)
            else:
                runner.start(queue_id, partial(self._read_in_steps, queue_id), queue_id.principal)
        if ready:
            if self._last_served:
                ready = self._interleave_users(ready)
            self._serve_gets(ready, applied_index)
            if ready:
                return 0
        self._last_served.clear()
        return self._next_sweep_us if self.queues else NEVER_US

    def set_backpressure(self, msg: Backpressure) -> None:
        """Replace the set of paused clients, and resume those that are no longer in it."""
        previous = self._backpressure
        self._backpressure = msg
        if (
            previous.everyone
            or previous.clients - msg.clients
            or previous.principals - msg.principals
        ):
            self._active.update(self.queues)

    def _is_paused(self, queue_id: _QueueId) -> bool:
        return self._backpressure.applies_to(queue_id.client, queue_id.principal)

    def _interleave_users(self, ready: deque[_QueueId]) -> deque[_QueueId]:
        """Order the queues round-robin by user.

        The least recently served user goes first, because one large response can use up a turn.
        """
        by_user: defaultdict[str, list[_QueueId]] = defaultdict(list)
        for queue_id in ready:
            by_user[queue_id.principal].append(queue_id)
        users = sorted(by_user, key=lambda user: self._last_served.get(user, 0))
        rounds = zip_longest(*[by_user[user] for user in users])
        return deque(filter(None, chain.from_iterable(rounds)))

    def _serve_gets(self, ready: deque[_QueueId], applied_index: int) -> None:
        """Serve the queues round-robin within the turn's budget, leaving the backlog in `ready`."""
        state = self._runner.state
        budget = state.budget
        limit_us = budget.spent_us + TURN_WORK_US
        # The responses by batch, and then by position in the batch.
        responses_by_batch: dict[int, dict[int, bytes]] = {}
        last_batch = 0
        remaining_gets = 0
        while ready and budget.spent_us < limit_us:
            queue_id = ready.popleft()
            # Removing and reinserting the queue makes it the last one in the next turn.
            queue = self._active.pop(queue_id)
            read = queue[0]
            budget.charge(_REQUEST_US)
            self._last_served[queue_id.principal] = budget.spent_us
            gets = cast("tuple[Get, ...]", read.ops)
            response, remaining_gets = get(state, gets, read.caller, limit_us)
            responses_by_batch.setdefault(read.batch, {})[read.batch_index] = response
            last_batch = read.batch
            if remaining_gets:
                read.ops = gets[-remaining_gets:]
            else:
                queue.popleft()
            if queue:
                self._active[queue_id] = queue
                if queue[0].read_index <= applied_index:
                    ready.append(queue_id)
            else:
                del self.queues[queue_id]
        for batch, responses in responses_by_batch.items():
            msg = ReadResponse(
                batch=batch,
                indexes=tuple(responses),
                responses=tuple(responses.values()),
                applied_index=applied_index,
                # Only the request that exhausted the budget can be incomplete.
                remaining_gets=remaining_gets if batch == last_batch else 0,
            )
            self._runner.outbox.append((GATEWAY, msg))

    def _read_in_steps(self, queue_id: _QueueId, state: State) -> Job:
        """Serve a queue's reads in order, until the queue is empty or its next read must wait."""
        runner = self._runner
        queue = self.queues[queue_id]
        while True:
            read = queue[0]
            applied_index = state.applied_index
            if read.read_index > applied_index or self._is_paused(queue_id):
                self._active[queue_id] = queue
                return
            op = read.ops[0]
            if isinstance(op, Snapshot) and not self._track_backup(queue_id.client, op):
                steps = reject_expired_backup(state)
            else:
                steps = execute_read(state, op, read.caller, self._txn_ops_max)
            try:
                next(steps)
            except StopIteration as stop:
                response: bytes = stop.value
            else:
                if not self._acquire_long_read_slot(queue_id):
                    # Free the partial result, and poll for a slot. The interval grows with the
                    # number of jobs, so that many waiting jobs do not use up the CPU by polling.
                    steps.close()
                    while not self._acquire_long_read_slot(queue_id):
                        yield runner.now_us + len(runner) * STEP_US // 4
                    continue
                yield None
                response = yield from steps
            self._long_reads.pop(queue_id, None)
            state.budget.charge(len(response) // RESPONSE_BYTES_PER_US)
            msg = ReadResponse(
                batch=read.batch,
                indexes=(read.batch_index,),
                responses=(response,),
                applied_index=applied_index,
            )
            runner.outbox.append((GATEWAY, msg))
            queue.popleft()
            if not queue:
                del self.queues[queue_id]
                return
            yield None

    def _acquire_long_read_slot(self, queue_id: _QueueId) -> bool:
        """Try to take a slot for a long read, and return whether the queue now holds one."""
        # Reclaim the slots of cancelled jobs.
        self._long_reads = {
            holder: user for holder, user in self._long_reads.items() if holder in self._runner
        }
        user = queue_id.principal
        users = list(self._long_reads.values())
        is_below_user_limit = not user or users.count(user) < _MAX_LONG_READS_PER_USER
        if len(users) < _MAX_LONG_READS and is_below_user_limit:
            self._long_reads[queue_id] = user
        return queue_id in self._long_reads

    def _sweep(self, applied_index: int) -> None:
        # The interval grows with the number of queues, so that sweeps never dominate the CPU time.
        interval_us = _SWEEP_INTERVAL_US + len(self.queues) * _REQUEST_US
        is_complete = self._drop_expired(applied_index)
        self._next_sweep_us = self._runner.now_us + interval_us if is_complete else 0
        self._active.update(self.queues)

    def _drop_expired(self, applied_index: int) -> bool:
        """Report timed-out reads to the gateway. Return False if more may need another turn."""
        runner = self._runner
        now_us = runner.now_us
        expired_by_batch: defaultdict[int, list[int]] = defaultdict(list)
        capacity = TURN_WORK_US // _REQUEST_US
        for queue_id, queue in list(self.queues.items()):
            if not capacity or all(read.deadline_us > now_us for read in queue):
                continue
            if queue[0].deadline_us <= now_us:
                runner.cancel(queue_id)
            # Filter in place, because a running job holds a reference to the queue.
            for _ in range(len(queue)):
                read = queue.popleft()
                if read.deadline_us > now_us or not capacity:
                    queue.append(read)
                else:
                    expired_by_batch[read.batch].append(read.batch_index)
                    capacity -= 1
            if not queue:
                del self.queues[queue_id]
        for batch, indexes in expired_by_batch.items():
            msg = ReadResponse(
                batch=batch, indexes=tuple(indexes), responses=(), applied_index=applied_index
            )
            runner.outbox.append((GATEWAY, msg))
        return capacity > 0
