"""Sample the load of all nodes at regular intervals, for `dkvctl top`."""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from typing import TypedDict, final

from dkv.client import AsyncClient, Denied, RequestError
from dkv_actors.core.health import lag_problem
from dkv_services.admin.monitoring.health_rules import problem_seen_by_leader, self_reported_problem
from dkv_services.admin.monitoring.node_set import NodeSet
from dkv_services.admin.monitoring.rates import Rates, Sample, compute_rates


@final
class NodeLoad(Rates):
    """A node's rates during an interval, and its state at the end of the interval.

    Attributes:
        node: The node's name.
        role: Its Raft role.
        leader: The name of its leader, or "".
        term: Its Raft term.
        commit_index: Its commit index.
        applied_index: The index of the last entry that it has applied.
        lag: How far `applied_index` is behind the highest commit index of any node.
        in_flight: The number of client requests in progress.
        keys: The number of keys, if known.
        log_bytes: The size of the log file.
        state_bytes: The size of the state database.
        health: "ok", or a description of the node's problem.
    """

    node: str
    role: str
    leader: str
    term: int
    commit_index: int
    applied_index: int
    lag: int
    in_flight: int
    keys: int | None
    log_bytes: int
    state_bytes: int
    health: str


@final
class NodeFailure(TypedDict):
    """A node that did not respond.

    Attributes:
        node: The node's name, or its address if the name is unknown.
        error: The error message.
    """

    node: str
    error: str


async def monitor_load(
    node_set: NodeSet, interval_s: float
) -> AsyncIterator[list[NodeLoad | NodeFailure]]:
    """Yield the load of all nodes after each interval, indefinitely.

    The nodes are queried simultaneously, because lag is computed by comparing their responses.

    Raises:
        Denied: A node denied the client permission.
    """
    previous = None
    while True:
        names = node_set.names
        clients = await node_set.clients()
        samples, _ = await asyncio.gather(
            asyncio.gather(*map(_take_sample, clients.values())), node_set.refresh()
        )
        current = dict(zip(clients, samples, strict=True))
        if previous is not None:
            problems = {
                name: problem_seen_by_leader(member)
                for name, member in node_set.member_reports.items()
            }
            yield compute_load(previous, current, names, problems)
        previous = current
        await asyncio.sleep(interval_s)


async def _take_sample(client: AsyncClient) -> Sample | str:
    """Return the node's status, or an error message."""
    try:
        status = await client.status(endpoint=0)  # An index into the client's endpoints.
    except Denied:
        raise
    except RequestError as error:
        return str(error)
    return Sample(time.monotonic(), status)


def compute_load(
    previous: Mapping[str, Sample | str],
    current: Mapping[str, Sample | str],
    names: dict[str, str],
    problems: dict[str, str],
) -> list[NodeLoad | NodeFailure]:
    """Compare two rounds of samples.

    Args:
        previous: Each node's earlier sample or error message, by address.
        current: Each node's latest sample or error message, by address.
        names: The nodes' names, by address.
        problems: The problems that the leader reports, by name.

    Returns:
        One result per node in `current`, sorted by name.
    """
    statuses = [sample.status for sample in current.values() if isinstance(sample, Sample)]
    commit_index = max((status.consensus.commit_index for status in statuses), default=0)
    results: list[NodeLoad | NodeFailure] = []
    for address, sample in current.items():
        if isinstance(sample, str):
            results.append(NodeFailure(node=names[address] or address, error=sample))
            continue
        status = sample.status
        baseline = previous.get(address)
        name = status.node.name
        consensus = status.consensus
        state_machine = status.state_machine
        lag = commit_index - state_machine.applied_index
        problem = problems.get(name) or self_reported_problem(status) or lag_problem(lag)
        load: NodeLoad = {
            "node": name,
            "role": consensus.role,
            "leader": consensus.leader,
            "term": consensus.term,
            "commit_index": consensus.commit_index,
            "applied_index": state_machine.applied_index,
            "lag": lag,
            "in_flight": status.gateway.in_flight,
            "keys": state_machine.keys,
            "log_bytes": status.log.log_bytes,
            "state_bytes": state_machine.state_bytes,
            **compute_rates(baseline if isinstance(baseline, Sample) else None, sample),
            "health": f"{name} {problem}" if problem else "ok",
        }
        results.append(load)
    return sorted(results, key=lambda result: result["node"])
