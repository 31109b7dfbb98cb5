"""Runs a node and commands for a recording, and saves what they have stored."""

import json
import os
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from dkv import Client
from dkv._protocol import ops

DAY_S = 86_400
DELAY_S = 10_000 * DAY_S  # A delay must outlast the sample.


def dkvctl(*arguments: str, stdin: str = "") -> None:
    """Run a command without a terminal, so that it reads a passphrase from `stdin`."""
    command = [sys.executable, "-m", "dkv_cli.ctl.main", *arguments]
    subprocess.run(
        command,
        input=stdin,
        text=True,
        check=True,
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )


def load_keys(kv: Client, file: Path) -> None:
    """Write the keys from `save_keys`."""
    saved = json.loads(file.read_text())
    for lease in set(saved["leases"].values()):
        kv.execute(ops.LeaseGrant(lease, DAY_S * 1000))
    for key, value in saved["keys"].items():
        kv.put(key, value, lease=saved["leases"].get(key))


def save_keys(kv: Client, file: Path) -> None:
    """Save all keys in the order of their creation, and the ids of their leases."""
    items = sorted(kv.list(""), key=lambda item: item.create_revision)
    here = os.path.dirname(__file__)  # A dead letter's reason names a file here.
    keys = {item.key.decode(): item.text.replace(here, "/sample") for item in items}
    leases = {item.key.decode(): item.lease for item in items if item.lease}
    file.write_text(json.dumps({"keys": keys, "leases": leases}, indent=1) + "\n")


@contextmanager
def node(security: str) -> Iterator[str]:
    """Run a node with the directory `data`, and yield its endpoint."""
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        peer, client = (f"127.0.0.1:{server.getsockname()[1]}" for server in (one, two))
    options = [security, "--name=n1", "--data-dir=data", f"--initial-cluster=n1={peer}"]
    options += [f"--listen-peer-address={peer}", f"--listen-client-address={client}"]
    with subprocess.Popen([sys.executable, "-m", "dkv_cli.node.main", *options]) as process:
        try:
            yield client
        finally:
            process.terminate()


def connect(endpoint: str) -> Client:
    return Client(endpoint, insecure=True, timeout=30)


def wait_for(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.05)


def archive(file: Path, *names: str) -> None:
    with tarfile.open(file, "w:gz") as tar:
        for name in names:
            tar.add(name, filter=without_owner)


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member
