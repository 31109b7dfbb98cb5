"""`dkv local`: run a secured cluster of three nodes on this machine, for trials and development.

Owns: its folder (certificates, data), the processes and their restarts, the saved context `local`.
It starts the nodes with the same command and options that a user would type.
"""

import ctypes
import fcntl
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from dkv.admin.bundles import write_bundle
from dkv.admin.contexts import offer_context
from dkv.client import Client
from dkv.client.contexts import Context
from dkv.client.target import TargetOptions
from dkv.errors import DkvError, ExitCode, FatalError
from dkv.ids import check_name
from dkv.security.errors import CertificateError
from dkv.security.identity import AUTHORITY_KEY_FILE
from dkv_actors.local.etcd_ports import LocalEtcd
from dkv_actors.reminder import Reminder
from dkv_cli.ctl.commands.certs import complete_certificates
from dkv_cli.parameter_types import DIRECTORY, IDENTIFIER

_NAMES = ("n1", "n2", "n3")
_RESTART_S = 1.0
_GRACE_S = 15.0
_FINAL = frozenset(int(e) for e in ExitCode)  # exit codes that a restart would only repeat
_PR_SET_PDEATHSIG = 1


@click.command()
@click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=Path(".local"),
    show_default=True,
    help="Where certificates and data are kept.",
)
@click.option(
    "--peer-port",
    type=click.IntRange(1, 65533),
    default=2380,
    show_default=True,
    help="The first node's port for other nodes; the others use the two ports after it.",
)
@click.option(
    "--client-port",
    type=click.IntRange(1, 65533),
    default=3000,
    show_default=True,
    help="The first node's port for clients; the others use the two ports after it.",
)
@click.option(
    "--etcd-port",
    type=click.IntRange(0, 65527),
    default=2379,
    show_default=True,
    help="The first node's port for etcd's clients; n2 and n3 get higher ones that are no peer "
    "or client ports. 0: none.",
)
@click.option(
    "--context",
    type=IDENTIFIER,
    default="local",
    show_default=True,
    help="The name of the context that is saved for dkvctl, unless another cluster has it.",
)
def local(directory: Path, peer_port: int, client_port: int, etcd_port: int, context: str) -> None:
    """Run three secured nodes on this machine until Ctrl-C.

    Their data is kept for later runs. A node that dies is started again after a second.
    """
    directory = directory.resolve()
    check_name(context, "--context")
    _lock(directory)
    _complete_certificates(directory)
    used = {first + i for first in (peer_port, client_port) for i in range(len(_NAMES))}
    etcd = LocalEtcd(directory / "certs", _NAMES, etcd_port, used)
    cluster = _Cluster(directory, peer_port, client_port, etcd, context)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, cluster.end)
    try:
        cluster.run()
    finally:
        cluster.stop()
    sys.exit(cluster.code)


def _lock(directory: Path) -> None:
    """Lock the folder while this process lives. Without it, the nodes of a first `dkv local` would
    answer a second one, which would take them for its own."""
    directory.mkdir(parents=True, exist_ok=True)
    lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        message = (
            f"another `dkv local` runs in {directory}: use that one, or give this one another --dir"
        )
        raise FatalError(ExitCode.LOCKED, message) from None


def _complete_certificates(directory: Path) -> None:
    """Make the certificates that are missing, and renew those that end soon."""
    certs = directory / "certs"
    orphans = [name for name in _NAMES if (directory / name / "log.db").exists()]
    if orphans and not (certs / "trust").exists() and not (certs / AUTHORITY_KEY_FILE).exists():
        raise CertificateError(
            f"{directory / orphans[0]} belongs to a cluster whose certificates are gone. Bring back "
            f"{certs}, or start another cluster with --dir. To take the data over, see "
            "'Certificates are gone' in docs/failures.md"
        )
    complete_certificates(certs, _NAMES)


def _now_us() -> int:
    return time.monotonic_ns() // 1_000


class _Cluster:
    """The three processes: started, watched, started again, and stopped together."""

    def __init__(
        self, directory: Path, peer_port: int, client_port: int, etcd: LocalEtcd, context: str
    ) -> None:
        self.code = 0
        self._etcd = etcd
        self._context = context
        self._directory = directory
        self._peers = {name: f"127.0.0.1:{peer_port + i}" for i, name in enumerate(_NAMES)}
        self._clients = {name: f"127.0.0.1:{client_port + i}" for i, name in enumerate(_NAMES)}
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._start_at: dict[str, float] = dict.fromkeys(_NAMES, 0.0)
        self._ending = False
        self._reminder = Reminder(_now_us())

    def context(self) -> Context:
        certs = self._directory / "certs"
        cert, key, trust = (str(certs / f) for f in ("admin.cert", "admin.key", "trust"))
        return Context(self._context, tuple(self._clients.values()), cert, key, trust)

    # -- life ------------------------------------------------------------------------------------
    def run(self) -> None:
        greeted = is_etcd_shown = False
        while not self._ending:
            self._watch()
            greeted = greeted or self._greet()
            is_etcd_shown = is_etcd_shown or (greeted and self._etcd.greet(self._client))
            time.sleep(0.1)

    def end(self, _number: int, _frame: Any) -> None:
        if self._ending:  # the second signal: do not wait for them
            for node in self._nodes.values():
                node.kill()
        self._ending = True

    def _watch(self) -> None:
        """Notice nodes that have ended, and start those whose time has come."""
        for name, node in list(self._nodes.items()):
            code = node.poll()
            if code is None:
                continue
            del self._nodes[name]
            if code == ExitCode.REMOVED:
                click.echo(f"{name} was removed from the cluster; the others go on", err=True)
                del self._start_at[name]
                continue
            if code == ExitCode.PORT_TAKEN and self._etcd.give_up(name):
                continue
            if code in _FINAL or code == 2:
                message = f"{name} ended with exit code {code}; its last lines say why"
                click.echo(f"{message}. The others are stopped.", err=True)
                self.code = code
                self._ending = True
                return
            click.echo(f"{name} died ({_how(code)}): starting it again", err=True)
            self._start_at[name] = time.monotonic() + _RESTART_S
        for name, due in self._start_at.items():
            if name not in self._nodes and due <= time.monotonic():
                self._nodes[name] = self._start(name)
                if due:
                    click.echo(f"{name} runs again, pid {self._nodes[name].pid}", err=True)

    def _start(self, name: str) -> "subprocess.Popen[bytes]":
        """Start a node in a process group of its own, so that Ctrl-C reaches only this process,
        which stops the nodes in order. All options are given here: variables and files that are
        meant for another node have no effect, nor has a module in the current folder (-P)."""
        options = {
            "name": name,
            "data-dir": self._directory / name,
            "listen-peer-address": self._peers[name],
            "listen-client-address": self._clients[name],
            "initial-cluster": ",".join(
                f"{n}={peer}/{self._clients[n].rpartition(':')[2]}"
                for n, peer in self._peers.items()
            ),
            "initial-cluster-token": "local",
            "certs": self._directory / "certs",
            **self._etcd.options(name),
        }
        flags = [f"--{option}={value}" for option, value in options.items()]
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "dkv_cli.node.main", "--env-file=/dev/null", *flags],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=partial(_end_with, os.getpid()),
            env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")},
        )

    def _client(self) -> Client:
        context = self.context()
        return Client(
            list(context.endpoints),
            cert=context.cert,
            key=context.key,
            cacert=context.cacert,
            timeout=0.5,
        )

    def _greet(self) -> bool:
        """Print what to do next, if the cluster serves clients. Returns whether it does."""
        context = self.context()
        if len(self._nodes) < len(self._start_at):  # a removed node is in neither
            return False
        try:
            with self._client() as kv:
                kv.count(b"")
        except DkvError as error:
            self._explain(error)
            return False
        certs = self._directory / "certs"
        try:
            write_bundle(certs / "admin.dkvkey", certs, "admin", TargetOptions(context.endpoints))
        except DkvError as error:
            click.echo(f"The admin's bundle was not written: {error}")
        options, remark = offer_context(context)
        click.echo(_welcome(self._nodes, self._clients, self._directory, options))
        if remark:
            click.echo(f"{remark}\n")
        return True

    def _explain(self, error: DkvError) -> None:
        """Print why the cluster does not serve yet: after some seconds, then at growing
        intervals."""
        if not self._ending and self._reminder.is_due(_now_us()):
            click.echo(f"The cluster is not up yet: {error}", err=True)

    # -- the end ---------------------------------------------------------------------------------
    def stop(self) -> None:
        for node in self._nodes.values():
            node.terminate()
        give_up = time.monotonic() + _GRACE_S
        for name, node in self._nodes.items():
            with suppress(subprocess.TimeoutExpired):
                node.wait(max(give_up - time.monotonic(), 0.1))
            if node.poll() is None:
                click.echo(f"{name} did not stop within {_GRACE_S:.0f} s: killed", err=True)
                node.kill()
                node.wait()


def _end_with(parent: int) -> None:
    """Runs in the child: ask Linux to kill it when its parent dies, so that no nodes are left.
    SIGTERM could get lost, because the child still has the parent's handler."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # it has died before that
        os._exit(1)


def _how(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def _welcome(
    nodes: "dict[str, subprocess.Popen[bytes]]",
    clients: dict[str, str],
    directory: Path,
    options: str,
) -> str:
    dkvctl = Path(sys.executable).with_name("dkvctl")
    here = min(os.path.relpath(dkvctl), str(dkvctl), key=len) + options
    who = "\n".join(f"  {n}  clients at {clients[n]}  pid {p.pid}" for n, p in nodes.items())
    return (
        f"\nThe cluster is up, with certificates:\n{who}\n\n"
        f"In another terminal:\n"
        f"  {here} put greeting hello\n"
        f"  {here} get greeting\n"
        f"  {here} status\n"
        f"  {here} dashboard\n\n"
        f"Data and certificates: {directory}   Ctrl-C stops the nodes; the data stays.\n"
    )
