"""The other queues, through their public APIs. `systems.PEERS` states their settings."""

import asyncio
import logging
import multiprocessing
import os
import struct
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import asyncpg
import pgqueuer
import procrastinate
import redis
import rq

from benchmarks.queues.library import Library, Put, Start, Worker, create_job

_NAME = "benchmark"
_MAX_POOL_SIZE = 10
_PGQUEUER_BATCH_SIZE = 10  # Its default.
_START = struct.Struct("dd")


def _run_as_task(run: Callable[[], Coroutine[Any, Any, None]]) -> Worker:
    tasks: list[asyncio.Task[None]] = []

    async def start() -> None:
        tasks.append(asyncio.create_task(run()))

    async def stop() -> None:
        tasks[0].cancel()
        with suppress(asyncio.CancelledError):
            await tasks[0]

    return Worker(start, stop)


class Pgqueuer(Library):
    async def prepare(self, backlog: int) -> None:
        queries = await self._connect()
        if not await queries.has_table("pgqueuer"):
            await queries.install()
        await queries.driver.execute("TRUNCATE pgqueuer, pgqueuer_log")
        if backlog:
            jobs = [create_job().encode()] * backlog
            await queries.enqueue([_NAME] * backlog, jobs, [0] * backlog)
            await queries.driver.execute("ANALYZE pgqueuer")

    async def create_producer(self, slots: int) -> Put:
        if slots == 1:
            queries = await self._connect()
        else:
            size = min(slots, _MAX_POOL_SIZE)
            pool = await asyncpg.create_pool(self._server, min_size=size, max_size=size)
            self._stack.callback(pool.terminate)
            queries = pgqueuer.Queries(pgqueuer.AsyncpgPoolDriver(pool))
        return lambda value: queries.enqueue(_NAME, value.encode())

    async def create_worker(self, slots: int) -> Worker:
        manager = pgqueuer.QueueManager(await self._connect())

        @manager.entrypoint(_NAME)
        async def handle(job: pgqueuer.Job) -> None:
            self._record(job.payload)

        slots = max(slots, 2)  # It demands room for two batches.
        batch_size = min(slots // 2, _PGQUEUER_BATCH_SIZE)
        return _run_as_task(partial(manager.run, batch_size=batch_size, max_concurrent_tasks=slots))

    async def _connect(self) -> pgqueuer.Queries:
        connection = await asyncpg.connect(self._server)
        self._stack.callback(connection.terminate)
        return pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))


class Procrastinate(Library):
    async def prepare(self, backlog: int) -> None:
        logging.getLogger("procrastinate").setLevel(logging.ERROR)
        app = await self._connect(1)
        if not await app.check_connection_async():
            await app.schema_manager.apply_schema_async()
        await app.connector.execute_query_async("TRUNCATE procrastinate_jobs CASCADE")
        if backlog:
            await app.tasks[_NAME].batch_defer_async(*[{"value": create_job()}] * backlog)
            await app.connector.execute_query_async("ANALYZE procrastinate_jobs")

    async def create_producer(self, slots: int) -> Put:
        task = (await self._connect(slots)).tasks[_NAME]
        return lambda value: task.defer_async(value=value)

    async def create_worker(self, slots: int) -> Worker:
        run = (await self._connect(slots)).run_worker_async
        return _run_as_task(partial(run, concurrency=slots, install_signal_handlers=False))

    async def _connect(self, slots: int) -> procrastinate.App:
        size = min(slots, _MAX_POOL_SIZE)
        connector = procrastinate.PsycopgConnector(
            conninfo=self._server, min_size=size, max_size=size
        )
        app = procrastinate.App(connector=connector)

        @app.task(name=_NAME)
        async def handle(value: str) -> None:
            self._record(value)

        return await self._stack.enter_async_context(app.open_async())


def handle_rq_job(pipe: int, value: str) -> None:
    os.write(pipe, _START.pack(time.monotonic(), float(value)))


class Rq(Library):
    """Each worker is a process, which reports the calls of its handler through a pipe."""

    async def prepare(self, backlog: int) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        self._stack.callback(os.close, self._reader)
        self._stack.callback(os.close, self._writer)
        self._worker_count = 0
        self._queue = queue = self._connect()
        queue.connection.flushall()
        arguments = self._writer, create_job()
        queue.enqueue_many(
            [queue.prepare_data(handle_rq_job, arguments, result_ttl=0) for _ in range(backlog)]
        )

    def read_starts(self) -> list[Start]:
        with suppress(BlockingIOError):
            reports = os.read(self._reader, 4_096 * _START.size)
            self._starts += map(Start._make, _START.iter_unpack(reports))
        return self._starts

    async def create_producer(self, slots: int) -> Put:
        enqueue = partial(self._connect().enqueue, handle_rq_job, self._writer, result_ttl=0)
        threads = self._stack.enter_context(ThreadPoolExecutor(slots))
        return partial(asyncio.get_running_loop().run_in_executor, threads, enqueue)

    async def create_worker(self, slots: int) -> Worker:
        assert slots == 1
        context = multiprocessing.get_context("fork")
        may_start = context.Event()
        process = context.Process(target=self._work, args=[may_start.wait])
        process.start()
        self._worker_count += 1
        self._stack.callback(process.join)
        self._stack.callback(process.kill)

        async def start() -> None:
            may_start.set()
            while rq.Worker.count(connection=self._queue.connection) < self._worker_count:
                assert process.is_alive(), "a worker of RQ has exited"
                await asyncio.sleep(0.05)

        async def stop() -> None:
            process.kill()

        return Worker(start, stop)

    def _work(self, wait_for_start: Callable[[], object]) -> None:
        queue = self._connect()
        worker = rq.SimpleWorker([queue], connection=queue.connection)
        wait_for_start()
        worker.work(logging_level="ERROR")

    def _connect(self) -> rq.Queue:
        return rq.Queue(connection=self._stack.enter_context(redis.Redis(**self._server)))
