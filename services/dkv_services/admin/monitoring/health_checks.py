"""The checks behind `dkvctl health`, for operators, probes and load balancers.

What counts as a problem is defined in `dkv_actors.core.health` and `health_rules.py`.
"""

import asyncio
from collections.abc import Sequence, Set
from typing import Any, NamedTuple

from dkv._protocol.status import MemberList, MemberReport, NodeStatus
from dkv.client import Client, Denied
from dkv_actors.core.health import (
    PROBE_KEY,
    MemberHealth,
    liveness_problem,
    read_problem,
    write_problems,
)
from dkv_services.admin.monitoring.cluster_status import (
    NodeReport,
    collect_cluster_status,
    fetch_node_reports,
    settings_warnings,
)
from dkv_services.admin.monitoring.health_rules import problem_seen_by_leader
from dkv_services.admin.monitoring.member_list import Quorum, get_voters, unknown_member_problem
from dkv_services.admin.monitoring.node_set import client_address, find_unreachable
from dkv_services.formatting.text import format_size
from dkv_services.tool_errors import NotFoundError, UnhealthyError

_NODE_TIMEOUT_S = 2.0


class ClusterHealth(NamedTuple):
    """The result of a cluster-wide check.

    Attributes:
        quorum: How many voters are healthy, and how many are needed.
        problems: One message per problem. The check has passed if there are none.
        warnings: Findings that do not fail the check.
    """

    quorum: Quorum
    problems: list[str]
    warnings: Sequence[str] = ()


def check_liveness(client: Client) -> str:
    """Check that the client's node responds and does not need a restart.

    Returns:
        The node's name.

    Raises:
        UnhealthyError: A part of the node, such as its log writer, has stopped making progress.
        RequestError: The node did not respond.
    """
    status = client.status()
    name = status.node.name
    if problem := liveness_problem(status.node.stalled):
        raise UnhealthyError(f"{name} {problem}")
    return name


def check_readiness(client: Client) -> None:
    """Check that the client's node can serve a linearizable read.

    Raises:
        UnhealthyError: A part of the node has stopped making progress.
        RequestError: The read failed.
    """
    status = client.status()
    if problem := read_problem(status.node.stalled):
        raise UnhealthyError(f"{status.node.name} {problem}")
    try:
        client.get(PROBE_KEY, consistency="linearizable")
    except Denied:
        # The client may have no permission for the probe key. Every client may read its own access
        # rules, so use that as the linearizable read instead.
        client.access.rules(consistency="linearizable")


def check_may_stop(
    member_list: MemberList, names: Set[str], statuses: Sequence[NodeStatus] = ()
) -> ClusterHealth:
    """Check that the cluster would accept writes if the named members stopped.

    A majority of the voters must be able to persist them. And since the leader's quota applies, the
    live data must fit the quota of every remaining voter, any of which may become the leader.

    Args:
        member_list: The leader's member list.
        names: The members to stop.
        statuses: The result of `fetch_statuses`. A voter without a status gets a warning.

    Raises:
        NotFoundError: A name does not belong to a member.
    """
    for name in sorted(names):
        if problem := unknown_member_problem(member_list, name):
            raise NotFoundError(problem)
    voters = get_voters(member_list)
    running_voters = {name: health for name, health in voters.items() if name not in names}
    quorum = Quorum.from_voters(dict.fromkeys(voters, MemberHealth(alive=False)) | running_voters)
    refusal = f"it is not safe to stop {', '.join(sorted(names))}"
    if quorum.margin < 0:
        summary = f"{refusal}: the cluster would lose quorum"
        return ClusterHealth(quorum, [summary, *write_problems(running_voters)])
    live_bytes = max((status.state_machine.live_bytes for status in statuses), default=0)
    quotas = {status.node.name: status.state_machine.quota_bytes for status in statuses}
    problems = []
    warnings = []
    for name in running_voters:
        if name not in quotas:
            warnings.append(f"cannot check the storage quota of {name}, which did not respond")
        elif 0 < quotas[name] <= live_bytes:
            usage = f"{format_size(live_bytes)} of {format_size(quotas[name])}"
            problems.append(f"the live data exceeds the storage quota of {name} ({usage})")
    if problems:
        summary = f"{refusal}: the next leader may reject writes"
        problems = [summary, *problems, "delete keys or raise --quota"]
    return ClusterHealth(quorum, problems, warnings)


def fetch_statuses(member_list: MemberList, client_options: dict[str, Any]) -> list[NodeStatus]:
    """Return the status of each live member that responds to this machine."""
    reports = _query_members(client_options, [m for m in member_list.members if m.alive])
    return [report.status for report in reports if report.status]


def check_cluster(member_list: MemberList, client_options: dict[str, Any]) -> ClusterHealth:
    """Check the leader's report on every member, then the status of each healthy member.

    Args:
        member_list: The leader's member list.
        client_options: Keyword arguments for the clients that query the members.
    """
    problems = []
    healthy_members = []
    for member in member_list.members:
        if problem := problem_seen_by_leader(member):
            problems.append(f"{member.name} {problem}")
        else:
            healthy_members.append(member)
    reports = _query_members(client_options, healthy_members)
    problems += [report.problem for report in reports if report.problem]
    # A node may repeat the leader's report, or respond at both an endpoint and its own address.
    problems = list(dict.fromkeys(problems))
    quorum = Quorum.from_voters(get_voters(member_list))
    return ClusterHealth(quorum, problems, settings_warnings(reports))


def diagnose_outage(client_options: dict[str, Any]) -> list[str]:
    """Return the problems of all members, including unreachable ones, without needing a leader.

    The list is empty if no node responds, because the members are then unknown.
    """
    timeout_s = min(client_options["timeout"], _NODE_TIMEOUT_S)
    reports = asyncio.run(collect_cluster_status({**client_options, "timeout": timeout_s}))
    return [
        report.problem
        for report in reports
        if report.problem and (report.name or report.has_wrong_clock)
    ]


def _query_members(
    client_options: dict[str, Any], members: Sequence[MemberReport]
) -> list[NodeReport]:
    """Return the members' own reports, and those of any nodes with a wrong clock.

    Nodes that this machine cannot connect to are ignored: whether they are up is the leader's
    decision.

    Args:
        client_options: Keyword arguments for the clients.
        members: The members to check. If there are none, or if the client is pinned to its
            endpoints, the nodes at the endpoints are checked instead.
    """
    timeout_s = min(client_options["timeout"], _NODE_TIMEOUT_S)
    if client_options["pin"]:
        members = ()
    names = {member.name for member in members}
    addresses = [*client_options["endpoints"], *filter(None, map(client_address, members))]
    unreachable = asyncio.run(find_unreachable(addresses, timeout_s))
    addresses = [address for address in addresses if address not in unreachable]
    reports = asyncio.run(fetch_node_reports(addresses, {**client_options, "timeout": timeout_s}))
    return [
        report
        for report in reports
        if (report.name in names if names else report.name) or report.has_wrong_clock
    ]
