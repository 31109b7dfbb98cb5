"""Runs a source tree's own node and programs, and compares two durations round by round."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from statistics import median

from dkv.client import Do
from tests.support.processes import releases
from tests.support.processes.cluster import Cluster

VALUE = "v" * 200
HEADINGS = f"{'Measured; yardstick':60} {'measured':>10} {'yardstick':>10} {'ratio':>7}"
_DKVCTL = "from dkv_cli.ctl.main import main; main()"


class Release:
    """A node, and the programs of the same source tree."""

    def __init__(self, stack: ExitStack, directory: Path, source: Path) -> None:
        directory.mkdir()
        cluster = stack.enter_context(Cluster(directory, 1, options=["--quota=0"]))
        releases.use_source(cluster, source)
        self.kv = stack.enter_context(cluster.serve().client(timeout=600))
        self._output = directory / "output"
        self._environment = os.environ | {
            "PYTHONPATH": releases.python_path_for(source),
            "PYTHONSAFEPATH": "1",
            "DKVCTL_ENDPOINT": cluster.endpoints()[0],
            **{
                f"DKVCTL_{name.upper()}": str(path)
                for name, path in cluster.client_options().items()
            },
        }

    def python(self, *arguments: object) -> str:
        """Run a program with its arguments, and return its output."""
        self._run(*arguments)
        return self._output.read_text()

    def _run(self, *arguments: object) -> None:
        command = [sys.executable, "-c", *map(str, arguments)]
        with self._output.open("wb") as output:
            result = subprocess.run(
                command, env=self._environment, stdout=output, stderr=subprocess.PIPE, check=False
            )
        assert result.returncode == 0, result.stderr

    def ctl(self, line: str) -> float:
        """Run dkvctl, and return the seconds from its start to its exit."""
        start_s = time.perf_counter()
        self._run(_DKVCTL, *line.split())
        return time.perf_counter() - start_s

    def put_all(self, keys: Iterable[str], value: str = VALUE) -> int:
        """Put the keys, and return the last revision."""
        puts = (Do.put(key, value) for key in keys)
        while batch := list(islice(puts, 100)):
            revision = self.kv.txn(then=batch).store_revision
        return revision


def compare(name: str, rounds: int, measure: Callable[[], tuple[float, float]]) -> None:
    """Print the medians of the two durations that `measure` returns, and of their ratio."""
    measure()  # Warms up the caches of bytecode and files.
    pairs = [measure() for _ in range(rounds)]
    ours_s, yardstick_s = map(median, zip(*pairs, strict=True))
    ratio = median(ours / yardstick for ours, yardstick in pairs)
    print(f"{name:60} {ours_s:8.3f} s {yardstick_s:8.3f} s {ratio:7.3f}", flush=True)
