"""Three nodes that speak etcd's API, etcd's own or dkv's, and two clients for both.

etcd's defaults sync the log before a write is acknowledged. They are unchanged except for the quota
of the database, which a long run of puts would reach. After each run of puts, its revision must
have grown accordingly.
"""

import http.client
import json
import shutil
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.harness import machine
from benchmarks.harness.closed_loop import Broken, Loop
from benchmarks.harness.processes import NotStarted, Processes
from benchmarks.harness.workloads import KEYS, Measured, Work, warmup_s
from benchmarks.systems import h2load, http2
from dkv.errors import DkvError
from tests.support.etcd.cluster import EtcdCluster
from tests.support.processes.ports import free_ports

_NODES = 3
_QUOTA_BYTES = 8 * 2**30


class Etcd:
    name = "etcd"

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes = Processes(directory)
        ports = free_ports(2 * _NODES)
        self._clients = ports[:_NODES]
        self._peers = ports[_NODES:]

    @staticmethod
    def absent() -> list[str]:
        """Return what is not installed, as packages of Debian and Ubuntu."""
        packages = {"etcd": "etcd-server", "h2load": "nghttp2-client"}
        return [package for program, package in packages.items() if not shutil.which(program)]

    @staticmethod
    def can_run() -> bool:
        return shutil.which("etcd") is not None

    def clients(self, work: Work) -> list[str]:
        """h2load runs for whole seconds, so it takes no part in the short rounds of waits. etcd
        needs no pipelining, because calls share a connection anyway."""
        if work.pipelined:
            return []
        return ["h2load", "python"] if h2load.is_here() and work.outstanding > 1 else ["python"]

    @property
    def pids(self) -> list[int]:
        return self._processes.pids

    def version(self) -> str:
        printed = subprocess.run(["etcd", "--version"], capture_output=True, text=True).stdout
        return printed.split("\n", 1)[0].rpartition(" ")[2]

    def start(self) -> None:
        """Start the nodes and put all keys."""
        pairs = [f"n{i}={_url(port)}" for i, port in enumerate(self._peers)]
        for i, (client, peer) in enumerate(zip(self._clients, self._peers, strict=True)):
            self._processes.start(f"n{i}", [
                "etcd", "--name", f"n{i}", "--data-dir", str(self.directory / f"n{i}"),
                "--listen-client-urls", _url(client), "--advertise-client-urls", _url(client),
                "--listen-peer-urls", _url(peer), "--initial-advertise-peer-urls", _url(peer),
                "--initial-cluster", ",".join(pairs), "--initial-cluster-state", "new",
                "--quota-backend-bytes", str(_QUOTA_BYTES),
                "--logger", "zap", "--log-level", "warn",
            ])  # fmt: skip
        self._processes.wait_until(self._all_follow, "leader of etcd")
        self._fill()

    def _fill(self) -> None:
        fill = partial(http2.Calls, Work("put", 64))
        Loop(f"{self.name}'s filling", fill, [self._port()], 64, lambda turn: turn).run_turns(KEYS)

    def run(self, client: str, work: Work, seconds: float) -> Measured:
        before = self._revision()
        port = self._port(work.at_follower)
        if client == "h2load":
            done = h2load.run(work, port, seconds, self.directory)
        else:
            make = partial(http2.Calls, work)
            loop = Loop("python", make, [port], work.outstanding, connections=work.lines)
            done = loop.run(seconds, warmup_s(seconds))
        grown = self._revision() - before
        if work.operation == "put" and grown < done.operations:
            raise Broken(
                f"{self.name}: {done.operations} puts were counted, and {grown} took place"
            )
        return done

    def close(self) -> None:
        self._processes.kill()

    # -- the nodes -------------------------------------------------------------------------------
    def _port(self, at_follower: bool = False) -> int:
        """Return the leader's port, or that of a follower."""
        leader = self._leader()
        if leader is None:
            raise Broken(f"{self.name} has lost its leader")
        return next(port for port in self._clients if (port != leader) == at_follower)

    def _leader(self) -> int | None:
        for port in self._clients:
            status = _status(port)
            if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                return port
        return None

    def _all_follow(self) -> bool:
        """Return whether each node serves and knows a leader."""
        return all(_status(port).get("leader") for port in self._clients)

    def _revision(self) -> int:
        return int(_status(self._port())["header"]["revision"])


class EtcdPort(Etcd):
    """The plain build of dkv. Its nodes are secured, and their etcd ports are opened: like etcd
    here, they need neither TLS nor a user."""

    name = "port"

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cluster = EtcdCluster(directory, _NODES, secure=True, options=["--etcd-open"])
        self._clients = list(self.cluster.etcd_ports.values())

    @staticmethod
    def absent() -> list[str]:
        return [] if h2load.is_here() else ["nghttp2-client"]

    @staticmethod
    def can_run() -> bool:
        return True

    @property
    def pids(self) -> list[int]:
        nodes = self.cluster.processes
        return [*(node.pid for node in nodes.values()), *map(self.cluster.child, nodes)]

    def version(self) -> str:
        return machine.commit()

    def start(self) -> None:
        try:
            self.cluster.serve()
        except (DkvError, AssertionError) as error:
            raise NotStarted(f"dkv's etcd port does not serve: {error}") from error
        self._fill()

    def close(self) -> None:
        for name in list(self.cluster.processes):
            self.cluster.kill(name)


def _url(port: int) -> str:
    return f"http://127.0.0.1:{port}"


def _status(port: int) -> dict[str, Any]:
    """Return a node's status. OSError: it does not answer, or not as expected."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=2)
    try:
        connection.request("POST", "/v3/maintenance/status", "{}")
        answer = connection.getresponse()
        found = json.loads(answer.read())
    except (http.client.HTTPException, ValueError) as error:
        raise OSError(f"etcd's status: {error}") from error
    finally:
        connection.close()
    if answer.status != http.client.OK:
        raise OSError(f"etcd's status: {answer.status}")
    assert isinstance(found, dict)
    return found
