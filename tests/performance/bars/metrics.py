"""What metrics cost per put: CPU time of all nodes, with scraped metrics ports and without.

    python -m tests.performance.bars.metrics [--rounds 9] [--seconds 3] [--every 5] [--base COMMIT]

Two clusters of three nodes get the same load (64 pending puts) in turn, and each pair of runs
begins with the other cluster. In one cluster every node is scraped each `--every` seconds. The
other has no metrics ports. With `--base` it runs that commit's code instead, which also shows what
metrics cost when nobody reads them. Prints each pair and the median of their ratios.
"""

import argparse
import threading
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from types import TracebackType
from urllib.request import urlopen

from tests.performance.bench import machine, orderly
from tests.performance.bench.check import checked_out
from tests.performance.bench.compare import one_run
from tests.performance.bench.dkv import Dkv
from tests.performance.bench.work import Work
from tests.system.real.ports import free_ports

_WORK = Work("put", 64)


class Scraper:
    """A context that reads the metrics of each port again and again."""

    def __init__(self, ports: list[int], every_s: float) -> None:
        self._ports, self._every_s = ports, every_s
        self._enough = threading.Event()
        self._thread = threading.Thread(target=self._scrape, daemon=True)

    def __enter__(self) -> "Scraper":
        self._thread.start()
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self._enough.set()
        self._thread.join()

    def _scrape(self) -> None:
        while not self._enough.wait(self._every_s):
            for port in self._ports:
                with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
                    assert b"dkv_raft_term" in answer.read()


class Watched(Dkv):
    """A cluster whose nodes have metrics ports."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        cluster = self.cluster
        self.ports = dict(zip(cluster.names, free_ports(len(cluster.names)), strict=True))
        flags = cluster.flags
        cluster.flags = lambda name, **changes: flags(  # type: ignore[method-assign]
            name, metrics_address=f"127.0.0.1:{self.ports[name]}", **changes
        )


def started(nodes: Dkv, stack: ExitStack) -> Dkv:
    stack.callback(nodes.close)
    nodes.start()
    return nodes


def cost_us(nodes: Dkv, seconds: float, every_s: float) -> float:
    ports = list(nodes.ports.values()) if isinstance(nodes, Watched) else []
    with Scraper(ports, every_s):
        record = one_run(nodes, "python", _WORK, seconds)
    assert not record["errors"], record
    return float(record["cpu_us"])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.performance.bars.metrics")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each run")
    parser.add_argument("--every", type=float, default=5.0, help="seconds between two scrapes")
    parser.add_argument("--base", default="", help="a commit")
    given = parser.parse_args()
    ratios = []
    with ExitStack() as stack:
        folder = orderly.scratch(stack)
        source = checked_out(given.base, folder, stack) if given.base else machine.ROOT
        without = started(Dkv(folder / "without", source=source), stack)
        watched = started(Watched(folder / "with"), stack)
        for number in range(given.rounds):
            order = [without, watched] if number % 2 == 0 else [watched, without]
            spent = {nodes: cost_us(nodes, given.seconds, given.every) for nodes in order}
            ratios.append(spent[watched] / spent[without])
            print(
                f"{number + 1:>3}  without {spent[without]:7.1f} us per put, "
                f"with {spent[watched]:7.1f}, ratio {ratios[-1]:.3f}",
                flush=True,
            )
    print(f"median ratio of {len(ratios)} pairs: {median(ratios):.4f}")


if __name__ == "__main__":
    orderly.run(main)
