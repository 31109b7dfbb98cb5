"""Three-node clusters that serve etcd's API: etcd itself, and dkv through its etcd port.

etcd runs with its defaults, which sync the log before acknowledging a write. Only the database
quota is raised, because a long run would reach it. After each run of puts, the revision is checked
to confirm that the puts were applied.
"""

import http.client
import json
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from benchmarks.harness import machine
from benchmarks.harness.closed_loop import ClosedLoop, RunFailedError
from benchmarks.harness.history import FILL_BATCH_KEYS, History, overwrite
from benchmarks.harness.processes import Processes, StartupError
from benchmarks.harness.workloads import (
    KEY_COUNT,
    RunResult,
    Workload,
    warmup_s,
)
from benchmarks.systems import h2load, http2, kubernetes
from benchmarks.systems.dkv import DkvHistory
from dkv._errors import DkvError
from dkv_actors.core.kv.retention import DEFAULT_HISTORY_VERSIONS
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import METHODS
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports

_NODES = 3
_QUOTA_BYTES = 8 * 2**30
_COMPACTIONS_PER_HISTORY = 16  # As in `dkv_actors.core.kv.retention`.
_COMPACTION_POLL_S = 0.1


def installed_version() -> str:
    output = subprocess.run(["etcd", "--version"], capture_output=True, text=True).stdout
    return output.split("\n", 1)[0].rpartition(" ")[2]


def node_command(name: str, client_url: str, peer_urls: dict[str, str]) -> list[str]:
    """Return the command for the member `name`, which keeps its data in the working directory."""
    members = ",".join(f"{member}={url}" for member, url in peer_urls.items())
    return [
        "etcd", "--name", name, "--data-dir", name, "--initial-cluster", members,
        "--listen-client-urls", client_url, "--advertise-client-urls", client_url,
        "--listen-peer-urls", peer_urls[name], "--initial-advertise-peer-urls", peer_urls[name],
        "--quota-backend-bytes", str(_QUOTA_BYTES), "--logger", "zap", "--log-level", "warn",
    ]  # fmt: skip


class Stubs:
    """The methods of etcd's API on a blocking or an asyncio channel."""

    def __init__(self, channel: grpc.Channel | grpc.aio.Channel) -> None:
        def stub(name: str) -> Callable:
            method = METHODS[name]
            create = channel.stream_stream if method.streams_requests else channel.unary_unary
            # Like generated stubs, register the method, which makes each call cheaper.
            return create(
                method.grpc_path,
                method.request.SerializeToString,
                method.response.FromString,
                _registered_method=True,
            )

        self.put = stub("KV.Put")
        self.range = stub("KV.Range")
        self.delete = stub("KV.DeleteRange")
        self.txn = stub("KV.Txn")
        self.compact = stub("KV.Compact")
        self.watch = stub("Watch.Watch")
        self.grant = stub("Lease.LeaseGrant")
        self.keep_alive = stub("Lease.LeaseKeepAlive")
        self.revoke = stub("Lease.LeaseRevoke")
        self.leases = stub("Lease.LeaseLeases")
        self.lock = stub("Lock.Lock")
        self.unlock = stub("Lock.Unlock")
        self.status = stub("Maintenance.Status")


def build_put(key: bytes, value: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))


def put_all(stubs: Stubs, items: dict[bytes, bytes]) -> None:
    stubs.txn(pb.TxnRequest(success=[build_put(*item) for item in items.items()]))


class EtcdHistory:
    """Makes etcd compact when dkv would, and as far. Implements `history.History`.

    etcd's own automatic compaction by revision runs only every five minutes.

    Args:
        connect: Opens a connection to the leader.
        versions: The number of old versions to keep.
    """

    def __init__(self, connect: Callable[[], AbstractContextManager[Stubs]], versions: int) -> None:
        self._connect = connect
        self._versions = versions
        self._step = versions // _COMPACTIONS_PER_HISTORY
        self._filled_revision = 0
        self._due_revision = 0

    def fill(self, keys: Sequence[bytes]) -> None:
        with self._connect() as stubs:
            overwrite(partial(put_all, stubs), keys, self._versions)
            self._filled_revision = stubs.status(pb.StatusRequest()).header.revision
        self._due_revision = self._filled_revision + 1

    @contextmanager
    def compacting(self) -> Iterator[Callable[[], bool]]:
        stop = threading.Event()
        compacted = threading.Event()

        def compact_when_due() -> None:
            while not stop.wait(_COMPACTION_POLL_S):
                revision = stubs.status(pb.StatusRequest()).header.revision
                if revision >= self._due_revision:
                    self._due_revision = revision + self._step
                    # With `physical`, etcd answers once it has removed the versions.
                    target = self._find_target(revision)
                    stubs.compact(pb.CompactionRequest(revision=target, physical=True))
                    compacted.set()

        with self._connect() as stubs, ThreadPoolExecutor(1) as pool:
            compactor = pool.submit(compact_when_due)
            try:
                yield lambda: compacted.is_set() or compactor.done()
            finally:
                stop.set()
            compactor.result()  # Raises the error that ended it early.

    def _find_target(self, revision: int) -> int:
        """Return the revision to compact to. Those of `fill` have many versions each."""
        kept = self._versions - self._step
        kept_from_fill = kept - (revision - self._filled_revision)
        if kept_from_fill <= 0:
            return revision - kept
        return self._filled_revision - kept_from_fill // FILL_BATCH_KEYS


class Etcd:
    """An etcd cluster. Implements `benchmarks.raw.System`."""

    name = "etcd"

    def __init__(
        self, directory: Path, *, history_versions: int = DEFAULT_HISTORY_VERSIONS
    ) -> None:
        self.directory = directory
        self.history: History = EtcdHistory(self._connect, history_versions)
        self._processes = Processes(directory)
        ports = free_ports(2 * _NODES)
        self._client_ports = ports[:_NODES]
        self._peer_ports = ports[_NODES:]

    @staticmethod
    def missing_packages() -> list[str]:
        """Return the Debian packages that still need to be installed."""
        packages = {"etcd": "etcd-server", "h2load": "nghttp2-client"}
        return [package for program, package in packages.items() if not shutil.which(program)]

    @staticmethod
    def can_run() -> bool:
        return shutil.which("etcd") is not None

    def clients(self, workload: Workload) -> list[str]:
        """Return the names of the load generators that can run this workload.

        h2load only runs for whole seconds, which is too long for the latency rounds. It also uses
        so few keys that compacting its puts would be unrealistically cheap.
        """
        suits_h2load = workload.operation == "get" and workload.outstanding > 1
        return ["h2load", "python"] if suits_h2load and h2load.is_installed() else ["python"]

    @property
    def pids(self) -> list[int]:
        return self._processes.pids

    def version(self) -> str:
        return installed_version()

    def start(self) -> None:
        """Start the nodes and put all keys."""
        peer_urls = {f"n{i}": _url(port) for i, port in enumerate(self._peer_ports)}
        for name, port in zip(peer_urls, self._client_ports, strict=True):
            self._processes.start(name, node_command(name, _url(port), peer_urls))
        self._processes.wait_until(self._all_have_leader, "etcd leader")
        self._fill()

    def _fill(self) -> None:
        fill = partial(http2.GrpcProtocol, Workload("put", 64))
        ClosedLoop(
            f"{self.name} preload", fill, [self._port()], 64, lambda number: number
        ).run_requests(KEY_COUNT)

    def preload_objects(self) -> None:
        """Put the keys that the "list" workload reads."""
        loop = ClosedLoop(f"{self.name} preload", kubernetes.PreloadProtocol, [self._port()], 64)
        loop.run_requests(KEY_COUNT)

    def run(self, client: str, workload: Workload, seconds: float) -> RunResult:
        before = self._revision()
        port = self._port()
        if workload.operation == "list":
            result = kubernetes.run_lists(port, seconds)
        elif client == "h2load":
            result = h2load.run(workload, port, seconds, self.directory)
        else:
            is_update = workload.operation == "update"
            protocol = kubernetes.UpdateProtocol if is_update else http2.GrpcProtocol
            loop = ClosedLoop(
                "python",
                partial(protocol, workload),
                [port],
                workload.outstanding,
                connections=workload.connection_count,
            )
            result = loop.run(seconds, warmup_s(seconds))
        new_revisions = self._revision() - before
        if workload.operation in ("put", "update") and new_revisions < result.operations:
            raise RunFailedError(
                f"{self.name}: {result.operations} puts acknowledged, {new_revisions} applied"
            )
        return result

    def close(self) -> None:
        self._processes.kill()

    @contextmanager
    def _connect(self) -> Iterator[Stubs]:
        options = [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(f"127.0.0.1:{self._port()}", options) as channel:
            yield Stubs(channel)

    def _port(self) -> int:
        """Return the leader's port."""
        leader = self._leader_port()
        if leader is None:
            raise RunFailedError(f"{self.name} has lost its leader")
        return leader

    def _leader_port(self) -> int | None:
        for port in self._client_ports:
            status = _fetch_status(port)
            if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                return port
        return None

    def _all_have_leader(self) -> bool:
        """Return whether each node serves and knows a leader."""
        return all(_fetch_status(port).get("leader") for port in self._client_ports)

    def _revision(self) -> int:
        return int(_fetch_status(self._port())["header"]["revision"])


class EtcdPort(Etcd):
    """A dkv cluster that is accessed through its etcd-compatible port.

    Traffic between the nodes is encrypted. The etcd port requires neither TLS nor a login, to match
    the etcd cluster.
    """

    name = "port"

    def __init__(
        self, directory: Path, *, history_versions: int = DEFAULT_HISTORY_VERSIONS
    ) -> None:
        self.directory = directory
        self.cluster = Cluster(directory, _NODES, etcd="http", options=["--etcd-open"])
        self.history = DkvHistory(self.cluster, history_versions)
        self._client_ports = [node.etcd_port for node in self.cluster.nodes.values()]

    @staticmethod
    def missing_packages() -> list[str]:
        return [] if h2load.is_installed() else ["nghttp2-client"]

    @staticmethod
    def can_run() -> bool:
        return True

    @property
    def pids(self) -> list[int]:
        nodes = self.cluster.processes
        return [*(node.pid for node in nodes.values()), *map(self.cluster.etcd.pid, nodes)]

    def version(self) -> str:
        return machine.commit()

    def start(self) -> None:
        try:
            self.cluster.serve()
        except (DkvError, AssertionError) as error:
            raise StartupError(f"dkv's etcd port failed to start: {error}") from error
        self._fill()

    def close(self) -> None:
        for name in list(self.cluster.processes):
            self.cluster.kill(name)


def _url(port: int) -> str:
    return f"http://127.0.0.1:{port}"


def _fetch_status(port: int) -> dict[str, Any]:
    """Return a node's status. Raise OSError if there is no valid response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=2)
    try:
        connection.request("POST", "/v3/maintenance/status", "{}")
        response = connection.getresponse()
        status = json.loads(response.read())
    except (http.client.HTTPException, ValueError) as error:
        raise OSError(f"etcd status request failed: {error}") from error
    finally:
        connection.close()
    if response.status != http.client.OK:
        raise OSError(f"etcd status request returned HTTP {response.status}")
    assert isinstance(status, dict)
    return status
