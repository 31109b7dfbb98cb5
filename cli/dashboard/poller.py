"""Poll every node: its status once a second, and its log as it grows.

Owns: which nodes are polled, how often, and what an answer changes in the model. Each node has a
connection of its own, with at most one request of each kind under way. Pages read only the model,
so the number of pages does not change the load on the nodes.
"""

import asyncio
import time
from contextlib import suppress
from typing import Any

from dkv.cli.ctl.health_rules import said_by_itself, seen_by_leader
from dkv.cli.ctl.node_set import client_address
from dkv.cli.dashboard.lease_poller import LeasePoller
from dkv.cli.dashboard.log_poller import LogPoller
from dkv.cli.dashboard.model import ClusterModel, NodeView
from dkv.client import AsyncClient, Denied, RequestError
from dkv.letters.address import ACTOR_NAMES

_STATUS_S = 1.0
_TIMEOUT_S = 2.0
_NODES_MAX = 16


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class NodePoller:
    """Polls one node. `options` are those of a client; its endpoints are ignored."""

    def __init__(self, model: ClusterModel, node: NodeView, options: dict[str, Any]) -> None:
        self._model, self._node = model, node
        self._options = {**options, "endpoints": [node.address], "pin": True}
        self._counts: dict[str, Any] = {}
        self._counted_s = 0.0

    async def run(self) -> None:
        async with AsyncClient(**{**self._options, "timeout": _TIMEOUT_S}) as kv:
            await asyncio.gather(self._ask_status(kv), LogPoller(self._model, self._node).run(kv))

    # -- its status ------------------------------------------------------------------------------
    async def _ask_status(self, kv: AsyncClient) -> None:
        while True:
            try:
                self._told(await kv.status(0))
            except Denied as error:
                self._model.denied(self._node, str(error))
            except RequestError as error:
                self._counts = {}
                self._model.silent(self._node, str(error), _now_ms())
            await asyncio.sleep(_STATUS_S)

    def _told(self, facts: dict[str, Any]) -> None:
        consensus, machine, log = facts["consensus"], facts["machine"], facts["log"]
        now_s = time.monotonic()
        before, passed_s = self._counts, now_s - self._counted_s
        self._counts = {actor: facts[actor]["counters"] for actor in ACTOR_NAMES}
        self._counted_s = now_s
        self._model.heard(
            self._node,
            _now_ms(),
            name=facts["node"]["name"],
            why=said_by_itself(facts),
            role=consensus["role"],
            term=consensus["term"],
            leader=consensus["leader"],
            last=consensus["last"],
            saved=consensus["saved"],
            commit=consensus["commit"],
            applied=machine["applied"],
            log_bytes=log["log_bytes"],
            state_bytes=machine["state_bytes"],
            leases=machine.get("leases", 0),
            actors=[self._grown(before, a, "busy_us") / passed_s / 1e6 for a in ACTOR_NAMES],
            rate=self._grown(before, "machine", "commands") / passed_s,
        )

    def _grown(self, before: dict[str, Any], actor: str, counter: str) -> float:
        """The growth of a counter since the last status; 0 after the node was restarted."""
        if actor not in before:
            return 0.0
        grown: int = self._counts[actor].get(counter, 0) - before[actor].get(counter, 0)
        return max(grown, 0)


def _lag(member: dict[str, Any]) -> int | None:
    """A member's lag in entries, as the leader reports it; None if the leader has not heard from
    the member yet, which a `match` of 0 shows."""
    if member["role"] == "leader":
        return 0
    lag: int | None = member["lag_entries"]
    return lag if member["match"] else None


class ClusterPoller:
    """Polls all nodes: those in `options`, and, without --pin, all members."""

    def __init__(self, model: ClusterModel, options: dict[str, Any]) -> None:
        self._model, self._options = model, options
        self._tasks: dict[str, asyncio.Task[None]] = {}
        for address in options["endpoints"]:
            self._watch(address, "")

    def _watch(self, address: str, name: str) -> None:
        if address in self._tasks or len(self._tasks) >= _NODES_MAX:
            return
        node = self._model.nodes[address] = NodeView(address, name or address)
        self._tasks[address] = asyncio.create_task(
            NodePoller(self._model, node, self._options).run()
        )

    async def run(self, cluster: AsyncClient) -> None:
        """Run until cancelled. If a poller raises, that is a bug, and it is raised here."""
        survey = asyncio.create_task(self._survey(cluster))
        leases = asyncio.create_task(LeasePoller(cluster).run(self._model))
        try:
            while True:
                self._model.sample(int(time.time()))
                for task in (survey, leases, *self._tasks.values()):
                    if task.done():
                        task.result()
                await asyncio.sleep(_STATUS_S)
        finally:
            for task in (survey, leases, *self._tasks.values()):
                task.cancel()

    async def _survey(self, cluster: AsyncClient) -> None:
        """Ask the leader for the members once a second. Without a leader they stay unchanged."""
        while True:
            with suppress(RequestError):
                self._surveyed(await cluster.ask("member_list"))
            await asyncio.sleep(_STATUS_S)

    def _surveyed(self, survey: dict[str, Any]) -> None:
        members = {m["name"]: m for m in survey["members"]}
        self._model.surveyed(
            {name: _lag(m) for name, m in members.items()},
            {name: seen_by_leader(m) for name, m in members.items()},
        )
        if self._options["pin"]:
            return
        known = {node.name for node in self._model.nodes.values()}
        for name, member in members.items():
            if name not in known and client_address(member):
                self._watch(client_address(member), name)
        self._leave_removed(set(members))

    def _leave_removed(self, members: set[str]) -> None:
        for address, node in list(self._model.nodes.items()):
            if node.name not in members and not node.up:
                self._tasks.pop(address).cancel()
                self._model.forget(address)
