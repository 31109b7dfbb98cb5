"""etcd's Cluster service: the members, and where their etcd ports are.

Patroni and other clients replace their endpoints by this list. So a member gets no URL rather than
one that leads to another member, or to the client's own machine.
"""

from collections import Counter
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from dkv.client import RequestError
from dkv.errors import Misconfigured
from dkv.etcd.budgets import Work
from dkv.etcd.call import Call, Message
from dkv.etcd.settings import PortSettings
from dkv.ids import WILDCARD_HOSTS, Address, parse_address

_LEADER_S = 0.5  # clients ask for the members just when a leader has died, so this is short


async def member_list(call: Call, _request: Message) -> Message:
    """List every member. This needs no leader, but only a leader tells who is a learner."""
    node = call.node
    scheme = "https" if call.is_tls else "http"
    roles = {member["name"]: member["role"] for member in await problem_seen_by_leader(call)}
    known = (await call.ask("members")).result["members"]
    urls = client_urls(node.settings, known, scheme, call.authority)
    members = []
    for member in known:
        name = member["name"]
        peer = member["peer_address"]
        members.append(
            {
                "ID": node.member_id(name),
                "name": name,
                # Clients accept only these schemes, although the nodes speak no HTTP.
                "peerURLs": [f"{scheme}://{peer}"] if peer else [],
                "clientURLs": [urls[name]] if urls[name] and roles.get(name) != "invited" else [],
                "isLearner": roles.get(name) in ("learner", "invited"),
            }
        )
    return {"header": call.header(0), "members": members}


async def problem_seen_by_leader(call: Call) -> tuple[dict[str, Any], ...]:
    """Return the members of the operation `member_list`; none if no leader answers at once."""
    if call.node.has_leader:
        with suppress(RequestError):
            async with call.window(Work.READ):
                return tuple((await call.kv.request("member_list", _LEADER_S)).result["members"])
    return ()


def client_urls(
    settings: PortSettings, members: list[dict[str, Any]], scheme: str, authority: str
) -> dict[str, str]:
    """Return the URL of each member's etcd port by its name; empty if it is not known.

    --advertise-etcd decides. Otherwise another member is taken to listen like this one, on its own
    host. `authority` is the address by which the client has come."""
    listen = settings.listen
    came_by = _address_of(authority)
    hosts = {member["name"]: _host_of(member) for member in members}
    sharing = Counter(hosts.values())
    is_remote = came_by is not None and not _is_loopback(came_by.host)
    urls = {}
    for name, host in hosts.items():
        is_usable = bool(host) and not (is_remote and _is_loopback(host))
        address = Address(host, listen.port)
        if name != settings.node:
            is_usable &= sharing[host] == 1 and (
                _is_loopback(host) or not _is_loopback(listen.host)
            )
            urls[name] = f"{scheme}://{address}" if is_usable else ""
            continue
        if listen.host not in WILDCARD_HOSTS:
            # A host name stays, because the port's certificate has it.
            is_named = is_usable and not address.is_ip and not _is_loopback(listen.host)
            address = address if is_named else listen
        elif not is_usable or len(hosts) == 1:  # a single node may be behind a forwarded port
            address = came_by or Address(host or "127.0.0.1", listen.port)
        urls[name] = f"{scheme}://{address}"
    return {name: settings.advertised.get(name, url) for name, url in urls.items()}


def _host_of(member: dict[str, Any]) -> str:
    """Return the host at which clients reach a member, else that for its peers, else ""."""
    address = _address_of(member["client_address"]) or _address_of(member["peer_address"])
    return "" if address is None else "127.0.0.1" if address.host == "localhost" else address.host


def _address_of(text: str) -> Address | None:
    """Return an address to which one can connect, or None."""
    with suppress(Misconfigured):
        address = parse_address(text)
        return None if address.host in WILDCARD_HOSTS else address
    return None


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"
