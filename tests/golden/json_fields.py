"""Runs each command with `-o json` on a small cluster, and lists the fields with their types.

A field that is null has no type. So a small load runs meanwhile, which gives every rate a value.
"""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from threading import Event, Thread
from typing import Any

from dkv.client import Do
from tests.support.processes.cluster import Cluster

TYPES = {str: "string", bytes: "binary", bool: "boolean", int: "number", float: "number"}
COMMANDS = {  # and their arguments
    "put": "a/b 1 --lease 1",
    "get": "a/b",
    "edit": "a/b",
    "add": "n",
    "copy": "a/ b/",
    "move": "b/ c/",
    "txn": "--then 'add n' --then 'get a/b' --then 'list a/' --then 'revoke 2'",
    "history": "old/leased",
    "watch": "old/leased --revision 3 --previous --limit 1",
    "diff": "old/ 2",
    "revert --dry-run": "old/leased 2",
    "revert": "old/leased 2",
    "revert --prefix": "old/ 2 --yes",
    "lease grant": "10m",
    "lease keep-alive": "1 --once",
    "lease list": "",
    "lease show": "1",
    "lease revoke": "3",
    "elect --observe": "led --limit 1",
    "list": "--limit 1",
    "list --count-only": "",
    "delete": "a/b",
    "df": "",
    "import": "DIR",
    "compact --dry-run": "",
    "compact": "--keep 100000",
    "snapshot save": "FILE",
    "snapshot inspect": "FILE",
    "status": "",
    "status --actors": "",
    "top": "--once",
    "health": "",
    "health --live": "",
    "health --may-stop": "n1",
    "health --ready": "",
    "leader show": "",
    "leader transfer": "",
    "member list": "",
    "member remove --dry-run": "n3",
    "check hash": "",
    "check linearizable": "--seconds 1 --history FILE.jsonl",
    "check history": "FILE.jsonl",
    "bench": "mixed --seconds 1 --warmup 0 --keys 10",
    "context list": "",
    "context show": "",
}
# Maps whose keys are names that the cluster, its operator or its clients have chosen.
BY_NAME = ("certificate_ends", "errors", "histogram", "members", "nodes", "unreachable", "versions")


def record_fields(directory: Path) -> Iterator[str]:
    """Yield each field that a command or an operation returns: `status [].term number`."""
    with Cluster(directory, size=3) as cluster:
        cluster.start()
        cluster.wait_serving()
        cluster.leader()
        (directory / "DIR").mkdir()
        (directory / "DIR" / "key").write_text("value")
        environment = _environment(cluster)
        _ctl(directory, environment, "context save trial")
        _write_history(cluster)
        with _load(cluster):
            for command, arguments in COMMANDS.items():
                found = json.loads(_ctl(directory, environment, f"{command} {arguments} -o json"))
                yield from fields(found, f"{command} ")
            yield from _endless(directory, environment)
            for name in cluster.names:
                yield from _results(cluster, name)
        cluster.stop()
        for name in cluster.names:
            inspect = [sys.executable, "-m", "dkv_cli.node.main", "inspect", name, "-o", "json"]
            yield from fields(json.loads(_run(directory, environment, inspect)), "dkv inspect ")


def _write_history(cluster: Cluster) -> None:
    """Grant the leases 1 to 3, and write the revisions 1 to 3."""
    with cluster.client(timeout=20) as kv:
        kv.txn(
            then=[*(Do.grant(lease, 3_600) for lease in (1, 2, 3)), Do.put("led/1", "n1", lease=1)]
        )
        for value in "ab":
            kv.txn(then=[Do.put("old/leased", value, lease=1), Do.put("old/plain", value)])


def _results(cluster: Cluster, node: str) -> Iterator[str]:
    """Yield the fields of those operations whose results are maps."""
    with cluster.client(node) as kv:
        for name in ("member_list", "members"):
            yield from fields(kv.execute(name), f"operation {name} ")


def fields(value: Any, path: str) -> Iterator[str]:
    """Yield each field that has a value. Counters are left out, because they may change."""
    if isinstance(value, dict):
        by_name = path.endswith(tuple(f".{name}" for name in BY_NAME))
        for name, below in value.items():
            if name != "counters":
                yield from fields(below, f"{path}.{'*' if by_name else name}")
    elif isinstance(value, list | tuple):
        for each in value:
            yield from fields(each, f"{path}[]")
    elif value is not None:
        yield f"{path} {TYPES[type(value)]}"


@contextmanager
def _load(cluster: Cluster) -> Iterator[None]:
    """Put keys at every node as long as the block lasts."""
    ended = Event()

    def put(name: str) -> None:
        with cluster.client(name) as kv:
            while not ended.wait(0.02):
                kv.put("load/key", "value")

    threads = [Thread(target=put, args=(name,)) for name in cluster.names]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ended.set()
        for thread in threads:
            thread.join()


# -- programs ------------------------------------------------------------------------------------
def _environment(cluster: Cluster) -> dict[str, str]:
    given = {
        "endpoint": " ".join(cluster.endpoints()),
        **cluster.client_options(),
        "timeout": "20s",
    }
    kept = {k: v for k, v in os.environ.items() if not k.startswith("DKV")}
    source = str(Path(__file__).parents[2])
    kept |= {"XDG_CONFIG_HOME": str(cluster.directory), "PYTHONPATH": source, "VISUAL": "true"}
    return kept | {f"DKVCTL_{name.upper()}": str(value) for name, value in given.items()}


def _ctl(directory: Path, environment: dict[str, str], command: str) -> str:
    return _run(
        directory, environment, [sys.executable, "-m", "dkv_cli.ctl.main", *shlex.split(command)]
    )


def _run(directory: Path, environment: dict[str, str], command: list[str]) -> str:
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


def _endless(directory: Path, environment: dict[str, str]) -> Iterator[str]:
    """Yield the fields in the first lines of commands that do not end by themselves."""
    for name, argument, count in (("tail", "--from=1", 40), ("lock", "x", 1), ("elect", "y", 1)):
        command = [sys.executable, "-m", "dkv_cli.ctl.main", name, argument, "-o", "jsonl"]
        with subprocess.Popen(
            command, cwd=directory, env=environment, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None
            lines = [json.loads(line) for line in islice(process.stdout, count)]
            process.kill()
        for line in lines:
            if line.get("event") in (None, "leader"):
                yield from fields(line, f"{name} ")
