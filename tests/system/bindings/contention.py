"""Programs in several languages contend for one lock and watch one prefix while leaders are killed.

    python -m tests.system.bindings.contention [cpp] [ruby] [rust]

Python always takes part. `make bindings` builds the others, and runs this last. Each step waits for
the contenders' progress, not for a time, so a busy machine only makes it slower.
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

from dkv.security.issuing.writing import create_file
from tests.support.processes.cluster import Cluster
from tests.system.bindings.contention_check import Log, Put, faults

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
# each contender has so many turns before, between and after the kills
_KILLS = 5
_TURNS = 3
_PATIENCE_S = 90.0


class Contest(NamedTuple):
    """The arguments of `faults`."""

    printed: dict[str, str]
    history: list[Put]
    kills: list[int]


class Contender:
    """A running program, which ends with `stack`. Its stderr is this process's."""

    def __init__(self, name: str, command: Sequence[str], bundle: Path, stack: ExitStack) -> None:
        self.name = name
        self.file = bundle.with_name(f"{name}.printed")
        env = {k: v for k, v in os.environ.items() if not k.startswith("DKV_")}
        with self.file.open("wb") as lines:
            process = subprocess.Popen(
                command, stdout=lines, cwd=ROOT, env={**env, "DKV_BUNDLE": str(bundle)}
            )
        self.process = stack.enter_context(process)
        stack.callback(process.kill)

    def wait_for_turns(self, since_ns: int) -> None:
        give_up = time.monotonic() + _PATIENCE_S
        while sum(t.since > since_ns for t in Log(self.name, self.file.read_text()).turns) < _TURNS:
            assert self.process.poll() is None, f"{self.name} ended with {self.process.returncode}"
            assert time.monotonic() < give_up, f"{self.name} does not get the lock"
            time.sleep(0.05)


def _write_bundle(cluster: Cluster) -> Path:
    path = cluster.directory / "writer.dkvkey"
    head = f"endpoints: {','.join(cluster.endpoints())}\n".encode()
    files = cluster.client_options("writer").values()
    create_file(path, head + b"".join(file.read_bytes() for file in files), 0o600)
    return path


def _kill_leader(cluster: Cluster) -> str:
    """Kill the node that has just said itself that it leads, and return its name."""
    while True:
        name = cluster.leader()
        with cluster.client(name) as kv:
            if kv.members()["leader"] == name:
                cluster.kill(name)
                return name


def contend(directory: Path, programs: Mapping[str, Sequence[str]], kills: int) -> Contest:
    """Run these programs on a new cluster while so many leaders are killed."""
    with Cluster(directory) as cluster, ExitStack() as stack:
        cluster.wait_timeout_s = _PATIENCE_S
        cluster.start()
        kv = stack.enter_context(cluster.client())
        bundle = _write_bundle(cluster)
        arguments = _LOCK, _PREFIX, str(kv.put(_PREFIX + "before", "unseen").revision), str(_TTL_S)
        contenders = [
            Contender(name, (*command, name, *arguments), bundle, stack)
            for name, command in programs.items()
        ]
        for contender in contenders:
            contender.wait_for_turns(0)
        times = []
        for _ in range(kills):
            name = _kill_leader(cluster)
            times.append(time.monotonic_ns())
            for contender in contenders:
                contender.wait_for_turns(times[-1])
            cluster.start(name)
            cluster.wait_serving(name)
        kv.put(_PREFIX + "end", "now")
        for contender in contenders:
            code = contender.process.wait(_PATIENCE_S)
            assert code == 0, f"{contender.name} ended with {code}"
        history = sorted(
            Put(event.revision, key, (event.value or b"").decode())
            for key in (_PREFIX + "turn", _PREFIX + "end")
            for event in kv.history(key)
        )
        return Contest({each.name: each.file.read_text() for each in contenders}, history, times)


def main(names: list[str]) -> int:
    programs = {name: PROGRAMS[name] for name in ("python", *names)}
    with tempfile.TemporaryDirectory(prefix="dkv-contention-") as directory:
        contest = contend(Path(directory), programs, _KILLS)
    if found := faults(*contest):
        print(*found, sep="\n")
        return 1
    turns = ", ".join(f"{n} {len(Log(n, text).turns)}" for n, text in contest.printed.items())
    print(f"{len(contest.kills)} leaders killed; turns with the lock: {turns}")
    print("never two holders; each program saw every event once and in order")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
