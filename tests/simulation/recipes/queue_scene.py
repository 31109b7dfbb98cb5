"""The setting of the work queue's scenarios: a node, a queue, and the processes that use it."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from typing import Any

from dkv._errors import request_error
from dkv._limits import MAX_SUB_REVISIONS, MAX_TXN_LIST_LENGTH, SECOND
from dkv._pause import begin_pause, encode_pause
from dkv.client import Code, Outcome, Page, Uncertain
from dkv.client._engine.grouping import Call
from dkv.recipes import AsyncJob, AsyncWorker, AsyncWorkQueue
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.version import Version
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import EPOCH_MS, World

Handler = Callable[[AsyncJob], Awaitable[object]]


class QueueScene:
    """A node, a queue, and the processes that use it.

    Attributes:
        started: The jobs that `record` has received, in order.
        start_times: When it has received them, in seconds.
    """

    def __init__(self, world: World, stack: ExitStack, name: str, options: dict[str, Any]) -> None:
        self.world = world
        self.name = name
        self.started: list[AsyncJob] = []
        self.start_times: list[float] = []
        self._stack = stack
        self._options = options
        self.operator = self.start_process("operator")
        self.kv = self.operator.kv
        self.run = self.operator.run
        self.queue = self.open_queue(self.operator)

    @property
    def now(self) -> float:
        """The Unix time."""
        return EPOCH_MS / 1_000 + self.world.now_us / SECOND

    @property
    def texts(self) -> list[str]:
        return [job.text for job in self.started]

    @property
    def numbers(self) -> list[int]:
        return [int(job.value) for job in self.started]

    @property
    def lease_count(self) -> int:
        return len(self.world.nodes["n1"].state.leases.by_id)

    @property
    def revision(self) -> int:
        return max(self.world.all_versions, default=0) // MAX_SUB_REVISIONS

    def start_process(self, name: str, clock_offset_s: float = 0) -> ClientProcess:
        process = self._stack.enter_context(ClientProcess(self.world, name))
        process.engine.wall_offset_s = clock_offset_s
        return process

    def open_queue(self, process: ClientProcess, **options: Any) -> AsyncWorkQueue:
        return AsyncWorkQueue(process.kv, self.name, **self._options | options)

    def put(self, value: str, **options: Any) -> str:
        return self.run(self.queue.put(value, **options))

    def claim(self) -> AsyncJob:
        job = self.run(self.queue.claim(timeout=0))
        assert job, "no job is available"
        return job

    def add_jobs(self, count: int, size: int = 0, first: int = 0, **options: Any) -> None:
        """Add jobs whose values are their numbers, padded to `size` bytes."""
        puts = [
            self.queue.put_operation(str(number).ljust(size), **options)
            for number in range(first, first + count)
        ]
        for start in range(0, count, MAX_TXN_LIST_LENGTH):
            self.run(self.kv.txn(then=puts[start : start + MAX_TXN_LIST_LENGTH]))

    def drain(self, queue: AsyncWorkQueue | None = None) -> list[str]:
        """Acknowledge all available jobs, and return their values."""
        texts = []
        while job := self.run((queue or self.queue).claim(timeout=0)):
            self.run(job.ack())
            texts.append(job.text)
        return texts

    async def record(self, job: AsyncJob) -> None:
        self.started.append(job)
        self.start_times.append(self.now)

    def start_worker(
        self,
        process: ClientProcess,
        concurrency: int = 1,
        handler: Handler | None = None,
        **options: Any,
    ) -> AsyncWorker:
        queue = self.open_queue(process, **options)
        worker = queue.worker(handler or self.record, concurrency=concurrency)
        process.start(worker.start())
        return worker

    def pause(self, duration: float | None = None, name: str = "q") -> None:
        pause = begin_pause(datetime.fromtimestamp(self.now, UTC), duration)
        self.run(self.kv.put(f"{name}/.pause", encode_pause(pause)))

    def mark_suspects(self, positions: slice) -> None:
        """Mark some jobs as interrupted twice."""
        for job in self.run(self.kv.page("q/.jobs/", keys_only=True)).items[positions]:
            self.run(self.kv.put(job.key.replace(b".jobs", b".attempts"), "+000"))

    def count(self, prefix: str = "") -> int:
        return self.run(self.kv.count(f"{self.name}/{prefix}"))

    def history(self, prefix: str = "") -> list[Version]:
        start = f"{self.name}/{prefix}".encode()
        return [each for each in self.world.all_versions.values() if each.key.startswith(start)]

    def restart_node(self, **settings: Any) -> None:
        self.world.kill("n1")
        node = self.world.nodes["n1"]
        node.spec = update_spec(node.spec, **settings)
        self.world.serve()

    def reach_quota(self, free_bytes: int = 0) -> None:
        """Lower the quota to the size of the data, or to a little more."""
        live_bytes = self.world.nodes["n1"].state.keys.usage.live_bytes
        self.restart_node(policy=StorageLimits(quota=live_bytes + free_bytes))

    def wait_for_starts(self, count: int, within_us: int = 30 * SECOND) -> None:
        self.world.run_until(lambda: len(self.started) >= count, within_us)

    def wait_until_drained(self, job_count: int, within_us: int = 30 * SECOND) -> None:
        """Check that every job is delivered once, and at its first attempt."""
        self.wait_for_starts(job_count, within_us)
        self.world.run(SECOND)
        assert self.count(".") == self.count(".idle/"), "keys are left in the drained queue"
        assert [job.attempt for job in self.started] == [1] * job_count


@contextmanager
def create_scene(
    seed: int, name: str = "q", level: int | None = None, **options: Any
) -> Iterator[QueueScene]:
    """Start a node, perhaps capped at a feature level. `options` are those of the queue."""
    world = World(seed, names=["n1"], traced=False)
    node = world.nodes["n1"]
    node.spec = update_spec(node.spec, max_feature_level=level)
    world.serve()
    with ExitStack() as stack:
        yield QueueScene(world, stack, name, options)


async def fail(_job: AsyncJob) -> None:
    raise ValueError("a secret")


async def hang(_job: AsyncJob) -> None:
    await asyncio.Event().wait()


def count_requests(process: ClientProcess, counts: Counter[str] | None = None) -> Counter[str]:
    """Count a process's operations by name, and all its messages as "message"."""
    counts = Counter() if counts is None else counts
    engine = process.engine
    begin, send = engine.begin, engine.send
    engine.begin = lambda call: (counts.update([call.name]), begin(call))[1]
    engine.send = lambda *args: (counts.update(["message"]), send(*args))[1]
    return counts


def record_reads(scene: QueueScene) -> list[Any]:
    """Collect the items that the operator's client receives."""
    items = []
    call = scene.kv._call

    async def record(*args):
        result = await call(*args)
        for each in result.results if isinstance(result, Outcome) else [result]:
            items.extend(each.items if isinstance(each, Page) else ())
        return result

    scene.kv._call = record
    return items


def intercept_write(
    process: ClientProcess,
    replacement: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]],
    skip: int = 0,
) -> None:
    """Hand the sending of one of a process's next conditional transactions to `replacement`."""
    txn = process.kv.txn

    async def intercept(when: Any = (), *args: Any, **options: Any) -> Any:
        nonlocal skip
        skip -= bool(when)
        if not when or skip >= 0:
            return await txn(when, *args, **options)
        process.kv.txn = txn
        return await replacement(lambda: txn(when, *args, **options))

    process.kv.txn = intercept


def time_out_write(
    process: ClientProcess,
    *,
    is_applied: bool = True,
    skip: int = 0,
    meanwhile: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0),
) -> None:
    """Let one conditional transaction raise `Uncertain`, while renewals still get through."""

    async def time_out(send: Callable[[], Awaitable[Any]]) -> None:
        if is_applied:
            await send()
        await meanwhile()
        raise Uncertain(Code.TIMEOUT, "timed out", "unknown")

    intercept_write(process, time_out, skip)


@contextmanager
def deny(process: ClientProcess, prefix: str, operation: str | None = None) -> Iterator[None]:
    """Reject the requests that name a prefix, or one kind of them, as for lack of permission."""
    engine: Any = process.engine
    begin = engine.begin

    def deny_or_begin(call: Call) -> None:
        if prefix.encode() in call.packed and operation in (None, call.name) and call.done:
            call.done(None, request_error(Code.DENIED, "denied", "no"))
        else:
            begin(call)

    engine.begin = deny_or_begin
    yield
    engine.begin = begin


@contextmanager
def expect_error(error_type: type[Exception], text: str = "") -> Iterator[None]:
    """Like `pytest.raises`, but it fails with an `AssertionError`, which detects a mutant."""
    try:
        yield
    except error_type as error:
        message = str(error)
    else:
        raise AssertionError(f"{error_type.__name__} was not raised")
    assert text in message
