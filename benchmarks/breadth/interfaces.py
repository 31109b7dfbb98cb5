"""Runs one feature through one interface, and times it."""

import asyncio
import inspect
import resource
import shlex
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from itertools import islice
from typing import Any, NamedTuple

from benchmarks.breadth.scene import DkvScene, Scene
from benchmarks.harness import machine
from benchmarks.harness.closed_loop import RunFailedError
from dkv import AsyncClient, recipes

PROGRAMS = {
    "dkvctl": [sys.executable, "-c", "from dkv_cli.ctl.main import main; main()"],
    "dkv": [sys.executable, "-m", "dkv_cli.node.main"],
}
_UNHEALTHY = 8  # The exit code of a check that has found a problem.


class Sample(NamedTuple):
    """The wall time of one run, and the CPU time of its clients and of its servers."""

    wall_ms: float
    client_ms: float
    server_ms: float


class First(NamedTuple):
    """The first events of a watch, as the result of a call."""

    events: int
    watch: Any


def measure(scene: Scene, run: Callable[[], object]) -> Sample:
    def read_clocks_s() -> tuple[float, float, float]:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        clients_s = time.process_time() + children.ru_utime + children.ru_stime
        return time.perf_counter(), clients_s, machine.cpu_s(*scene.pids)

    before = read_clocks_s()
    run()
    return Sample(*((new - old) * 1e3 for new, old in zip(read_clocks_s(), before, strict=True)))


def run_command(scene: Scene, line: str) -> None:
    """Run a command line, in which `{name}` stands for a mark, and discard its output."""
    program, *arguments = shlex.split(line.format_map(scene.marks))
    result = subprocess.run(
        [*PROGRAMS.get(program, [program]), *arguments],
        cwd=scene.directory,
        env=scene.environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    )
    if result.returncode not in (0, _UNHEALTHY):
        raise RunFailedError(f"`{line}` has exited with {result.returncode}: {result.stderr}")


def recipe(kind: str, kv: Any, *arguments: Any, **options: Any) -> Any:
    """Create the recipe of this kind for a blocking or an asynchronous client."""
    prefix = "Async" if isinstance(kv, AsyncClient) else ""
    return getattr(recipes, prefix + kind)(kv, *arguments, **options)


def finish(result: Any) -> None:
    """Complete a blocking call: exhaust an iterator, or enter and leave a block."""
    if isinstance(result, First):
        with result.watch as events:
            finish(islice(events, result.events))
    elif isinstance(result, Iterator):
        assert sum(1 for _ in result), "the result is empty"
    elif isinstance(result, AbstractContextManager):
        with result:
            pass


async def _finish_async(result: Any) -> None:
    if isinstance(result, First):
        async with result.watch as events:
            for _ in range(result.events):
                await anext(events)
    elif isinstance(result, AsyncIterator):
        assert [None async for _ in result], "the result is empty"
    elif isinstance(result, AbstractAsyncContextManager):
        async with result:
            pass
    else:
        assert inspect.isawaitable(result), result
        await result


class PythonClients:
    """Times the same expression with `Client` and with `AsyncClient`, once they are connected."""

    def __init__(self, scene: DkvScene) -> None:
        self._scene = scene
        self._runner = scene.stack.enter_context(asyncio.Runner())
        self._async_kv = scene.cluster.async_client()
        scene.stack.callback(lambda: self._runner.run(self._async_kv.close()))

    def measure_blocking(self, call: Callable[[Any, Scene], object]) -> Sample:
        kv = self._scene.kv
        kv.get("connect")
        return measure(self._scene, lambda: finish(call(kv, self._scene)))

    def measure_async(self, call: Callable[[Any, Scene], object]) -> Sample:
        async def run() -> None:
            await _finish_async(call(self._async_kv, self._scene))

        self._runner.run(self._async_kv.get("connect"))
        return measure(self._scene, lambda: self._runner.run(run()))
