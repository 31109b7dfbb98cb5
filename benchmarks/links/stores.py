"""Secured clusters of dkv and etcd, with each member in its own network namespace.

The methods retry without end. Their callers set the time limit, and the sandbox ends the nodes.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import grpc

from benchmarks.clients.etcd import CHANNEL_OPTIONS, TLS_OPTIONS, create_certificate
from benchmarks.harness.processes import Processes
from benchmarks.links.plan import Timeouts
from benchmarks.systems.etcd import Stubs, node_command
from dkv._errors import DkvError
from dkv._limits import MAX_REQUEST_TTL_MS, MIB
from dkv._protocol import ops
from dkv._protocol.status import MemberList
from dkv.client import AsyncClient, Do, If
from dkv_services.admin.monitoring.member_list import is_voter
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.processes.cluster import Cluster
from tests.support.processes.network import Network

Put = Callable[[bytes, bytes], Awaitable[object]]

REQUEST_ERRORS = (DkvError, grpc.RpcError)
RETRY_INTERVAL_S = 0.1
# Like etcd's calls, which have no deadline, dkv's may take as long as the link needs.
_DKV_TIMEOUT_S = MAX_REQUEST_TTL_MS / 1_000
# etcd trims its log only at a snapshot, by default after 100,000 entries.
_ETCD_SNAPSHOT_ENTRIES = 200


class Status(NamedTuple):
    """One member's view. With a trimmed log, it can only catch a new member up by a snapshot."""

    term: int
    is_leader: bool
    has_trimmed_log: bool


class Store(Protocol):
    """What the workloads need from a system. A request that fails raises a `REQUEST_ERRORS`."""

    def start(self) -> None:
        """Start all members, without waiting for them."""

    def connect(self, leader: str) -> AbstractAsyncContextManager[Put]:
        """Return a new client, which starts at the leader."""

    async def read(self, name: str) -> None:
        """Make a linearizable read on a member, which must apply all earlier writes to answer."""

    async def status(self, name: str) -> Status:
        """Ask a member for its status."""

    async def pad_log(self, leader: str) -> None:
        """Append entries that leave the state as it is, and bring the log closer to a trim."""

    async def replace(self, name: str, leader: str) -> None:
        """Kill a member, restart it with an empty disk, and wait until it is a voter again."""


async def retry[T](request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request until it succeeds."""
    while True:
        with suppress(*REQUEST_ERRORS):
            return await request()
        await asyncio.sleep(RETRY_INTERVAL_S)


class DkvStore:
    def __init__(self, directory: Path, network: Network, timeouts: Timeouts) -> None:
        options = [
            f"--election-timeout-ms={timeouts.election_ms}",
            f"--heartbeat-interval-ms={timeouts.heartbeat_ms}",
        ]
        self._cluster = Cluster(directory, names=list(network.addresses), options=options)
        for name, node in self._cluster.nodes.items():
            node.host = network.addresses[name]
            node.wrapper = network.launcher(name)

    def start(self) -> None:
        self._cluster.start()

    @asynccontextmanager
    async def connect(self, leader: str) -> AsyncIterator[Put]:
        # The client is free to turn to other nodes, because its retries are part of the cost.
        async with self._cluster.async_client(leader, pin=False, timeout=_DKV_TIMEOUT_S) as client:
            yield client.put

    async def read(self, name: str) -> None:
        async with self._cluster.async_client(name) as client:
            await client.get(b"absent")

    async def status(self, name: str) -> Status:
        async with self._cluster.async_client(name) as client:
            status = await client.status()
        consensus = status.consensus
        return Status(consensus.term, consensus.role == "leader", status.log.base_index > 0)

    async def pad_log(self, leader: str) -> None:
        # dkv also trims its log by size, which is quicker to reach than the number of entries.
        async with self._cluster.async_client(leader) as client:
            for _ in range(4):
                await client.txn([If.mod_revision(b"absent") == 1], [Do.put(b"absent", bytes(MIB))])

    async def replace(self, name: str, leader: str) -> None:
        self._cluster.kill(name)
        shutil.rmtree(self._cluster.data_dir(name))
        self._cluster.start(name)
        async with self._cluster.async_client(leader, pin=False) as client:
            # Any earlier, a late response from the old disk could cancel the replacement.
            while name not in (await retry(client.status)).consensus.replaced_disks:
                await asyncio.sleep(RETRY_INTERVAL_S)
            await retry(lambda: client.execute(ops.MemberReplace(name=name)))
            # Until the new disk has joined, the member list shows the old one as a voter.
            await retry(lambda: self.read(name))
            while not is_voter(await retry(lambda: self._list_members(client)), name):
                await asyncio.sleep(RETRY_INTERVAL_S)

    @staticmethod
    async def _list_members(client: AsyncClient) -> MemberList:
        return MemberList.from_wire((await client.execute(ops.MemberList())).result)


class EtcdStore:
    def __init__(self, directory: Path, network: Network, timeouts: Timeouts) -> None:
        self._directory = directory
        self._network = network
        self._processes = Processes(directory)
        self._credentials = create_certificate(directory, network.addresses.values())
        self._endpoints = {name: f"{host}:2379" for name, host in network.addresses.items()}
        self._peer_urls = {name: f"https://{host}:2380" for name, host in network.addresses.items()}
        self._options = [
            *TLS_OPTIONS,
            f"--election-timeout={timeouts.election_ms}",
            f"--heartbeat-interval={timeouts.heartbeat_ms}",
            f"--snapshot-count={_ETCD_SNAPSHOT_ENTRIES}",
        ]

    def start(self) -> None:
        for name in self._endpoints:
            self._start_member(name)

    def _start_member(self, name: str, *options: str) -> None:
        command = node_command(name, f"https://{self._endpoints[name]}", self._peer_urls)
        argv = [*self._network.launcher(name), *command, *self._options, *options]
        self._processes.start(name, argv, NO_PROXY="*")

    @asynccontextmanager
    async def connect(self, leader: str) -> AsyncIterator[Put]:
        async with self._open(leader) as stubs:
            yield lambda key, value: stubs.put(pb.PutRequest(key=key, value=value))

    async def read(self, name: str) -> None:
        async with self._open(name) as stubs:
            await stubs.range(pb.RangeRequest(key=b"absent"))

    async def status(self, name: str) -> Status:
        status = await self._fetch_status(name)
        has_snapshot = any((self._directory / name).glob("member/snap/*.snap"))
        return Status(status.raftTerm, status.leader == status.header.member_id, has_snapshot)

    async def pad_log(self, leader: str) -> None:
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"absent"))
        request = pb.TxnRequest(success=[delete])
        async with self._open(leader) as stubs:
            await asyncio.gather(*[stubs.txn(request) for _ in range(_ETCD_SNAPSHOT_ENTRIES)])

    async def replace(self, name: str, leader: str) -> None:
        old_id = await self._fetch_member_id(name)
        self._processes.kill(name)
        shutil.rmtree(self._directory / name)
        await self._change_members(leader, "remove", old_id)
        peer_url = self._peer_urls[name]
        await self._change_members(leader, "add", name, "--learner", f"--peer-urls={peer_url}")
        self._start_member(name, "--initial-cluster-state=existing")
        # etcd refuses the promotion until the learner has caught up.
        await self._change_members(leader, "promote", await self._fetch_member_id(name))
        await retry(lambda: self.read(name))

    async def _change_members(self, leader: str, *arguments: str) -> None:
        """Run `etcdctl member` until it succeeds."""
        command = (
            "etcdctl", f"--endpoints=https://{self._endpoints[leader]}", "--command-timeout=10m",
            "--cacert=cert", "--cert=cert", "--key=key", "member", *arguments,
        )  # fmt: skip
        with (self._directory / "etcdctl.out").open("ab") as log:
            while True:
                process = await asyncio.create_subprocess_exec(
                    "env", "NO_PROXY=*", *command, cwd=self._directory, stdout=log, stderr=log
                )
                if await process.wait() == 0:
                    return
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _fetch_member_id(self, name: str) -> str:
        return f"{(await retry(lambda: self._fetch_status(name))).header.member_id:x}"

    async def _fetch_status(self, name: str) -> pb.StatusResponse:
        async with self._open(name) as stubs:
            return await stubs.status(pb.StatusRequest())

    @asynccontextmanager
    async def _open(self, name: str) -> AsyncIterator[Stubs]:
        endpoint = self._endpoints[name]
        async with grpc.aio.secure_channel(endpoint, self._credentials, CHANNEL_OPTIONS) as channel:
            yield Stubs(channel)


STORES: dict[str, Callable[[Path, Network, Timeouts], Store]] = {"dkv": DkvStore, "etcd": EtcdStore}
