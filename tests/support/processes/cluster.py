"""A cluster of real node processes for tests and benchmarks."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from click.testing import CliRunner

from dkv._errors import DkvError
from dkv._host.clock import now_ms
from dkv._host.platforms import IS_WINDOWS
from dkv._security.certificate import Certificate
from dkv._security.identity import CURVE_KEY_KIND
from dkv.client import AsyncClient, Client
from dkv_cli.ctl.main import cli
from dkv_services.certs.authority import Authority
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.writing import create_file, generate_curve_pair, write_secret
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

if TYPE_CHECKING:
    from tests.support.etcd.ports import EtcdPorts

NODE_COMMAND = (sys.executable, "-m", "dkv_cli.node.main")


def make_certificates(directory: Path, names: Iterable[str], days: int = 10) -> Authority:
    """Create a certificate authority (CA) and its directory, as `dkvctl certs` does.

    It has the server certificate, a certificate for each node in `names`, and the client
    certificates "admin", "writer" and "reader".
    """
    with CertificateDirectory(directory, now_ms(), lambda _path: None, create=True) as certs:
        certs.ensure_authority(days)
        for role in ("server", "admin", "writer", "reader"):
            certs.certify(role, role, days)
        for name in names:
            certs.certify(name, "node", days)
        return certs.authority()


def issue(
    authority: Authority, directory: Path, name: str, role: str, days: int = 10
) -> Certificate:
    """Generate a key and a certificate, and write them to `name`.key and `name`.cert."""
    pair = generate_curve_pair()
    certificate = authority.certify(name, pair.public, role, now_ms(), days)
    write_secret(directory / f"{name}.key", CURVE_KEY_KIND, pair.secret, None)
    create_file(directory / f"{name}.cert", certificate.text, 0o644)
    return certificate


def ulimit(arguments: str) -> list[str]:
    """Return a `Node.wrapper` that sets a resource limit, such as "-n 256"."""
    return ["sh", "-c", f'ulimit {arguments}; exec "$@"', "sh"]


@dataclass(slots=True)
class Node:
    """How a node is started. Changes apply at its next start.

    Attributes:
        host: The IP address on which the node listens.
        advertised_host: The node's host in `--initial-cluster`, if that is not `host`.
        wrapper: A command that executes `command`, such as `env` or `nsenter` with arguments.
        command: The command that runs `dkv`.
        joins: Whether the node joins the running nodes instead of bootstrapping.
    """

    data_dir: Path
    peer_port: int
    client_port: int
    metrics_port: int
    etcd_port: int
    host: str = "127.0.0.1"
    advertised_host: str = ""
    wrapper: Sequence[str] = ()
    command: Sequence[str] = NODE_COMMAND
    joins: bool = False


class Cluster:
    """Nodes that run with the documented options, once `start` or `serve` is called.

    Leaving the `with` block kills all nodes. Methods that take `*names` default to all nodes.

    Args:
        directory: Holds the certificates, the data directories and the log output.
        size: The number of nodes, which are named n1, n2, ...
        names: Other names for the nodes, instead of `size`.
        secure: Whether the nodes require certificates.
        metrics: Whether the nodes serve metrics and health checks.
        etcd: The scheme with which the nodes serve the etcd API, if they do. "https" needs a secure
            cluster, and "http" an insecure one or the option `--etcd-open`.
        options: Further options for every node, each as `--option` or `--option=value`.
        wrapper: The initial `Node.wrapper` of every node.
        certificate_days: The lifetime of the CA and of the initial certificates.

    Attributes:
        nodes: The settings of each node, by name.
        processes: The processes that were started and not yet reaped, by node name.
        certs: The directory for `--certs`.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        names: Sequence[str] = (),
        secure: bool = True,
        metrics: bool = False,
        etcd: Literal["http", "https"] | None = None,
        options: Iterable[str] = (),
        wrapper: Sequence[str] = (),
        certificate_days: int = 10,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.certs = directory / "certs"
        self.secure = secure
        self.options = list(options)
        self.wait_timeout_s = WAIT_TIMEOUT_S
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._has_metrics = metrics
        self._wrapper = wrapper
        names = names or [f"n{i + 1}" for i in range(size)]
        self.nodes = {name: self._create_node(name) for name in names}
        if secure:
            self.authority = make_certificates(self.certs, names, certificate_days)
        self._etcd: EtcdPorts | None = None
        if etcd:
            # Importing gRPC is slow, and most clusters do not need it.
            from tests.support.etcd import ports

            self._etcd = ports.EtcdPorts(self, etcd)

    def _create_node(self, name: str) -> Node:
        peer, client, metrics, etcd = free_ports(4)
        return Node(self.directory / name, peer, client, metrics, etcd, wrapper=self._wrapper)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        for name, process in list(self.processes.items()):
            # pytest shows this output only if the test fails.
            if process.poll() is not None:
                print(
                    f"{name} had exited with {process.returncode}:\n{self.read_log(name)[-2_000:]}"
                )
            self.kill(name)

    # -- configuration ---------------------------------------------------------------------------
    @property
    def names(self) -> list[str]:
        return list(self.nodes)

    @property
    def etcd(self) -> EtcdPorts:
        assert self._etcd, "the cluster was created without `etcd`"
        return self._etcd

    def flags(self, name: str, **overrides: str | None) -> list[str]:
        """Return a node's options. `data_dir="x"` overrides `--data-dir`, and None omits it."""
        node = self.nodes[name]
        members = [other for other in self.processes if other != name] if node.joins else self.names
        flags = [
            f"--name={name}",
            f"--data-dir={node.data_dir}",
            f"--listen-peer-address={node.host}:{node.peer_port}",
            f"--listen-client-address={node.host}:{node.client_port}",
            f"--initial-cluster={self.format_members(members)}",
            f"--certs={self.certs}" if self.secure else "--insecure",
        ]
        if node.joins:
            flags.append("--initial-cluster-state=existing")
        if self._has_metrics:
            flags.append(f"--metrics-address={node.host}:{node.metrics_port}")
        if self._etcd:
            flags += self._etcd.flags(name)
        by_option = {flag.partition("=")[0]: flag for flag in (*flags, *self.options)}
        for key, value in overrides.items():
            option = f"--{key.replace('_', '-')}"
            if value is None:
                del by_option[option]
            else:
                by_option[option] = f"{option}={value}"
        return list(by_option.values())

    def format_members(self, names: Iterable[str]) -> str:
        """Return the value of `--initial-cluster` that lists these nodes."""
        entries = []
        for name in names:
            node = self.nodes[name]
            host = node.advertised_host or node.host
            entries.append(f"{name}={host}:{node.peer_port}/{node.client_port}")
        return ",".join(entries)

    def issue(self, name: str, role: str, days: int = 10) -> Certificate:
        """Add a key and a certificate to `certs`."""
        return issue(self.authority, self.certs, name, role, days)

    def prepare_join(self, name: str) -> None:
        """Make the node join the running nodes. A new node also gets ports and a certificate."""
        if name not in self.nodes:
            self.nodes[name] = self._create_node(name)
            if self.secure:
                self.issue(name, "node")
        self.nodes[name].joins = True

    def reassign_ports(self) -> None:
        """Give every node new peer and client ports for its next start."""
        for node in self.nodes.values():
            node.peer_port, node.client_port = free_ports(2)

    def data_dir(self, name: str) -> Path:
        return self.nodes[name].data_dir

    def launcher(self, name: str) -> list[str]:
        """Return the node's command line without its options."""
        return [*self.nodes[name].wrapper, *self.nodes[name].command]

    # -- processes -------------------------------------------------------------------------------
    def start(self, *names: str, **overrides: str | None) -> None:
        """Start nodes without waiting for them. `overrides` are passed to `flags`."""
        for name in names or self.names:
            self.processes[name] = self._start_process(name, self.flags(name, **overrides))

    def serve(self, *names: str, **overrides: str | None) -> Self:
        """Start nodes, and wait until they and their etcd ports serve."""
        self.start(*names, **overrides)
        self.wait_serving(*names)
        if self._etcd:
            self._etcd.wait_healthy(*names)
        return self

    def _start_process(self, name: str, flags: list[str]) -> Any:
        if IS_WINDOWS:
            from tests.support.processes.wine import LinuxNode

            return LinuxNode(flags, self.log_path(name))
        with self.log_path(name).open("ab") as log_file:
            return subprocess.Popen(
                [*self.launcher(name), *flags],
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
            )

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def stop(self, *names: str) -> dict[str, int]:
        """Stop nodes with SIGTERM, and return their exit codes."""
        for name in names or self.names:
            self.processes[name].terminate()
        return {name: self.wait(name) for name in names or self.names}

    def wait(self, name: str) -> int:
        """Wait for a node to exit, and return its exit code."""
        code = self.processes[name].wait(self.wait_timeout_s)
        del self.processes[name]
        return code

    def pause(self, name: str) -> None:
        process = self.processes[name]
        process.send_signal(signal.SIGSTOP)
        # The node's other threads keep serving until one thread has been scheduled to take the
        # signal.
        if process.returncode is None:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self, name: str) -> None:
        self.processes[name].send_signal(signal.SIGCONT)

    def signal(self, name: str, signal_number: int) -> None:
        self.processes[name].send_signal(signal_number)

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.out"

    def read_log(self, name: str) -> str:
        """Return the node's standard output and standard error, across all restarts."""
        return self.log_path(name).read_text()

    def log_messages(self, name: str, reason: str, level: str = r"\w+") -> list[str]:
        """Return the messages that the node has logged with this reason and level."""
        return re.findall(rf"(?m)^\S+ +\S+ +{level} +{reason}: (.*)", self.read_log(name))

    # -- clients ---------------------------------------------------------------------------------
    def client_options(self, principal: str = "admin") -> dict[str, Any]:
        if not self.secure:
            return {"insecure": True}
        cert = self.certs / f"{principal}.cert"
        key = self.certs / f"{principal}.key"
        trust = self.certs / "trust"
        return {"cert": cert, "key": key, "cacert": trust}

    def endpoints(self, *names: str) -> list[str]:
        nodes = [self.nodes[name] for name in names or self.names]
        return [f"{node.host}:{node.client_port}" for node in nodes]

    def client(self, *names: str, principal: str = "admin", **options: Any) -> Client:
        """Return a client. If `names` are given, it never connects to any other node."""
        # `pin` stops the client from using other members that it discovers.
        options = {"pin": bool(names), "timeout": self.wait_timeout_s, **options}
        return Client(self.endpoints(*names), **{**self.client_options(principal), **options})

    def async_client(self, *names: str, principal: str = "admin", **options: Any) -> AsyncClient:
        options = {"pin": bool(names), "timeout": self.wait_timeout_s, **options}
        return AsyncClient(self.endpoints(*names), **{**self.client_options(principal), **options})

    def ctl(self, line: str, stdin: str = "", code: int = 0, principal: str = "admin") -> str:
        """Run dkvctl in this process against the first node, and return its output.

        Args:
            line: The arguments, separated by spaces.
            stdin: The command's input.
            code: The expected exit code.
            principal: The name of the client certificate.
        """
        files = [f"--{option}={path}" for option, path in self.client_options(principal).items()]
        options = files if self.secure else ["--insecure"]
        options += [f"--endpoint={self.endpoints()[0]}", f"--timeout={self.wait_timeout_s}s"]
        result = CliRunner().invoke(cli, [*options, *line.split()], input=stdin)
        assert result.exit_code == code, result.output
        return result.output

    # -- waiting ---------------------------------------------------------------------------------
    def wait_serving(self, *names: str) -> None:
        """Wait until each of these nodes serves a linearizable read."""
        for name in names or self.names:
            with self.client(name) as kv:
                kv.count(b"\0never")

    def wait_for_log(self, name: str, text: str) -> None:
        """Wait until the node's log output contains `text`."""
        wait_until(
            lambda: text in self.read_log(name),
            f"{name} logs {text!r}",
            timeout_s=self.wait_timeout_s,
        )

    def leader(self) -> str:
        """Wait until a running node is the leader, and return its name."""
        # The short timeout only moves on from a paused node. The connections outlast it.
        with ExitStack() as stack:
            clients = [stack.enter_context(self.client(n, timeout=1.0)) for n in self.processes]
            return wait_until(
                lambda: self._find_leader(clients),
                "a leader is elected",
                timeout_s=self.wait_timeout_s,
            )

    def follower(self) -> str:
        """Return the name of the first node that is not the leader."""
        leader = self.leader()
        return next(name for name in self.names if name != leader)

    def _find_leader(self, clients: list[Client]) -> str | None:
        for kv in clients:
            with suppress(DkvError):
                # A linearizable read succeeds only if a quorum confirms the leader.
                kv.count(b"\0never")
                leader = str(kv.members().leader)
                if leader in self.processes:
                    return leader
        return None


# The type of the fixture `start_cluster`.
StartCluster = Callable[..., Cluster]
