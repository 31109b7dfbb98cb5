"""A cluster of real node processes for tests and benchmarks."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from dkv.client import AsyncClient, Client
from dkv.errors import DkvError
from dkv.host.platforms import IS_WINDOWS
from dkv.security.certificate import Certificate
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.authority import Authority, create_authority
from dkv.security.issuing.writing import create_file, generate_curve_pair, write_secret
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

_NODE_MODULE = "dkv_cli.node.main"


def make_certificates(directory: Path, names: Iterable[str], days: int = 10) -> Authority:
    """Create a certificate authority (CA) and all certificates that a test cluster needs.

    These are the server certificate, a certificate for each node in `names`, and the client
    certificates "admin", "writer" and "reader". The file "trust" is dkv's CA bundle.
    """
    directory.mkdir(parents=True, exist_ok=True)
    authority = create_authority(directory / "authority.key", None)
    now_s = int(time.time())
    server = issue(authority, directory, "server", "server", days)
    trust = authority.create_trust(now_s, days)._replace(server_certificates=(server,))
    create_file(directory / "trust", trust.text, 0o644)
    for name in names:
        issue(authority, directory, name, "node", days)
    for role in ("admin", "writer", "reader"):
        issue(authority, directory, role, role, days)
    return authority


def issue(
    authority: Authority, directory: Path, name: str, role: str, days: int = 10
) -> Certificate:
    """Generate a key and a certificate, and write them to `name`.key and `name`.cert."""
    pair = generate_curve_pair()
    certificate = authority.certify(name, pair.public, role, time.time_ns() // 1_000_000, days)
    write_secret(directory / f"{name}.key", CURVE_KEY_KIND, pair.secret, None)
    create_file(directory / f"{name}.cert", certificate.text, 0o644)
    return certificate


class Cluster:
    """`size` nodes named n1, n2, ..., which run once `start` is called.

    Leaving the `with` block kills all nodes. Methods that take `*names` default to all nodes.

    Attributes:
        directory: Holds the certificates, the data directories and the log output.
        secure: Whether the nodes require certificates.
        processes: The processes that were started and not yet reaped, by node name.
        options: Additional command-line options for every node.
        joined: The nodes that start with `--join` instead of `--initial-cluster`.
        ulimit: Arguments for the shell's `ulimit`, such as "-n 256", applied to each node.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        secure: bool = True,
        options: Iterable[str] = (),
        certificate_days: int = 10,
    ) -> None:
        self.directory = directory
        self.secure = secure
        self.names = [f"n{i + 1}" for i in range(size)]
        self.hosts = dict.fromkeys(self.names, "127.0.0.1")
        ports = free_ports(2 * size)
        self.peer_ports = dict(zip(self.names, ports[:size], strict=True))
        self.client_ports = dict(zip(self.names, ports[size:], strict=True))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.options = list(options)
        self.joined: set[str] = set()
        self.wait_timeout_s = WAIT_TIMEOUT_S
        self.ulimit = ""
        if secure:
            self.authority = make_certificates(directory / "certs", self.names, certificate_days)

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

    # -- processes -------------------------------------------------------------------------------
    def flags(self, name: str, **overrides: str) -> list[str]:
        """Return a node's options. `data_dir="x"` overrides `--data-dir`, and so on."""
        certs = self.directory / "certs"
        options = {
            "name": name,
            "data-dir": str(self.data_dir(name)),
            "listen-peer-address": f"{self.hosts[name]}:{self.peer_ports[name]}",
            "listen-client-address": f"{self.hosts[name]}:{self.client_ports[name]}",
            "initial-cluster": self._format_addresses(self.peer_ports),
            # The client addresses of all nodes, which a node passes on to its clients.
            "advertise-nodes": self._format_addresses(self.client_ports),
        }
        if self.secure:
            options |= {
                "peer-cert-file": str(certs / f"{name}.cert"),
                "peer-key-file": str(certs / f"{name}.key"),
                "peer-trusted-ca-file": str(certs / "trust"),
                "cert-file": str(certs / "server.cert"),
                "key-file": str(certs / "server.key"),
                "trusted-ca-file": str(certs / "trust"),
            }
        if name in self.joined:
            others = [n for n in self.client_ports if n != name and n in self.processes]
            options |= {"initial-cluster": "", "advertise-nodes": ""}
            options["join"] = ",".join(self.endpoints(*others))
        options |= {key.replace("_", "-"): value for key, value in overrides.items()}
        insecure = [] if self.secure else ["--insecure"]
        return [*(f"--{k}={v}" for k, v in options.items()), *insecure, *self.options]

    def prepare_join(self, name: str) -> None:
        """Make the node start with `--join`. A new node also gets ports and a certificate."""
        if name not in self.names:
            self.names.append(name)
            self.hosts[name] = "127.0.0.1"
            self.peer_ports[name], self.client_ports[name] = free_ports(2)
            if self.secure:
                issue(self.authority, self.directory / "certs", name, "node")
        self.joined.add(name)

    def reassign_ports(self) -> None:
        """Give every node new ports for its next start."""
        ports = free_ports(2 * len(self.names))
        self.peer_ports = dict(zip(self.names, ports[::2], strict=True))
        self.client_ports = dict(zip(self.names, ports[1::2], strict=True))

    def data_dir(self, name: str) -> Path:
        return self.directory / name

    def node_command(self, name: str) -> list[str]:
        """Return the command that runs `dkv` for this node."""
        return [sys.executable, "-m", _NODE_MODULE]

    def launcher(self, name: str) -> list[str]:
        """Return `node_command`, preceded by any wrapper commands."""
        server = self.node_command(name)
        wrapper = ["sh", "-c", f'ulimit {self.ulimit}; exec "$@"', "sh"] if self.ulimit else []
        return [*wrapper, *server]

    def start(self, *names: str, **overrides: str) -> None:
        """Start nodes without waiting for them. `overrides` are passed to `flags`."""
        for name in names or self.names:
            self.processes[name] = self._start_process(name, self.flags(name, **overrides))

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
                env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")},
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
        # signal. macOS has `waitid` only from Python 3.13 on.
        if process.returncode is None and hasattr(os, "waitid"):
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

    # -- clients ---------------------------------------------------------------------------------
    def client_options(self, principal: str = "admin") -> dict[str, Any]:
        if not self.secure:
            return {"insecure": True}
        certs = self.directory / "certs"
        cert = certs / f"{principal}.cert"
        key = certs / f"{principal}.key"
        trust = certs / "trust"
        return {"cert": cert, "key": key, "cacert": trust}

    def endpoints(self, *names: str) -> list[str]:
        return [f"{self.hosts[name]}:{self.client_ports[name]}" for name in names or self.names]

    def client(self, *names: str, principal: str = "admin", **options: Any) -> Client:
        """Return a client. If `names` are given, it never connects to any other node."""
        # `pin` stops the client from using other members that it discovers.
        options = {"pin": bool(names), "timeout": self.wait_timeout_s, **options}
        return Client(self.endpoints(*names), **{**self.client_options(principal), **options})

    def async_client(self, *names: str, principal: str = "admin", **options: Any) -> AsyncClient:
        options = {"pin": bool(names), "timeout": self.wait_timeout_s, **options}
        return AsyncClient(self.endpoints(*names), **{**self.client_options(principal), **options})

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
        return wait_until(self._find_leader, "a leader is elected", timeout_s=self.wait_timeout_s)

    def follower(self) -> str:
        """Return the name of the first node that is not the leader."""
        leader = self.leader()
        return next(name for name in self.names if name != leader)

    def _find_leader(self) -> str | None:
        for name in self.processes:
            with suppress(DkvError), self.client(name, timeout=1.0) as kv:
                # A linearizable read succeeds only if a quorum confirms the leader.
                kv.count(b"\0never")
                leader = str(kv.members()["leader"])
                if leader in self.processes:
                    return leader
        return None

    def _format_addresses(self, ports: dict[str, int]) -> str:
        return ",".join(f"{name}={self.hosts[name]}:{port}" for name, port in ports.items())
