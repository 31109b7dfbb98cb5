"""What the etcd port knows of its node: members, leader and term, and the client that asks it."""

import asyncio
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, TypeVar, cast

from dkv.client import AsyncClient, RequestError
from dkv.etcd.log import say
from dkv.etcd.settings import PortSettings
from dkv.limits import SECOND, STALL_US, ClusterLimits

Message = dict[str, Any]  # a request or response, with the names of etcd's fields
T = TypeVar("T")

_ASK_EVERY_S = 0.2
# An election takes less. Calls wait for it, so clients do not notice most changes of the leader.
_LEADERLESS_S = 0.6


class NodeView:
    """`kv` is the port's own client, which is an admin. `facts` is the last result of `members`;
    it is empty until the node has answered. `has_leader` turns False when the node has known no
    leader for a while. `awaits_first_leader` is True until it has known one. `follow` keeps them
    up to date."""

    def __init__(self, kv: AsyncClient, settings: PortSettings) -> None:
        self.kv = kv
        self.settings = settings
        self.facts: dict[str, Any] = {}
        self.has_leader = True
        self.has_begun = False
        self.awaits_first_leader = False
        self._header = {"cluster_id": 0, "member_id": 0, "raft_term": 0}
        self._leaderless = asyncio.Event()
        self._beginning = asyncio.Lock()
        self._parts: dict[object, object] = {}

    def part(self, factory: Callable[["NodeView"], T]) -> T:
        """Return the one object that this factory makes for the port."""
        if factory not in self._parts:
            self._parts[factory] = factory(self)
        return cast(T, self._parts[factory])

    def header(self, revision: int) -> Message:
        return {**self._header, "revision": revision}

    def member_id(self, name: str) -> int:
        """Return the number by which etcd's clients know a member; 0 for no name."""
        digest = blake2b(self.facts.get("cluster", b"") + name.encode(), digest_size=8).digest()
        return int.from_bytes(digest) >> 1 if name else 0

    async def follow(self) -> None:
        """Ask the node for its leader, for ever. A node that has not answered for seconds counts as
        having none, so that clients which require a leader move to another node."""
        clock = asyncio.get_running_loop().time
        led_s = clock()
        self.awaits_first_leader = True
        while True:
            try:
                await self._ask_members()
            except RequestError:
                self.has_leader &= clock() - led_s < STALL_US / SECOND
            else:
                if self.facts["leader"]:
                    led_s = clock()
                    self.awaits_first_leader = False
                self.has_leader = clock() - led_s < _LEADERLESS_S
            (self._leaderless.clear if self.has_leader else self._leaderless.set)()
            await asyncio.sleep(_ASK_EVERY_S)

    async def until_leaderless(self) -> None:
        await self._leaderless.wait()

    async def begin(self) -> None:
        """Make sure that headers are complete: the cluster has its id, and the store is at revision
        1 at least. A store that no etcd client uses stays as it is. Raises `RequestError`."""
        async with self._beginning:
            if not self.has_begun:
                if not (await self.kv.request("get", key=b"\0", serializable=True)).revision:
                    await self.kv.request("begin")
                await self._ask_members()
                self.has_begun = True

    async def _ask_members(self) -> None:
        facts = await self.kv.members()
        if not self.facts:
            _warn_of_low(facts["limits"])
        self.facts = facts
        self._header = {
            "cluster_id": int.from_bytes(blake2b(facts["cluster"], digest_size=8).digest()) >> 1,
            "member_id": self.member_id(facts["node"]),
            "raft_term": max(facts["term"], self._header["raft_term"]),
        }


def _warn_of_low(limits: dict[str, int]) -> None:
    value = limits["value_bytes_max"]
    request = limits["request_bytes_max"]
    usual = ClusterLimits()
    if value < usual.value_bytes_max or request < usual.request_bytes_max:
        say(
            "warning",
            f"this cluster takes values of {value} bytes and requests of {request}, and etcd's "
            "clients, such as Kubernetes, may send more. To raise the limits, restore a backup "
            f"with `dkv restore --value-bytes-max {max(value, usual.value_bytes_max)} "
            f"--request-bytes-max {max(request, usual.request_bytes_max)}`",
        )
