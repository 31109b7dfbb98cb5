"""etcd with mutual TLS, through bare grpcio stubs.

The classes implement the protocols in `interface`. etcd has no official Python client, so it gets
the best case for one: no wrapper around the stubs, a connection to the leader, the server's lock
service, and a single stream for all watches. `lock` reuses one lease per client.
"""

import shutil
import subprocess
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path

import grpc

from benchmarks.clients.interface import (
    PAGE_KEYS,
    KeyRange,
    in_background,
    require,
)
from benchmarks.harness.processes import Processes
from benchmarks.systems.etcd import (
    EtcdHistory,
    Stubs,
    build_put,
    installed_version,
    node_command,
    put_all,
)
from dkv_actors.core.kv.retention import DEFAULT_HISTORY_VERSIONS
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# The files are those of `create_certificate`.
TLS_OPTIONS = (
    "--cert-file=cert", "--key-file=key", "--trusted-ca-file=cert", "--client-cert-auth",
    "--peer-cert-file=cert", "--peer-key-file=key", "--peer-trusted-ca-file=cert",
    "--peer-client-cert-auth",
)  # fmt: skip
# These match dkv's defaults. With its own, etcd would take twice as long to fail over.
_ELECTION_OPTIONS = ("--election-timeout=500", "--pre-vote")
# Without a pool of its own, a channel would share its connection with all other clients.
CHANNEL_OPTIONS = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
_FAILOVER_ATTEMPT_S = 0.1
_LOCK_LEASE = pb.LeaseGrantRequest(TTL=24 * 3_600)  # It must not expire during a later run.


def create_certificate(directory: Path, hosts: Iterable[str]) -> grpc.ChannelCredentials:
    """Write the files `cert` and `key` for these IP addresses, and return a client's credentials.

    One self-signed certificate serves as the CA, and identifies the nodes and the clients.
    """
    names = ",".join(f"IP:{host}" for host in hosts)
    command = (
        "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
        "-subj", "/CN=bench", "-addext", f"subjectAltName={names}",
        "-keyout", "key", "-out", "cert",
    )  # fmt: skip
    subprocess.run(command, cwd=directory, check=True, capture_output=True)
    certificate = (directory / "cert").read_bytes()
    key = (directory / "key").read_bytes()
    return grpc.ssl_channel_credentials(certificate, key, certificate)


def _build_compare_and_swap(key: bytes, revision: int, value: bytes) -> pb.TxnRequest:
    compare = pb.Compare(key=key, target=pb.Compare.MOD, mod_revision=revision)
    return pb.TxnRequest(compare=[compare], success=[build_put(key, value)])


class EtcdClient:
    def __init__(self, leader: Stubs, followers: list[Stubs]) -> None:
        self._stubs = leader
        self._fallbacks = deque(followers)
        self._lock_lease = 0

    def put(self, key: bytes, value: bytes) -> None:
        self._stubs.put(pb.PutRequest(key=key, value=value))

    def put_with_failover(self, key: bytes, value: bytes) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            try:
                self._stubs.put(pb.PutRequest(key=key, value=value), timeout=_FAILOVER_ATTEMPT_S)
                return
            except grpc.RpcError:
                require(time.monotonic() < deadline, "no node accepts puts")
                self._fallbacks.append(self._stubs)
                self._stubs = self._fallbacks.popleft()

    def put_all(self, items: dict[bytes, bytes]) -> None:
        put_all(self._stubs, items)

    def get(self, key: bytes) -> bytes:
        return self._stubs.range(pb.RangeRequest(key=key)).kvs[0].value

    def compare_and_swap(self, key: bytes, revision: int, value: bytes) -> int:
        response = self._stubs.txn(_build_compare_and_swap(key, revision, value))
        require(response.succeeded, "a comparison failed")
        return response.header.revision

    def read_range(self, keys: KeyRange) -> int:
        # Each page is a range of its own. With `limit`, etcd would walk its index to the end of the
        # whole range for every page, which makes a long list much slower.
        total_bytes = 0
        for first in range(0, keys.key_count, PAGE_KEYS):
            request = pb.RangeRequest(key=keys.key(first), range_end=keys.key(first + PAGE_KEYS))
            items = self._stubs.range(request).kvs
            total_bytes += sum(len(item.key) + len(item.value) for item in items)
        return total_bytes

    @contextmanager
    def lock(self, name: bytes) -> Iterator[None]:
        if not self._lock_lease:
            self._lock_lease = self._stubs.grant(_LOCK_LEASE).ID
        held = self._stubs.lock(pb.LockRequest(name=name, lease=self._lock_lease))
        yield
        self._stubs.unlock(pb.UnlockRequest(key=held.key))


class AsyncEtcdClient:
    def __init__(self, stubs: Stubs) -> None:
        self._stubs = stubs
        self._lock_lease = 0

    async def put(self, key: bytes, value: bytes) -> None:
        await self._stubs.put(pb.PutRequest(key=key, value=value))

    async def get(self, key: bytes) -> bytes:
        return (await self._stubs.range(pb.RangeRequest(key=key))).kvs[0].value

    @asynccontextmanager
    async def lock(self, name: bytes) -> AsyncIterator[None]:
        if not self._lock_lease:
            self._lock_lease = (await self._stubs.grant(_LOCK_LEASE)).ID
        held = await self._stubs.lock(pb.LockRequest(name=name, lease=self._lock_lease))
        yield
        await self._stubs.unlock(pb.UnlockRequest(key=held.key))

    @asynccontextmanager
    async def watch(
        self, keys: list[bytes], on_event: Callable[[bytes], None]
    ) -> AsyncIterator[None]:
        stream = self._stubs.watch()

        async def consume() -> None:
            while True:
                for event in (await stream.read()).events:
                    on_event(event.kv.key)

        for key in keys:
            await stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key)))
        for _ in keys:
            require((await stream.read()).created, "a watch was rejected")
        async with in_background([consume()]):
            yield


class EtcdApi:
    """The clients of a cluster that serves etcd's API. A subclass sets the attributes."""

    _addresses: dict[str, str]
    _tls: grpc.ChannelCredentials
    leader: Callable[[], str]

    @property
    def urls(self) -> list[str]:
        return [f"https://{address}" for address in self._addresses.values()]

    @contextmanager
    def connect(self) -> Iterator[EtcdClient]:
        with ExitStack() as stack:
            nodes = {node: stack.enter_context(self._open(node)) for node in self._addresses}
            # A channel connects on its first call, which must not count towards a failover.
            for stubs in nodes.values():
                stubs.status(pb.StatusRequest())
            leader = nodes.pop(self.leader())
            yield EtcdClient(leader, list(nodes.values()))

    @asynccontextmanager
    async def connect_async(self, node: str | None = None) -> AsyncIterator[AsyncEtcdClient]:
        address = self._addresses[node or self.leader()]
        async with grpc.aio.secure_channel(address, self._tls, CHANNEL_OPTIONS) as channel:
            yield AsyncEtcdClient(Stubs(channel))

    def watcher_nodes(self) -> list[str | None]:
        return list(self._addresses)  # etcd's Go client also balances over all endpoints.

    @contextmanager
    def _open(self, node: str) -> Iterator[Stubs]:
        address = self._addresses[node]
        with grpc.secure_channel(address, self._tls, CHANNEL_OPTIONS) as channel:
            yield Stubs(channel)


class EtcdStore(EtcdApi):
    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        history_versions: int = DEFAULT_HISTORY_VERSIONS,
        wrapper: Sequence[str] = (),
        options: Sequence[str] = (),
    ) -> None:
        self.history = EtcdHistory(lambda: self._open(self.leader()), history_versions)
        self._wrapper = wrapper
        self._options = [*TLS_OPTIONS, *_ELECTION_OPTIONS, *options]
        self._processes = Processes(directory)
        self._addresses = {}
        self._peer_urls: dict[str, str] = {}
        for number in range(1, size + 1):
            client_port, peer_port = free_ports(2)
            self._addresses[f"n{number}"] = f"127.0.0.1:{client_port}"
            self._peer_urls[f"n{number}"] = f"https://127.0.0.1:{peer_port}"
        self._tls = create_certificate(directory, ["127.0.0.1"])

    @staticmethod
    def missing_packages() -> list[str]:
        packages = {"etcd": "etcd-server", "openssl": "openssl"}
        return [package for program, package in packages.items() if not shutil.which(program)]

    @staticmethod
    def version() -> str:
        return installed_version()

    @property
    def pids(self) -> dict[str, int]:
        return {node: self._processes.pid(node) for node in self._addresses}

    def start(self, *nodes: str) -> None:
        for node in nodes or self._addresses:
            command = node_command(node, f"https://{self._addresses[node]}", self._peer_urls)
            self._processes.start(node, [*self._wrapper, *command, *self._options])
        self._processes.wait_until(lambda: all(map(self._serves, self._addresses)), "etcd serves")

    def kill(self, node: str) -> None:
        self._processes.kill(node)

    def close(self) -> None:
        self._processes.kill()

    def leader(self) -> str:
        return wait_until(lambda: next(filter(self._leads, self._addresses), None), "etcd leader")

    def internal_ports(self) -> list[int]:
        return []

    def _serves(self, node: str) -> bool:
        try:
            with self._open(node) as stubs:
                stubs.range(pb.RangeRequest(key=b"health"), timeout=1)
        except grpc.RpcError:
            return False
        return True

    def _leads(self, node: str) -> bool:
        with self._open(node) as stubs:
            status = stubs.status(pb.StatusRequest(), timeout=WAIT_TIMEOUT_S)
        return status.leader == status.header.member_id
