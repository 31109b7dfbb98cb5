"""Poll every node: its status once a second, and its log as it grows.

Owns: what a status and the leader's survey of the members change in the model. Each node has a
connection of its own, with at most one request of each kind under way. Pages read only the model,
so the number of pages does not change the load on the nodes.
"""

import asyncio
import time
from typing import Any

from dkv.client import AsyncClient, Denied, RequestError
from dkv.dashboard.access_poller import poll_access
from dkv.dashboard.lease_poller import LeasePoller
from dkv.dashboard.log_poller import LogPoller
from dkv.dashboard.model import ClusterModel, NodeView
from dkv.host.clock import now_ms
from dkv.monitoring.health_rules import problem_seen_by_leader, self_reported_problem
from dkv.monitoring.member_list import MemberReport
from dkv.monitoring.node_set import NodeSet
from dkv.monitoring.rates import Sample, compute_rates

_STATUS_S = 1.0
_TIMEOUT_S = 2.0


async def poll(model: ClusterModel, cluster: AsyncClient, options: dict[str, Any]) -> None:
    """Poll the endpoints in `options` and, without --pin, all members, until this is cancelled. It
    begins also if no node answers. If it raises, that is a bug."""
    node_set = NodeSet(options, dict.fromkeys(options["endpoints"], ""), _TIMEOUT_S)

    async def poll_node(address: str, kv: AsyncClient) -> None:
        node = model.nodes[address] = NodeView(address, node_set.names[address] or address)
        try:
            await asyncio.gather(
                _poll_status(model, node_set, node, kv), LogPoller(model, node).run(kv)
            )
        finally:
            model.forget(address)

    def refreshed() -> None:
        for address, node in model.nodes.items():
            if node.name == address:  # an endpoint that has never answered
                node.name = node_set.names.get(address) or address
        members = node_set.member_reports.items()
        model.surveyed(
            lags={name: _lag(member) for name, member in members},
            problems={name: problem_seen_by_leader(member) for name, member in members},
        )

    async with node_set, asyncio.TaskGroup() as tasks:
        tasks.create_task(node_set.follow(poll_node, refreshed))
        tasks.create_task(LeasePoller(cluster).run(model))
        tasks.create_task(poll_access(model, cluster))
        while True:
            model.sample(int(time.time()))
            await asyncio.sleep(_STATUS_S)


async def _poll_status(
    model: ClusterModel, node_set: NodeSet, node: NodeView, kv: AsyncClient
) -> None:
    before = None
    while True:
        try:
            status = await kv.status(0)
        except Denied as error:
            model.denied(node, str(error), now_ms())
        except RequestError as error:
            model.silent(node, str(error), now_ms())
        else:
            now = Sample(time.monotonic(), status)
            load = compute_rates(before, now)
            before = now
            consensus = status["consensus"]
            machine = status["machine"]
            model.answered(
                node,
                now_ms(),
                name=status["node"]["name"],
                why=self_reported_problem(status),
                role=consensus["role"],
                term=consensus["term"],
                leader=consensus["leader"],
                last=consensus["last"],
                saved=consensus["saved"],
                commit=consensus["commit"],
                applied=machine["applied"],
                log_bytes=status["log"]["log_bytes"],
                state_bytes=machine["state_bytes"],
                leases=machine.get("leases", 0),
                actors=[work["busy"] or 0.0 for work in load["actors"].values()],
                rate=load["commands_per_s"] or 0.0,
            )
            node_set.prefer(node.address, node.name)
        await asyncio.sleep(_STATUS_S)


def _lag(member: MemberReport) -> int | None:
    """A member's lag in entries, as the leader reports it; None if the leader has not heard from
    the member yet, which a `match` of 0 shows."""
    if member["role"] == "leader":
        return 0
    lag: int | None = member["lag_entries"]
    return lag if member["match"] else None
