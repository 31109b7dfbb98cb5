"""Counts the Python calls that three real nodes make for one client's put, and for its get.

    python -m tests.performance.calls [--top 40]

A call is a Python function that is entered: also a property, a lambda, the `__new__`
of a named tuple, a comprehension (before Python 3.12), or a generator that is resumed.

Timers would make the count depend on the machine's speed. So during the count the nodes' clock
advances by one millisecond per operation, which is about what an operation takes. Heartbeats and
other periodic work are included at that rate. Two threads wake by the real clock, and no request
passes through them, so they are not counted: the main thread and the authenticator.
"""

import argparse
import json
import mmap
import os
import runpy
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType

from dkv.actors.net.authenticator import ZapHandler
from tests.system.real.cluster import Cluster

_OPERATIONS = 1_000
_WARMUP = 1_200  # operations; what came before them has effects for a second
_KEYS = 100
_OPERATION_NS = 1_000_000
_SLOWED = 1_000  # the clock also creeps on by itself, so that no operation waits for ever

Calls = dict[str, dict[str, float]]  # node → function → calls per operation


def _clock_in(file: Path) -> memoryview:
    """Return two numbers that all processes share: when the count began (monotonic ns; 0: not yet),
    and how many operations have begun since."""
    with file.open("r+b") as opened:
        return memoryview(mmap.mmap(opened.fileno(), 0)).cast("q")


def run_node() -> None:
    """Run a node that counts its calls, and tells the counts to whoever connects. The first
    argument is the clock's file."""
    clock, real_ns = _clock_in(Path(sys.argv.pop(1))), time.monotonic_ns
    counts: Counter[CodeType] = Counter()

    def monotonic_ns() -> int:
        began_ns = clock[0]
        if not began_ns:
            return real_ns()
        return began_ns + clock[1] * _OPERATION_NS + max(real_ns() - began_ns, 0) // _SLOWED

    def count(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_code.co_filename != __file__:
            counts[frame.f_code] += 1

    def begin_thread(*_event: object) -> None:
        sys.setprofile(None if isinstance(threading.current_thread(), ZapHandler) else count)

    def tell() -> None:
        while True:
            with door.accept()[0] as line:
                told: Counter[str] = Counter()
                for code, calls in dict(counts).items():
                    file = code.co_filename.removeprefix(f"{os.getcwd()}/")
                    told[f"{file.rpartition('site-packages/')[2]}:{code.co_qualname}"] += calls
                line.sendall(json.dumps(told).encode())

    door = socket.create_server(f"\0dkv-calls-{os.getpid()}", family=socket.AF_UNIX)
    threading.Thread(target=tell, daemon=True).start()
    time.monotonic_ns = monotonic_ns
    threading.setprofile(begin_thread)
    runpy.run_module("dkv.cli.node.main", run_name="__main__")


class _Counting(Cluster):
    def launcher(self, name: str) -> list[str]:
        program = "from tests.performance.calls import run_node; run_node()"
        return [sys.executable, "-c", program, str(self.folder / "clock")]

    def counts(self) -> dict[str, Counter[str]]:
        found = {}
        for name, process in self.processes.items():
            with socket.socket(socket.AF_UNIX) as line:
                line.connect(f"\0dkv-calls-{process.pid}")
                with line.makefile() as told:
                    found[name] = Counter(json.load(told))
        return found


def measure(folder: Path) -> dict[str, Calls]:
    """Return the calls of a "put" and of a "get" at the leader. `folder` gets the nodes' files."""
    found = {}
    with _Counting(folder) as cluster:
        (folder / "clock").write_bytes(bytes(16))
        clock = _clock_in(folder / "clock")
        cluster.patience_s = 120
        cluster.start()
        cluster.wait_serving()
        leader = cluster.leader()
        with cluster.client(leader) as kv:
            works = {"put": lambda key: kv.put(key, bytes(256)), "get": kv.get}
            clock[0] = time.monotonic_ns() + 10 * _OPERATION_NS  # no clock may go back
            for work, operation in works.items():
                for number in range(-_WARMUP, _OPERATIONS):
                    if number == 0:
                        before = cluster.counts()
                    clock[1] += 1
                    operation(b"key%d" % (number % _KEYS))
                found[work] = {
                    f"{name} ({'leader' if name == leader else 'follower'})": {
                        function: calls / _OPERATIONS
                        for function, calls in (after - before[name]).most_common()
                    }
                    for name, after in cluster.counts().items()
                }
    return found


def total(calls: Calls) -> float:
    return sum(sum(functions.values()) for functions in calls.values())


def listing(calls: Calls, top: int) -> str:
    """Return each node's sum, and its `top` most frequent functions."""
    lines = []
    for node, functions in calls.items():
        lines.append(f"{sum(functions.values()):7.1f}  {node}")
        lines += [f"    {count:7.2f}  {name}" for name, count in list(functions.items())[:top]]
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.performance.calls")
    parser.add_argument("--top", type=int, default=40, help="so many functions of each node")
    top = parser.parse_args().top
    with tempfile.TemporaryDirectory(prefix="dkv-calls-") as folder:
        for work, calls in measure(Path(folder)).items():
            print(f"{work}: {total(calls):.0f} calls\n{listing(calls, top)}")


if __name__ == "__main__":
    main()
