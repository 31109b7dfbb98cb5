"""Real nodes for tests and measurements: processes, ports and certificates, in one folder.

Closing a cluster ends every process that it started.
"""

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
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.authority import Authority, create_authority
from dkv.security.issuing.writing import create_file, generate_curve_pair, write_secret
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S

_NODE = "dkv_cli.node.main"


def make_certificates(directory: Path, names: Iterable[str]) -> Authority:
    """Make an authority, a server pair, a pair per node, and clients admin, writer and reader."""
    directory.mkdir(parents=True, exist_ok=True)
    authority = create_authority(directory / "authority.key", None)
    now_s = int(time.time())
    server = issue(authority, directory, "server", "server")
    trust = authority.create_trust(now_s, 10)._replace(server_certificates=(server,))
    create_file(directory / "trust", trust.text, 0o644)
    for name in names:
        issue(authority, directory, name, "node")
    for role in ("admin", "writer", "reader"):
        issue(authority, directory, role, role)
    return authority


def issue(authority: Authority, directory: Path, name: str, role: str, days: int = 10) -> Any:
    pair = generate_curve_pair()
    certificate = authority.certify(name, pair.public, role, time.time_ns() // 1_000_000, days)
    write_secret(directory / f"{name}.key", CURVE_KEY_KIND, pair.secret, None)
    create_file(directory / f"{name}.cert", certificate.text, 0o644)
    return certificate


class Cluster:
    """`size` nodes n1, n2, … under `directory`, not started yet."""

    def __init__(
        self, directory: Path, size: int = 3, *, secure: bool = True, options: Iterable[str] = ()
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
        self.joined: set[str] = set()  # nodes that were added later
        self.wait_timeout_s = WAIT_TIMEOUT_S
        self.ulimit = ""  # what to type after `ulimit` before a node starts
        if secure:
            self.authority = make_certificates(directory / "certs", self.names)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        for name, process in list(self.processes.items()):
            if process.poll() is not None:  # pytest shows this if the test has failed
                print(
                    f"{name} had ended with {process.returncode}:\n{self.read_log(name)[-2_000:]}"
                )
            self.kill(name)

    # -- processes -------------------------------------------------------------------------------
    def flags(self, name: str, **changes: str) -> list[str]:
        certs = self.directory / "certs"
        options = {
            "name": name,
            "data-dir": str(self.data_dir(name)),
            "listen-peer-address": f"{self.hosts[name]}:{self.peer_ports[name]}",
            "listen-client-address": f"{self.hosts[name]}:{self.client_ports[name]}",
            "initial-cluster": self._pairs(self.peer_ports),
            "advertise-nodes": self._pairs(self.client_ports),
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
        options |= {key.replace("_", "-"): value for key, value in changes.items()}
        insecure = [] if self.secure else ["--insecure"]
        return [*(f"--{k}={v}" for k, v in options.items()), *insecure, *self.options]

    def prepare_join(self, name: str) -> None:
        """Prepare a node that is no member yet and not started.

        A known name gets an empty disk again.
        """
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
        return [sys.executable, "-m", _NODE]

    def launcher(self, name: str) -> list[str]:
        """The command to which the options of a node are appended."""
        server = self.node_command(name)
        limited = ["sh", "-c", f'ulimit {self.ulimit}; exec "$@"', "sh"] if self.ulimit else []
        return [*limited, *server]

    def start(self, *names: str, **changes: str) -> None:
        for name in names or self.names:
            with self.log_path(name).open("ab") as lines:
                self.processes[name] = subprocess.Popen(
                    [*self.launcher(name), *self.flags(name, **changes)],
                    stdin=subprocess.DEVNULL,
                    stdout=lines,
                    stderr=lines,
                    env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")},
                )

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def stop(self, *names: str) -> dict[str, int]:
        """Stop nodes with SIGTERM. Returns their exit codes."""
        for name in names or self.names:
            self.processes[name].terminate()
        return {name: self.wait(name) for name in names or self.names}

    def wait(self, name: str) -> int:
        """Wait until a node has ended by itself. Returns its exit code."""
        code = self.processes[name].wait(self.wait_timeout_s)
        del self.processes[name]
        return code

    def pause(self, name: str) -> None:
        self.processes[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.processes[name].send_signal(signal.SIGCONT)

    def signal(self, name: str, number: int) -> None:
        self.processes[name].send_signal(number)

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.out"

    def read_log(self, name: str) -> str:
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
        """A client that knows these nodes (default: all).

        If `names` are given, it uses no others.
        """
        options = {"pin": bool(names), "timeout": self.wait_timeout_s, **options}
        return Client(self.endpoints(*names), **{**self.client_options(principal), **options})

    def async_client(self, *names: str, principal: str = "admin", **options: Any) -> AsyncClient:
        options = {"pin": bool(names), "timeout": self.wait_timeout_s, **options}
        return AsyncClient(self.endpoints(*names), **{**self.client_options(principal), **options})

    # -- waiting ---------------------------------------------------------------------------------
    def wait_serving(self, *names: str) -> None:
        """Wait until each of these nodes answers a linearizable read."""
        for name in names or self.names:
            with self.client(name) as kv:
                kv.count(b"\0never")

    def leader(self) -> str:
        """The leader, as a majority of the running nodes confirms it."""
        give_up = time.monotonic() + self.wait_timeout_s
        while time.monotonic() < give_up:
            for name in self.processes:
                with suppress(DkvError), self.client(name, timeout=1.0) as kv:
                    kv.count(b"\0never")  # a leader that a majority confirms
                    leader = str(kv.members()["leader"])
                    if leader in self.processes:
                        return leader
        raise AssertionError(f"no leader within {self.wait_timeout_s:.0f} s")

    def _pairs(self, ports: dict[str, int]) -> str:
        return ",".join(f"{name}={self.hosts[name]}:{port}" for name, port in ports.items())
