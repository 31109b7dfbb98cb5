"""etcd's Cluster service: the member list, with the URL at which each member serves etcd's API.

The cluster records only the addresses for dkv's own client and peer protocols. The URL of a
member's etcd port must therefore be configured, or inferred from those addresses.

Patroni and other clients replace their endpoints with this list. It is therefore better to omit a
member's URL than to return a URL that leads to another member, or to the client's own machine.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from dkv._errors import Misconfigured
from dkv._ids import WILDCARD_HOSTS, Address, is_loopback, parse_address
from dkv._protocol import ops
from dkv._protocol.status import ClusterInfo, MemberList, MemberReport
from dkv.client import MemberInfo, RequestError
from dkv_services.etcd.budgets import RequestKind
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.settings import PortSettings

# Clients tend to list the members right after the leader has failed. The list can be built without
# the leader, so wait for it only briefly.
_LEADER_TIMEOUT_S = 0.5


async def member_list(call: EtcdCall, _request: pb.MemberListRequest) -> pb.MemberListResponse:
    """List all members. This works without a leader, but then cannot identify learners."""
    reports = await fetch_members_from_leader(call)
    roles = {member.name: member.role for member in reports}
    cluster = ClusterInfo.from_wire((await call.execute(ops.Members())).result)
    peers = {member.name: member for member in cluster.members}
    # This node knows which addresses work from here. But only the leader lists the members that
    # have not joined yet, and is sure to know of a removal that has just been acknowledged.
    members = [peers.get(report.name, report) for report in reports] or list(peers.values())
    return pb.MemberListResponse(
        header=call.header(revision=0), members=describe_members(call, members, roles)
    )


def describe_members(
    call: EtcdCall, members: Sequence[MemberInfo], roles: dict[str, str]
) -> list[pb.Member]:
    """Convert members to etcd's format. `roles` has their roles by name, as far as known."""
    scheme = "https" if call.node.settings.cert else "http"
    urls = client_urls(call.node.settings, members, scheme, call.authority)
    descriptions = []
    for member in members:
        name = member.name
        peer_address = member.peer_address
        # An invited member has been added to the cluster, but its node has not joined yet.
        has_joined = roles.get(name) != "invited"
        descriptions.append(
            pb.Member(
                ID=call.node.member_id(name),
                name=name,
                # Peers do not use HTTP, but etcd clients accept no other scheme.
                peerURLs=[f"{scheme}://{peer_address}"] if peer_address else [],
                clientURLs=[urls[name]] if urls[name] and has_joined else [],
                isLearner=roles.get(name) == "learner" or not has_joined,
            )
        )
    return descriptions


async def fetch_members_from_leader(call: EtcdCall) -> list[MemberReport]:
    """Return the leader's member list, or an empty list if no leader responds promptly."""
    if call.node.has_leader:
        with suppress(RequestError):
            # Count the request against the user's limit of concurrent reads.
            async with call.limiter(RequestKind.READ):
                response = await call.kv.execute(ops.MemberList(), timeout=_LEADER_TIMEOUT_S)
                return MemberList.from_wire(response.result).members
    return []


def client_urls(
    settings: PortSettings, members: Sequence[MemberInfo], scheme: str, authority: str
) -> dict[str, str]:
    """Map each member's name to the URL of its etcd port, or to "" if that is unknown.

    --advertise-etcd takes precedence. Otherwise, each member is assumed to listen on its own host
    with the same port number as this node. `authority` is the address that the client dialed.
    """
    listen = settings.listen
    dialed_address = _parse_dialable_address(authority)
    hosts = {member.name: _member_host(member) for member in members}
    members_per_host = Counter(hosts.values())
    is_remote = dialed_address is not None and not is_loopback(dialed_address.host)
    urls = {}
    for name, host in hosts.items():
        is_usable = bool(host) and not (is_remote and is_loopback(host))
        address = Address(host, listen.port)
        if name != settings.node:
            # The guessed address is unusable in two cases. If several members share a host, they
            # cannot all have this node's port number. And if this node listens only on loopback,
            # members on other hosts presumably do too, so the client cannot reach them.
            is_usable &= members_per_host[host] == 1 and (
                is_loopback(host) or not is_loopback(listen.host)
            )
            urls[name] = f"{scheme}://{address}" if is_usable else ""
            continue
        if listen.host not in WILDCARD_HOSTS:
            # Prefer a host name to the listen address, because the TLS certificate has the name.
            use_host_name = is_usable and not address.is_ip and not is_loopback(listen.host)
            address = address if use_host_name else listen
        elif not is_usable or len(hosts) == 1:  # A single node may be behind a forwarded port.
            address = dialed_address or Address(host or "127.0.0.1", listen.port)
        urls[name] = f"{scheme}://{address}"
    return {name: settings.advertised.get(name, url) for name, url in urls.items()}


def _member_host(member: MemberInfo) -> str:
    """Return the host of a member's client address, or else of its peer address, or else ""."""
    address = _parse_dialable_address(member.client_address) or _parse_dialable_address(
        member.peer_address
    )
    if address is None:
        return ""
    return "127.0.0.1" if address.host == "localhost" else address.host


def _parse_dialable_address(text: str) -> Address | None:
    """Parse an address. Return None if it is invalid or a wildcard."""
    with suppress(Misconfigured):
        address = parse_address(text)
        return None if address.host in WILDCARD_HOSTS else address
    return None
