"""Programs in several languages contend for one lock and watch one prefix while leaders are killed.

    python -m tests.system.bindings.contention [cpp] [ruby] [rust]

Python always takes part. `make bindings` builds the other contenders (see contender.py) and then
runs this script. Each step waits for progress rather than a fixed time, so load cannot fail it.

A turn is one period of holding the lock.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from dkv_services.certs.writing import create_file
from tests.support.host.isolation import isolated
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.bindings.contention_check import ContenderLog, Put, find_violations

ROOT = Path(__file__).parents[3]
PROGRAMS = {
    "python": (sys.executable, "-m", "tests.system.bindings.contender"),
    "cpp": ("build/cpp/dkv-contender",),
    "ruby": ("ruby", "bindings/ruby/programs/contender.rb"),
    "rust": ("bindings/rust/target/release/examples/dkv-contender",),
}
_LOCK = "locks/one"
_PREFIX = "contest/"
_TTL_S = 3
_KILLS = 5
_TURNS = 3  # Each contender must hold the lock this often before, between and after the kills.
_TIMEOUT_S = 90.0


class RunRecord(NamedTuple):
    """The record of a run, in the form of the arguments of `find_violations`."""

    outputs: dict[str, str]
    history: list[Put]
    kill_times_ns: list[int]


class Contender:
    """A contender process that is killed when `stack` closes. It inherits stderr."""

    def __init__(self, name: str, command: Sequence[str], bundle: Path, stack: ExitStack) -> None:
        self.name = name
        self.output_path = bundle.with_name(f"{name}.out")
        with self.output_path.open("wb") as output:
            process = subprocess.Popen(
                command, stdout=output, cwd=ROOT, env=os.environ | {"DKV_BUNDLE": str(bundle)}
            )
        self.process = stack.enter_context(process)
        stack.callback(process.kill)

    def wait_for_turns(self, since_ns: int) -> None:
        def has_enough_turns() -> bool:
            code = self.process.poll()
            assert code is None, f"{self.name} exited with code {code}"
            turns = ContenderLog(self.name, self.output_path.read_text()).turns
            return sum(turn.start_ns > since_ns for turn in turns) >= _TURNS

        wait_until(has_enough_turns, f"{self.name} gets the lock", timeout_s=_TIMEOUT_S)


def _write_bundle(cluster: Cluster) -> Path:
    path = cluster.directory / "writer.dkvkey"
    head = f"endpoints: {','.join(cluster.endpoints())}\n".encode()
    files = cluster.client_options("writer").values()
    create_file(path, head + b"".join(file.read_bytes() for file in files), 0o600)
    return path


def _kill_leader(cluster: Cluster) -> str:
    """Kill a node that has just confirmed that it is the leader, and return its name."""
    while True:
        name = cluster.leader()
        with cluster.client(name) as kv:
            if kv.members().leader == name:
                cluster.kill(name)
                return name


def contend(directory: Path, programs: Mapping[str, Sequence[str]], kills: int) -> RunRecord:
    """Run the programs on a new cluster, and kill its leader `kills` times."""
    with Cluster(directory) as cluster, ExitStack() as stack:
        cluster.wait_timeout_s = _TIMEOUT_S
        cluster.start()
        kv = stack.enter_context(cluster.client())
        bundle = _write_bundle(cluster)
        after_revision = kv.put(_PREFIX + "before", "unseen").mod_revision
        arguments = _LOCK, _PREFIX, str(after_revision), str(_TTL_S)
        contenders = [
            Contender(name, (*command, name, *arguments), bundle, stack)
            for name, command in programs.items()
        ]
        for contender in contenders:
            contender.wait_for_turns(0)
        kill_times_ns = []
        for _ in range(kills):
            name = _kill_leader(cluster)
            kill_times_ns.append(time.monotonic_ns())
            for contender in contenders:
                contender.wait_for_turns(kill_times_ns[-1])
            cluster.start(name)
            cluster.wait_serving(name)
        kv.put(_PREFIX + "end", "now")
        for contender in contenders:
            code = contender.process.wait(_TIMEOUT_S)
            assert code == 0, f"{contender.name} exited with code {code}"
        history = sorted(
            Put(event.mod_revision, key, (event.value or b"").decode())
            for key in (_PREFIX + "turn", _PREFIX + "end")
            for event in kv.history(key)
        )
        return RunRecord(
            {contender.name: contender.output_path.read_text() for contender in contenders},
            history,
            kill_times_ns,
        )


@isolated()
def main(names: list[str]) -> int:
    programs = {name: PROGRAMS[name] for name in ("python", *names)}
    with tempfile.TemporaryDirectory(prefix="dkv-contention-") as directory:
        record = contend(Path(directory), programs, _KILLS)
    if violations := find_violations(*record):
        print(*violations, sep="\n")
        return 1
    turns = ", ".join(
        f"{n} {len(ContenderLog(n, text).turns)}" for n, text in record.outputs.items()
    )
    print(f"{len(record.kill_times_ns)} leaders killed; turns with the lock: {turns}")
    print("never two holders; each program saw every event once and in order")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
