"""One server with a single member, either dkv or etcd, and the data that it has been given."""

import os
import random
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc

from benchmarks.harness import cleanup, machine
from benchmarks.harness.processes import Processes
from benchmarks.systems.etcd import Stubs, node_command
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.processes import releases
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports

TIMEOUT_S = 120
_CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]


class Scene:
    """A server that speaks etcd's API. Scenes with the same size and seed get the same data.

    Attributes:
        size: The number of keys, versions or jobs.
        directory: The working directory of commands.
        environment: The variables with which commands find the server.
        pids: The processes that count as the server.
        marks: The keys, revisions and ids that the rows refer to, by name.
    """

    stubs: Stubs

    def __init__(self, stack: ExitStack, size: int, seed: int) -> None:
        self.stack = stack
        self.size = size
        self.rng = random.Random(seed)
        self.directory: Path = cleanup.create_scratch_directory(stack)
        self.environment = dict(os.environ)
        # Otherwise each command would compile its source again.
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self.pids: list[int] = []
        self.marks: dict[str, Any] = {}

    def __getitem__(self, mark: str) -> Any:
        return self.marks[mark]

    def read_revision(self) -> int:
        return int(self.stubs.range(pb.RangeRequest(key=b"none")).header.revision)

    def _connect(self, address: str) -> None:
        channel = self.stack.enter_context(grpc.insecure_channel(address, _CHANNEL_OPTIONS))
        self.stubs = Stubs(channel)
        self.stubs.range(pb.RangeRequest(key=b"none"), wait_for_ready=True, timeout=TIMEOUT_S)
        self.environment["ETCDCTL_ENDPOINTS"] = address
        self.environment["ETCDCTL_COMMAND_TIMEOUT"] = f"{TIMEOUT_S}s"


class EtcdScene(Scene):
    """etcd with its defaults, without TLS."""

    def __init__(self, stack: ExitStack, size: int, seed: int) -> None:
        super().__init__(stack, size, seed)
        processes = Processes(self.directory / "server")
        stack.callback(processes.kill)
        client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
        processes.start("etcd", node_command("n1", f"http://{client}", {"n1": f"http://{peer}"}))
        processes.wait_until((processes.directory / "n1/member/snap/db").exists, "etcd starts")
        self.pids += processes.pids
        self._connect(client)


class DkvScene(Scene):
    """A secured node, whose etcd port has no TLS. `kv` is for preparing the input."""

    def __init__(self, stack: ExitStack, size: int, seed: int, options: Sequence[str]) -> None:
        super().__init__(stack, size, seed)
        cluster = Cluster(self.directory / "server", 1, etcd="http", options=options)
        cluster.options += ["--etcd-open", "--quota=0"]
        cluster.wait_timeout_s = TIMEOUT_S
        releases.use_source(cluster, machine.ROOT)
        self.cluster = stack.enter_context(cluster).serve()
        self.kv = stack.enter_context(cluster.client())
        self.pids += [cluster.processes["n1"].pid, cluster.etcd.pid()]
        settings = {"endpoint": cluster.endpoints()[0], "timeout": f"{TIMEOUT_S}s"}
        for name, value in (settings | cluster.client_options()).items():
            self.environment[f"DKVCTL_{name.upper()}"] = str(value)
        self.environment["PYTHONPATH"] = releases.python_path_for(machine.ROOT)
        self._connect(cluster.etcd.address())
