"""The etcd port's cached view of its node: cluster members, leader, term and limits."""

import asyncio
import logging
from collections.abc import Callable
from hashlib import blake2b
from typing import cast

from dkv._limits import SECOND
from dkv._protocol import ops
from dkv._retry_log import RetryLog
from dkv.client import ClusterInfo, RequestError
from dkv_actors.core.timing import STALL_US
from dkv_actors.runtime.etcd_port.call_stats import CallStats, MethodStats
from dkv_services.etcd.port_client import PortClient
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.settings import PortSettings

_POLL_INTERVAL_S = 0.2
# Longer than a typical election, so that health checks do not notice most failovers.
_LEADERLESS_GRACE_S = 0.6
# Calls and streams wait this long after the last contact with a leader. A network outage of 2 s
# lasts over 3 s for the node, because TCP backs off. But the holder of a 10 s lease, who renews it
# every 3.3 s, must still have time to move to another node.
CUT_OFF_S = 4.0

logger = logging.getLogger(__name__)


class NodeView:
    """State that all calls share. `poll_forever` keeps it up to date.

    Attributes:
        kv: The port's own client, which has admin permissions.
        settings: The port's settings.
        call_stats: The counts and durations of the port's calls.
        poll_count: How many times `cluster_info` has been fetched.
        abandoned_bytes: The size of the requests that ended without an answer since then. If the
            node has stopped reading its sockets, they pile up in libzmq, outside of any account.
        has_leader: False once the node has had no leader for longer than a typical election.
            Health checks then fail, and new requests wait in `wait_for_leader`.
        is_cut_off: Whether that has lasted so long that clients should use another node.
        is_initialized: Whether `initialize` has completed.
        awaits_first_leader: Whether polling has not yet seen any leader.
    """

    def __init__(self, kv: PortClient, settings: PortSettings) -> None:
        self.kv = kv
        self.settings = settings
        self.call_stats = CallStats(
            {name: MethodStats(rpc.grpc_path, rpc.grpc_type) for name, rpc in METHODS.items()}
        )
        self.poll_count = 0
        self.abandoned_bytes = 0
        self._cluster_info: ClusterInfo | None = None
        self.has_leader = True
        self.is_cut_off = False
        self.is_initialized = False
        self.awaits_first_leader = False
        self._cluster_id = 0
        self._member_id = 0
        self._term = 0
        self._leadership_changed = asyncio.Event()
        self._initialize_lock = asyncio.Lock()
        self._singletons: dict[object, object] = {}

    @property
    def cluster_info(self) -> ClusterInfo:
        """The latest result of `kv.members()`. The port accepts no calls before the first one."""
        assert self._cluster_info is not None
        return self._cluster_info

    @property
    def max_key_bytes(self) -> int:
        """The node's limit on the length of a key."""
        return self.cluster_info.limits["key_bytes_max"]

    @property
    def max_txn_ops(self) -> int:
        """The node's limit for the operations in a branch of a transaction."""
        return self.cluster_info.limits["txn_ops_max"]

    @property
    def max_value_bytes(self) -> int:
        """The node's limit on the length of a value."""
        return self.cluster_info.limits["value_bytes_max"]

    @property
    def max_request_bytes(self) -> int:
        """The node's limit on the size of a request. JSON may be 1.5 times as large."""
        return self.cluster_info.limits["request_bytes_max"]

    def singleton[T](self, factory: Callable[[NodeView], T]) -> T:
        """Return the port-wide instance of a class, creating it on first use."""
        if factory not in self._singletons:
            self._singletons[factory] = factory(self)
        return cast(T, self._singletons[factory])

    def header(self, revision: int) -> pb.ResponseHeader:
        """Return a response header with the given revision."""
        header = pb.ResponseHeader()
        self.fill_header(header, revision)
        return header

    def fill_header(self, header: pb.ResponseHeader, revision: int) -> None:
        """Like `header`, but fill a response's own header, which saves a copy."""
        header.cluster_id = self._cluster_id
        header.member_id = self._member_id
        header.revision = revision
        header.raft_term = self._term

    def member_id(self, name: str) -> int:
        """Return the etcd member ID for a node name, or 0 if the name is empty."""
        return _hash_to_id(self.cluster_info.cluster_id + name.encode()) if name else 0

    async def poll_forever(self) -> None:
        """Poll the node until cancelled.

        A node that has not responded for several seconds counts as having no leader, so that
        clients that require a leader fail over to another node.
        """
        clock = asyncio.get_running_loop().time
        retry_log = RetryLog("reach the node from the etcd port", clock, logger.warning)
        leader_seen_s = clock()
        self.awaits_first_leader = True
        while True:
            previous = self.has_leader, self.is_cut_off
            try:
                await self._refresh()
            except RequestError as error:
                retry_log.record_failure(error)
                self.has_leader &= clock() - leader_seen_s < STALL_US / SECOND
            else:
                retry_log.record_success()
                if self.cluster_info.leader:
                    leader_seen_s = clock()
                    self.awaits_first_leader = False
                self.has_leader = clock() - leader_seen_s < _LEADERLESS_GRACE_S
            # The node names its leader for at least an election timeout after their last contact.
            silence_s = clock() - leader_seen_s + self.settings.election_timeout_s
            self.is_cut_off = not self.has_leader and silence_s >= CUT_OFF_S
            if (self.has_leader, self.is_cut_off) != previous:
                self._leadership_changed.set()
                self._leadership_changed = asyncio.Event()
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def wait_for_leader(self) -> bool:
        """Wait until the node has a leader or is cut off, and return whether it has a leader."""
        while not (self.has_leader or self.is_cut_off):
            await self._leadership_changed.wait()
        return self.has_leader

    async def wait_until_cut_off(self) -> None:
        """Wait until `is_cut_off` is True."""
        while not self.is_cut_off:
            await self._leadership_changed.wait()

    async def initialize(self) -> None:
        """Fetch the cluster ID, unless an earlier call has done so.

        Raises:
            RequestError: A request to the node failed.
        """
        async with self._initialize_lock:
            if not self.is_initialized:
                # The ID is final only after bootstrap, which a read waits for.
                await self.kv.execute(ops.Get(key=b"\0", serializable=True))
                await self._refresh()
                self.is_initialized = True

    async def _refresh(self) -> None:
        info = await self.kv.members()
        self._cluster_info = info
        self.poll_count += 1
        self.abandoned_bytes = 0
        self._cluster_id = _hash_to_id(info.cluster_id)
        self._member_id = self.member_id(info.node)
        self._term = max(info.term, self._term)


def _hash_to_id(data: bytes) -> int:
    """Return a 63-bit hash."""
    return int.from_bytes(blake2b(data, digest_size=8).digest()) >> 1
