"""Run a production setup under churn, and fail unless it stays healthy.

python -m benchmarks.scenarios.soak [--minutes 30]

Three secured, unprivileged nodes run with a small quota and history, under a memory limit
(RLIMIT_DATA). A client with one grant writes ten times the quota, whatever the duration. The backup
agent encrypts to a directory, and is killed now and then.
"""

import argparse
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import NamedTuple

from benchmarks.harness import cleanup, machine, sizing
from dkv._limits import KIB, MIB
from dkv.client import Client, Do, RequestError
from dkv_actors.core.kv.retention import StorageLimits
from tests.support.backup.deployment import AgentProcess, EncryptedRepository
from tests.support.processes.cluster import Cluster, ulimit

_LIMITS = StorageLimits(quota=64 * MIB, history_versions=20_000, history_bytes=32 * MIB)
# This limit also counts memory that is reserved but not resident, such as thread stacks.
_MEMORY_LIMIT_MIB = 384
_NOBODY = 65_534
# The large values alone add up to ten times the quota. With the other keys, they fill 3/4 of it.
_ROUNDS = 1_280
_LARGE_BYTES = 10 * _LIMITS.quota // _ROUNDS
_LARGE_KEYS = 80
_BATCH_KEYS = 50
_LIVE_BATCHES = 200
_LEASED_KEYS = 5
_LEASE_TTL_S = 2
_KILL_EVERY_ROUNDS = 110
_AGENT_DOWN_ROUNDS = 5
_BASE_SNAPSHOTS = 8
_REPORTS = 10
# Usage has levelled off if its peak in the last third is at most this times that in the second.
_MAX_GROWTH = 1.1


class Sample(NamedTuple):
    """The highest usage of any node, in MiB. The disk includes the Raft log."""

    memory: float
    disk: float


class Churn:
    """The application. `expected` holds what it has stored without a lease."""

    def __init__(self, kv: Client) -> None:
        self._kv = kv
        self._rng = Random(0)
        self.expected: dict[bytes, bytes] = {}
        self.failures = 0

    def write_round(self, number: int) -> None:
        """Overwrite a large value, replace a batch of small keys, and leave a lease to expire."""
        rng = self._rng
        values = {key: rng.randbytes(100) for key in _batch_keys(number)}
        values[b"app/large/%d" % rng.randrange(_LARGE_KEYS)] = rng.randbytes(_LARGE_BYTES)
        old_keys = _batch_keys(number - _LIVE_BATCHES)
        lease = number + 1
        leased = [Do.put(f"app/leased/{number}/{i}", "", lease=lease) for i in range(_LEASED_KEYS)]
        try:
            self._kv.txn(then=[Do.put(key, value) for key, value in values.items()])
            self.expected |= values
            self._kv.txn(then=[Do.delete(key) for key in old_keys])
            for key in old_keys:
                self.expected.pop(key, None)
            self._kv.txn(then=[Do.lease_grant(lease, _LEASE_TTL_S), *leased])
        except RequestError as error:
            self.failures += 1
            print(f"round {number} failed: {error}", flush=True)


def _batch_keys(number: int) -> list[bytes]:
    return [b"app/small/%d/%080d" % (number, index) for index in range(_BATCH_KEYS)]


def _create_cluster(directory: Path) -> Cluster:
    wrapper = ulimit(f"-d {_MEMORY_LIMIT_MIB * KIB}")
    is_root = os.geteuid() == 0
    if is_root:
        wrapper += ["setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"]
    options = sizing.storage_options(_LIMITS)
    cluster = Cluster(directory, metrics=True, options=options, wrapper=wrapper)
    if is_root:
        for path in directory, *directory.rglob("*"):
            os.chown(path, _NOBODY, _NOBODY)
    return cluster


def _sample(cluster: Cluster) -> Sample:
    for name, process in cluster.processes.items():
        if process.poll() is not None:
            sys.exit(f"FAILED  {name} has exited")
    return Sample(
        max(machine.memory_mib(process.pid for process in cluster.processes.values())),
        max(machine.disk_mib(cluster.data_dir(name)) for name in cluster.names),
    )


def _run(cluster: Cluster, churn: Churn, agent: AgentProcess, seconds: float) -> list[Sample]:
    samples = []
    start_s = time.monotonic()
    for number in range(1, _ROUNDS + 1):
        time.sleep(max(start_s + seconds * number / _ROUNDS - time.monotonic(), 0))
        churn.write_round(number)
        if (number + _AGENT_DOWN_ROUNDS) % _KILL_EVERY_ROUNDS == 0:
            agent.kill()
        elif number % _KILL_EVERY_ROUNDS == 0:
            agent.start()
        samples.append(sample := _sample(cluster))
        if number % (_ROUNDS // _REPORTS) == 0:
            usage = f"memory {sample.memory:.0f} MiB, disk {sample.disk:.0f} MiB"
            print(f"{time.monotonic() - start_s:5.0f} s: {usage}", flush=True)
    return samples


def _report(is_ok: bool, claim: str) -> bool:
    print(f"{'ok' if is_ok else 'FAILED':<7} {claim}")
    return is_ok


def _check_level(name: str, samples_mib: list[float], limit_mib: float) -> bool:
    third = len(samples_mib) // 3
    middle = max(samples_mib[third:-third])
    last = max(samples_mib[-third:])
    return _report(
        last <= middle * _MAX_GROWTH and max(samples_mib) <= limit_mib,
        f"{name} levels off below {limit_mib:.0f} MiB (peaks: {middle:.0f}, then {last:.0f})",
    )


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--minutes", type=float, default=30)
    seconds = parser.parse_args().minutes * 60
    if seconds < 60:
        parser.error("--minutes must be at least 1")
    with ExitStack() as stack:
        directory = cleanup.create_scratch_directory(stack)
        cluster = stack.enter_context(_create_cluster(directory)).serve()
        cluster.issue("app", "client")
        cluster.ctl("access grant app --write app/")
        repository = EncryptedRepository(None, directory / "backup")
        interval = f"--snapshot-interval={seconds / _BASE_SNAPSHOTS:.0f}s"
        agent = stack.enter_context(AgentProcess(repository, cluster, interval))
        agent.wait_until_caught_up()
        churn = Churn(stack.enter_context(cluster.client(principal="app", timeout=5)))
        samples = _run(cluster, churn, agent, seconds)
        agent.wait_until_caught_up()
        with repository.restored_node(directory / "restored") as node, node.client() as kv:
            restored = {item.key: item.value for item in kv.list(b"") if not item.lease}
    max_memory = sizing.memory_mib(_LIMITS, len(churn.expected), key_bytes=100, leased_keys=0)
    verdicts = [
        _check_level("memory", [sample.memory for sample in samples], max_memory),
        _check_level("disk", [sample.disk for sample in samples], sizing.disk_mib(_LIMITS)),
        _report(not churn.failures, f"no write fails ({churn.failures} did)"),
        _report(restored == churn.expected, f"the restore matches ({len(restored):,} keys)"),
    ]
    sys.exit(0 if all(verdicts) else 1)


if __name__ == "__main__":
    cleanup.run(main)
