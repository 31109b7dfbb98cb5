"""Collect the state of every node, combining its own status with the leader's report about it.

The queries use clients that are created with the keyword arguments `client_options`. They go to the
configured endpoints and, unless the option `pin` is set, to all other members that those know.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

from dkv._errors import Code
from dkv._protocol.status import MemberInfo, MemberList, MemberReport, NodeStatus, actor_counters
from dkv.client import AsyncClient, Client, RequestError
from dkv_actors.core.health import lag_problem
from dkv_actors.core.messages.address import ACTOR_NAMES
from dkv_services.admin.monitoring.health_rules import problem_seen_by_leader, self_reported_problem
from dkv_services.admin.monitoring.member_list import fetch_member_list, find_member
from dkv_services.admin.monitoring.member_probe import poll_member_list
from dkv_services.admin.monitoring.node_set import client_address, find_unreachable, query_nodes
from dkv_services.admin.monitoring.settings_drift import describe_drift

_LEADER_TIMEOUT_S = 2.0


@dataclass
class NodeReport:
    """What is known about one node.

    Attributes:
        name: The node's name, or "" if it is unknown.
        address: The node's client address.
        status: The node's response to `status`. None if it did not respond.
        known_members: The cluster's members according to this node.
        error: Why the node did not respond, or "".
        has_wrong_clock: Whether the error suggests that the node's clock is wrong.
        unreachable_reason: Why this machine cannot connect to a node that the leader can reach.
        reported_problem: A problem that shows in the leader's report or in `lag`, or "".
        role: The node's Raft role. This and the following attributes are None if unknown.
        leader: The name of the node's leader.
        term: The node's Raft term.
        commit_index: The node's commit index.
        applied_index: The index of the last entry that the node has applied.
        lag: How many committed entries the node has not applied.
        version: The version of dkv that the node runs.
    """

    name: str
    address: str
    status: NodeStatus | None = None
    known_members: Sequence[MemberInfo] = ()
    error: str = ""
    has_wrong_clock: bool = False
    unreachable_reason: str = ""
    reported_problem: str = ""
    role: str | None = None
    leader: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    lag: int | None = None
    version: str | None = None

    @property
    def problem(self) -> str:
        """A message that names the node and its problem, or "" if the node is healthy."""
        name = self.name or self.address
        if self.error and self.reported_problem:
            return f"{name} {self.reported_problem} ({self.error})"
        if self.error:
            return f"{name}: {self.error}"
        if self.reported_problem:
            return f"{name} {self.reported_problem}"
        if self.status and (problem := self_reported_problem(self.status)):
            return f"{name} {problem}"
        return ""


class ActorSummary(TypedDict):
    """The activity of one actor since its node started. Unreported values are None.

    Attributes:
        node: The node's name.
        actor: The actor's name.
        busy: The fraction of the uptime that the actor was working.
        turn_us_max: The longest time that the actor spent on one batch of messages.
        last_sync_us: For the log actor, the duration of the last fsync.
        last_sync_ago_ms: The time since that fsync.
    """

    node: str
    actor: str
    busy: float | None
    turn_us_max: int | None
    last_sync_us: int | None
    last_sync_ago_ms: int | None


def summarize_actors(status: NodeStatus) -> list[ActorSummary]:
    """Return a summary of each actor in a node's status."""
    uptime_us = status.node.uptime_us
    summaries = []
    for actor in ACTOR_NAMES:
        counters = actor_counters(status, actor)
        summaries.append(
            ActorSummary(
                node=status.node.name,
                actor=actor,
                busy=round(counters.get("busy_us", 0) / uptime_us, 4) if uptime_us else None,
                turn_us_max=counters.get("turn_us_max"),
                last_sync_us=status.log.last_sync_us if actor == "log" else None,
                last_sync_ago_ms=status.log.last_sync_ago_ms if actor == "log" else None,
            )
        )
    return summaries


def settings_warnings(reports: Iterable[NodeReport]) -> list[str]:
    """Return a warning for each option that differs among the nodes that have responded."""
    return describe_drift(
        {report.name: report.status.node.settings for report in reports if report.status}
    )


def find_stale_endpoints(reports: Sequence[NodeReport]) -> list[NodeReport]:
    """Return the reports of failed endpoints, if every member has responded at another address.

    Otherwise a failed endpoint may be an alias of a dead member, which the leader may not have
    noticed yet.
    """
    members = {member.name for report in reports for member in report.known_members}
    responded = {report.name for report in reports if report.status}
    if not members or members - responded:
        return []
    return [report for report in reports if not report.name]


async def collect_cluster_status(client_options: dict[str, Any]) -> list[NodeReport]:
    """Return a report for each endpoint and each other member, sorted by name.

    Raises:
        Denied: A node denied the client permission. Other failures appear in the reports.
    """
    endpoint_reports, member_list = await asyncio.gather(
        fetch_node_reports(client_options["endpoints"], client_options),
        asyncio.to_thread(_fetch_member_list, client_options),
    )
    reports = await _include_other_members(endpoint_reports, member_list, client_options)
    for report in reports:
        member = find_member(member_list, report.name) if member_list else None
        leader_problem = problem_seen_by_leader(member) if member else ""
        report.reported_problem = leader_problem or lag_problem(report.lag or 0)
    return reports


async def fetch_node_reports(
    addresses: Iterable[str], client_options: dict[str, Any]
) -> list[NodeReport]:
    """Query the nodes at these addresses concurrently, without consulting the leader.

    Raises:
        Denied: A node denied the client permission. Other failures appear in the reports.
    """
    reports = []
    for address, result in (await query_nodes(client_options, addresses, _query_node)).items():
        report = _report_from_error(result) if isinstance(result, RequestError) else result
        report.address = address
        reports.append(report)
    return reports


async def _query_node(client: AsyncClient) -> NodeReport:
    # The client is connected to this node only, so the node is its endpoint 0.
    status, cluster = await asyncio.gather(client.status(endpoint=0), client.members())
    consensus = status.consensus
    return NodeReport(
        name=status.node.name,
        address="",
        status=status,
        known_members=cluster.members,
        role=consensus.role,
        leader=consensus.leader,
        term=consensus.term,
        commit_index=consensus.commit_index,
        applied_index=status.state_machine.applied_index,
        version=consensus.version,
    )


def _report_from_error(error: RequestError) -> NodeReport:
    # If a node considers the certificate expired while other nodes accept it, its clock is wrong.
    has_wrong_clock = error.code is Code.CERTIFICATE_EXPIRED
    message = (
        f"{error} (if other nodes accept the certificate, check this node's clock)"
        if has_wrong_clock
        else str(error)
    )
    return NodeReport(name="", address="", error=message, has_wrong_clock=has_wrong_clock)


def _report_from_leader(member: MemberReport, member_list: MemberList, reason: str) -> NodeReport:
    return NodeReport(
        name=member.name,
        address=client_address(member),
        unreachable_reason=reason,
        role="leader" if member.role == "leader" else "follower",
        leader=member_list.leader,
        term=member_list.term,
        lag=member.lag_entries,
        version=member.version,
    )


def _fetch_member_list(client_options: dict[str, Any]) -> MemberList | None:
    """Return the leader's member list, or None if no leader responds."""
    timeout_s = client_options["timeout"]
    try:
        with Client(**{**client_options, "timeout": min(timeout_s, _LEADER_TIMEOUT_S)}) as client:
            return poll_member_list(lambda: fetch_member_list(client), timeout_s)
    except RequestError:
        return None


async def _include_other_members(
    reports: list[NodeReport], member_list: MemberList | None, client_options: dict[str, Any]
) -> list[NodeReport]:
    """Extend the endpoints' reports to one report per node.

    An endpoint may be a load balancer that picks a different member each time. Reports are
    therefore identified by the name in the response, and show the member's advertised address.
    """
    advertised_addresses = {
        member.name: client_address(member) for report in reports for member in report.known_members
    }
    member_addresses = {} if client_options["pin"] else advertised_addresses
    other_addresses = {
        name: address
        for name, address in member_addresses.items()
        if address and address not in client_options["endpoints"]
    }
    reports_by_node = {
        name: NodeReport(name, "", error="client address unknown") for name in member_addresses
    }

    # For a live member that this machine cannot connect to, use the leader's report.
    unreachable: dict[str, str] = {}
    if member_list:
        live_members = {
            member.name: member
            for member in member_list.members
            if member.alive and member.name in other_addresses
        }
        unreachable = await find_unreachable(
            (other_addresses[name] for name in live_members), client_options["timeout"]
        )
        for name, member in live_members.items():
            if reason := unreachable.get(other_addresses[name]):
                reports_by_node[name] = _report_from_leader(member, member_list, reason)

    to_query = {
        name: address for name, address in other_addresses.items() if address not in unreachable
    }
    if to_query.keys() - {report.name for report in reports}:
        # Lag is computed by comparing the nodes' indexes, so they must be read at the same time.
        # The first responses may be seconds old by now, if a dead endpoint had to time out. So
        # query the working endpoints again, together with the other members.
        addresses = [report.address for report in reports if not report.error]
        addresses += to_query.values()
        for report in reports:
            report.applied_index = None
        reports = reports + await fetch_node_reports(addresses, client_options)

    commit_index = max((report.commit_index or 0 for report in reports), default=0)
    names_by_address = {address: name for name, address in member_addresses.items()}
    # Errors are stored first, so that a node's latest successful response replaces them.
    for report in sorted(reports, key=lambda report: not report.error):
        report.name = report.name or names_by_address.get(report.address, "")
        report.address = advertised_addresses.get(report.name) or report.address
        if report.applied_index is not None:
            report.lag = commit_index - report.applied_index
        reports_by_node[report.name or report.address] = report
    return sorted(reports_by_node.values(), key=lambda report: (report.name, report.address))
