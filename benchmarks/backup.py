"""`make bench-backup`: measure what continuous backup loses and costs, and how fast it restores.

    python -m benchmarks.backup [--parts loss throughput restore] [--rounds N] [--seconds 20]
        [--workload put@256] [--keys 1000000] [--changes 100000]

The agent runs with its default settings, and encrypts the backups of a secured three-node cluster.
The S3 server, SeaweedFS, runs on this machine, so its CPU time also lowers the throughput.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.workloads import VALUE, Workload, key
from benchmarks.systems.dkv import Dkv, Load
from tests.support.backup.deployment import AgentProcess, EncryptedRepository, connection_flags
from tests.support.backup.s3_server import S3Server
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore_flags

_WRITES_PER_SECOND = 500
_UPLOAD_INTERVAL_S = 5.0  # The agent's default.
_RESTORE_TIMEOUT_S = 600.0
_FILL = Workload("put", 256)
_DEFAULT_ROUNDS = {"loss": 5, "throughput": 5, "restore": 3}
_PUT_WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("put", 64),
        Workload("put", 256),
        Workload("put", 256, pipelined=True),
    )
}


class LossRound(NamedTuple):
    """`lost_s` is the age, at the disaster, of the oldest acknowledged write that was lost."""

    writes_per_second: float
    lost_writes: int
    lost_s: float


class ThroughputRound(NamedTuple):
    """CPU use is in percent of one core. `final_lag_s` shows whether the agent kept up."""

    puts_per_second_without_agent: float
    puts_per_second_with_agent: float
    ratio: float
    agent_cpu_percent: float
    s3_cpu_percent: float
    final_lag_s: float


class RestoreRound(NamedTuple):
    """The time from the start of `dkv restore` until three secured members serve, by source.

    All rounds use the backup of the same agent.
    """

    snapshot_s: float
    repository_s: float
    ratio: float
    agent_peak_mib: float


class _AgentRun(NamedTuple):
    puts_per_second: float
    agent_cpu_percent: float
    s3_cpu_percent: float
    final_lag_s: float


class BackupBenchmark:
    """The parts of the benchmark. Each yields the results of its rounds."""

    def __init__(self, directory: Path, server: S3Server) -> None:
        self._directory = directory
        self._server = server

    def measure_loss(self, rounds: int) -> Iterator[LossRound]:
        """Destroy the nodes, their disks and the agent under load, and see what a restore lacks."""
        for number in range(rounds):
            # The loss depends on the time since the last upload, so the rounds spread over the
            # interval.
            seconds = _UPLOAD_INTERVAL_S * (1.95 - number / rounds)
            with self._deployment() as (nodes, repository):
                with AgentProcess(repository, nodes.cluster) as agent:
                    agent.wait_until_caught_up()
                    acknowledged_s = asyncio.run(_write_until_disaster(nodes, agent, seconds))
                shutil.rmtree(nodes.directory)
                with repository.restored_node(nodes.directory) as node, node.client() as kv:
                    restored = {item.key for item in kv.list(b"") if item.value == VALUE}
            lost_s = [acknowledged_s[name] for name in acknowledged_s.keys() - restored]
            end_s = max(acknowledged_s.values())
            rate = len(acknowledged_s) / seconds
            yield LossRound(rate, len(lost_s), end_s - min(lost_s, default=end_s))

    def measure_throughput(
        self, rounds: int, load: Load, seconds: float
    ) -> Iterator[ThroughputRound]:
        """Compare runs with and without the agent, on fresh clusters and in alternating order."""
        for number in range(rounds):
            if number % 2:
                run = self._run_with_agent(load, seconds)
                baseline = self._run_without_agent(load, seconds)
            else:
                baseline = self._run_without_agent(load, seconds)
                run = self._run_with_agent(load, seconds)
            yield ThroughputRound(
                baseline,
                run.puts_per_second,
                run.puts_per_second / baseline,
                run.agent_cpu_percent,
                run.s3_cpu_percent,
                run.final_lag_s,
            )

    def _run_without_agent(self, load: Load, seconds: float) -> float:
        with self._deployment() as (nodes, _repository):
            nodes.fill(load)
            return nodes.load(load, seconds).per_second

    def _run_with_agent(self, load: Load, seconds: float) -> _AgentRun:
        with self._deployment() as (nodes, repository):
            nodes.fill(load)
            with AgentProcess(repository, nodes.cluster) as agent:
                agent.wait_until_caught_up()
                agent_before_s = machine.cpu_s(agent.pid)
                s3_before_s = machine.cpu_s(self._server.pid)
                start_s = time.monotonic()
                result = nodes.load(load, seconds)
                elapsed_s = time.monotonic() - start_s
                return _AgentRun(
                    result.per_second,
                    100 * (machine.cpu_s(agent.pid) - agent_before_s) / elapsed_s,
                    100 * (machine.cpu_s(self._server.pid) - s3_before_s) / elapsed_s,
                    agent.read_metric("lag_seconds"),
                )

    def measure_restore(self, rounds: int, keys: int, changes: int) -> Iterator[RestoreRound]:
        """Restore a base and later changes from S3, and the same state from a local file."""
        with self._deployment() as (nodes, repository):
            nodes.fill(Load(_FILL, keys))
            with AgentProcess(repository, nodes.cluster) as agent:
                agent.wait_until_caught_up()
                nodes.fill(Load(_FILL, changes))
                agent.wait_until_caught_up()
                peak_mib = machine.peak_memory_mib(agent.pid)
            file = str(nodes.directory / "snapshot.dkv")
            repository.run("dkvctl", *connection_flags(nodes.cluster), "snapshot", "save", file)
            with nodes.cluster.client() as kv:
                revision = kv.page(key(0)).store_revision
            nodes.close()
            bucket = (repository.url, f"--identity={repository.identity}")
            for _ in range(rounds):
                snapshot_s = self._time_restore(repository, revision, file)
                repository_s = self._time_restore(repository, revision, *bucket)
                yield RestoreRound(snapshot_s, repository_s, repository_s / snapshot_s, peak_mib)

    def _time_restore(self, repository: EncryptedRepository, revision: int, *source: str) -> float:
        options = ["--quota=0", "--initial-cluster-state=existing"]
        with (
            tempfile.TemporaryDirectory(dir=self._directory) as directory,
            Cluster(Path(directory), options=options) as cluster,
        ):
            start_s = time.monotonic()
            output = repository.run("dkv", "restore", *source, *restore_flags(cluster, "n1"))
            if f"revision {revision}" not in output:
                raise RunFailedError(f"the restore did not reach revision {revision}: {output}")
            cluster.start()
            for name in cluster.names:
                with cluster.client(name, timeout=_RESTORE_TIMEOUT_S) as kv:
                    if not kv.count(key(0)):
                        raise RunFailedError(f"{name} serves without the restored keys")
            return time.monotonic() - start_s

    @contextmanager
    def _deployment(self) -> Iterator[tuple[Dkv, EncryptedRepository]]:
        with (
            tempfile.TemporaryDirectory(dir=self._directory) as directory,
            closing(Dkv(Path(directory, "cluster"))) as nodes,
        ):
            nodes.boot()
            yield nodes, EncryptedRepository(self._server, Path(directory))


async def _write_until_disaster(
    nodes: Dkv, agent: AgentProcess, seconds: float
) -> dict[bytes, float]:
    """Put keys at a fixed rate, kill all processes, and return when each put was acknowledged."""
    acknowledged_s: dict[bytes, float] = {}
    async with nodes.cluster.async_client(timeout=2.0) as kv:

        async def put(name: bytes) -> None:
            await kv.put(name, VALUE)
            acknowledged_s[name] = time.monotonic()

        puts = []
        start_s = time.monotonic()
        for number in range(round(seconds * _WRITES_PER_SECOND)):
            await asyncio.sleep(start_s + number / _WRITES_PER_SECOND - time.monotonic())
            puts.append(asyncio.create_task(put(key(number))))
        agent.kill()
        nodes.close()
        for task in puts:
            task.cancel()
        await asyncio.gather(*puts, return_exceptions=True)
    return acknowledged_s


def format_summary(part: str, rounds: list[dict[str, float]]) -> str:
    rows = [(part, "median", "min", "max")]
    for name in rounds[0]:
        values = [result[name] for result in rounds]
        statistics = (median(values), min(values), max(values))
        rows.append((name, *map(results.format_number, statistics)))
    return results.format_table(rows)


def _parse_arguments() -> argparse.Namespace:
    parts = list(_DEFAULT_ROUNDS)
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backup")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--rounds", type=int, help="default: 5, or 3 for restore")
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of a throughput run")
    parser.add_argument("--workload", choices=_PUT_WORKLOADS, default="put@256")
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys in the restored base")
    parser.add_argument("--changes", type=int, default=100_000, help="puts after the restored base")
    parser.add_argument("--out", type=Path, default=machine.ROOT / "build" / "bench-backup.json")
    args = parser.parse_args()
    if any(count is not None and count < 1 for count in (args.rounds, args.keys, args.changes)):
        parser.error("--rounds, --keys and --changes must be at least 1")
    if args.seconds < _UPLOAD_INTERVAL_S:
        parser.error(f"--seconds must be at least {_UPLOAD_INTERVAL_S:g}, to include an upload")
    return args


def _run(args: argparse.Namespace, directory: Path, server: S3Server) -> None:
    benchmark = BackupBenchmark(directory, server)
    load = Load(_PUT_WORKLOADS[args.workload])
    runners = {
        "loss": benchmark.measure_loss,
        "throughput": lambda rounds: benchmark.measure_throughput(rounds, load, args.seconds),
        "restore": lambda rounds: benchmark.measure_restore(rounds, args.keys, args.changes),
    }
    report = {
        "kind": "backup",
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "commit": machine.commit(),
        "machine": machine.describe(directory),
        "settings": {name: value for name, value in vars(args).items() if name != "out"},
    }
    for part in args.parts:
        print(part, flush=True)
        report[part] = []
        for result in runners[part](args.rounds or _DEFAULT_ROUNDS[part]):
            record = result._asdict()
            report[part].append(record)
            line = "  ".join(f"{name} {results.format_number(record[name])}" for name in record)
            print(f"  {line}", flush=True)
        machine.save(args.out, report)
    for part in args.parts:
        print(f"\n{format_summary(part, report[part])}")


def main() -> None:
    args = _parse_arguments()
    if not shutil.which("weed"):
        sys.exit("weed is not installed; install SeaweedFS, for example from conda-forge")
    with ExitStack() as stack:
        try:
            directory = cleanup.create_scratch_directory(stack)
            _run(args, directory, stack.enter_context(S3Server(directory / "s3")))
        except (SetupError, StartupError, RunFailedError) as error:
            sys.exit(str(error))


if __name__ == "__main__":
    cleanup.run(main)
