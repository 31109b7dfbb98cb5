"""Send requests to each node of a cluster individually.

`query_nodes` does so once. `NodeSet` is for long-running tools, and follows membership changes.

Throughout, `client_options` are keyword arguments for `AsyncClient`.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import cache
from typing import Any, Self

from dkv._errors import Code, Misconfigured
from dkv._host.resolver import LookUp, Resolver, look_up
from dkv._ids import parse_address
from dkv._protocol import ops
from dkv._protocol.status import MemberInfo, MemberList, MemberReport
from dkv.client import AsyncClient, ClusterInfo, Denied, RequestError
from dkv_services.tool_errors import NotFoundError

logger = logging.getLogger(__name__)

_REFRESH_INTERVAL_S = 1.0
_POLL_INTERVAL_S = 0.01


def create_pinned_client(
    client_options: dict[str, Any], address: str, timeout_s: float | None = None
) -> AsyncClient:
    """Create a client for one node. `timeout_s` can only shorten the configured timeout."""
    timeout = min(client_options["timeout"], timeout_s or client_options["timeout"])
    return AsyncClient(
        **{**client_options, "endpoints": [address], "pin": True, "timeout": timeout}
    )


async def query_nodes[T](
    client_options: dict[str, Any],
    addresses: Iterable[str],
    query: Callable[[AsyncClient], Awaitable[T]],
    timeout_s: float | None = None,
) -> dict[str, T | RequestError]:
    """Run a query on several nodes concurrently.

    Args:
        client_options: Keyword arguments for the clients.
        addresses: The nodes' client addresses. Duplicates are ignored.
        query: Called with a client for each node.
        timeout_s: An upper bound on the configured timeout.

    Returns:
        Each node's result or error, by address.

    Raises:
        Denied: A node denied the client permission.
    """

    async def query_node(address: str) -> T | RequestError:
        async with create_pinned_client(client_options, address, timeout_s) as client:
            try:
                return await query(client)
            except Denied as error:
                # An "expired" certificate may only mean that this node's clock is wrong.
                if error.code is not Code.CERTIFICATE_EXPIRED:
                    raise
                return error
            except RequestError as error:
                return error

    unique_addresses = list(dict.fromkeys(addresses))
    results = await asyncio.gather(*map(query_node, unique_addresses))
    return dict(zip(unique_addresses, results, strict=True))


async def find_unreachable(
    addresses: Iterable[str], timeout_s: float, look_up: LookUp = look_up
) -> dict[str, str]:
    """Try one TCP connection to each address. This fails faster than a client, which retries.

    Args:
        addresses: The addresses to test.
        timeout_s: How long to wait. Pass the client's timeout, so that a slow node is not mistaken
            for an unreachable one.
        look_up: Resolves a host name.

    Returns:
        The reason for each failure, by address.
    """
    resolver = Resolver(look_up=look_up, timeout_s=timeout_s)
    deadline_s = time.monotonic() + timeout_s
    # With `probe`, the resolver also tries to connect to the addresses that it finds. There is no
    # current IP address for it to prefer, hence "" and `keep_current=False`.
    lookups = {
        address: resolver.query(parse_address(address), "", probe=True, keep_current=False)
        for address in set(addresses)
    }
    while time.monotonic() < deadline_s and not all(lookup.is_done for lookup in lookups.values()):
        await asyncio.sleep(_POLL_INTERVAL_S)
    reasons = {}
    for address, lookup in lookups.items():
        result = lookup.result
        if not result:
            reasons[address] = "timed out"
        elif result.error:
            reasons[address] = result.error
    return reasons


async def discover_nodes(client_options: dict[str, Any]) -> dict[str, str]:
    """Return the members' names by client address.

    If the client is pinned, or no member advertises an address, return the configured endpoints
    with empty names.
    """
    endpoints = dict.fromkeys(client_options["endpoints"], "")
    if client_options["pin"]:
        return endpoints
    async with AsyncClient(**client_options) as client:
        return _names_by_address(await client.members()) or endpoints


async def select_nodes(client_options: dict[str, Any], only: tuple[str, ...]) -> dict[str, str]:
    """Like `discover_nodes`, but restricted to the names in `only` unless that is empty.

    Raises:
        NotFoundError: A name does not belong to a member with a client address.
    """
    if not only:
        return await discover_nodes(client_options)
    nodes = await discover_nodes({**client_options, "pin": False})
    if unknown_names := sorted(set(only) - set(nodes.values())):
        names = ", ".join(sorted(nodes.values()))
        message = f"cannot find a client address for node {', '.join(unknown_names)}"
        raise NotFoundError(f"{message}; available nodes: {names}")
    return {address: name for address, name in nodes.items() if name in only}


def _names_by_address(cluster: ClusterInfo) -> dict[str, str]:
    names = {client_address(member): member.name for member in cluster.members}
    names.pop("", None)
    return names


def client_address(member: MemberInfo) -> str:
    """Return the member's normalized client address, or "" if it is missing or invalid."""
    if not member.client_address:
        return ""
    return _normalize_address(member.name, member.client_address)


@cache
def _normalize_address(name: str, text: str) -> str:
    # Caching limits the warning to one per address.
    try:
        return str(parse_address(text, f"client address of {name}"))
    except Misconfigured as error:
        logger.warning(
            "warning: %s; fix it with `dkvctl member update %s --client-address HOST:PORT`",
            error,
            name,
        )
        return ""


class NodeSet:
    """An async context manager that keeps one client per member as members join, move and leave.

    Args:
        client_options: Keyword arguments for the clients. If pinned, the nodes never change.
        names: The initial value of the attribute `names`.
        timeout_s: An upper bound on the timeout of the per-node clients.
        only: If not empty, ignore members with other names.

    Attributes:
        names: The nodes' names by client address. A name is empty until it is known.
        member_reports: The leader's latest view of each member, by name. Empty without a leader.
    """

    def __init__(
        self,
        client_options: dict[str, Any],
        names: dict[str, str],
        timeout_s: float,
        only: tuple[str, ...] = (),
    ) -> None:
        self.names = names
        self.member_reports: dict[str, MemberReport] = {}
        self._options = {**client_options, "pin": bool(client_options["pin"] and not only)}
        self._timeout_s = timeout_s
        self._only = only
        self._names_by_endpoint: dict[str, str] = {}
        self._clients: dict[str, AsyncClient] = {}
        self._last_refresh_s = 0.0

    async def __aenter__(self) -> Self:
        timeout = min(self._options["timeout"], _REFRESH_INTERVAL_S)
        self._cluster_client = AsyncClient(**{**self._options, "timeout": timeout})
        return self

    async def __aexit__(self, *_error: object) -> None:
        clients = [self._cluster_client, *self._clients.values()]
        await asyncio.gather(*(client.close() for client in clients))

    async def follow(
        self,
        worker: Callable[[str, AsyncClient], Coroutine[Any, Any, None]],
        on_refresh: Callable[[], None],
    ) -> None:
        """Run one task per node, until this coroutine is cancelled or a task raises.

        Args:
            worker: Called with a node's address and client. The task is cancelled when the node
                leaves, even if another member takes over its address.
            on_refresh: Called about once a second, after `refresh`.
        """
        tasks: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                for address, client in (await self.clients()).items():
                    if address not in tasks:
                        tasks[address] = asyncio.create_task(worker(address, client))
                done, _ = await asyncio.wait(
                    tasks.values(), timeout=_REFRESH_INTERVAL_S, return_when=asyncio.FIRST_EXCEPTION
                )
                for task in done:
                    task.result()
                old_names = self.names
                await self.refresh()
                stale_addresses = tasks.keys() - self.names.keys()
                for address, name in old_names.items():
                    if name and name != self.names.get(address):
                        stale_addresses.add(address)
                await _cancel_and_wait([tasks.pop(address) for address in stale_addresses])
                on_refresh()
        finally:
            await _cancel_and_wait(list(tasks.values()))

    async def clients(self) -> dict[str, AsyncClient]:
        """Return a client for each node, by address, and close the clients of former nodes."""
        for address in self._clients.keys() - self.names.keys():
            await self._clients.pop(address).close()
        for address in self.names.keys() - self._clients.keys():
            self._clients[address] = create_pinned_client(self._options, address, self._timeout_s)
        return self._clients

    def prefer_endpoint(self, address: str, name: str) -> None:
        """Keep using the address at which a member responded, if it is a configured endpoint.

        The address that the member advertises may be unreachable from this machine.
        """
        if address in self._options["endpoints"]:
            self._names_by_endpoint[address] = name

    async def refresh(self) -> None:
        """Update the attributes, at most once a second. If no node responds, `names` is kept."""
        if time.monotonic() < self._last_refresh_s + _REFRESH_INTERVAL_S:
            return
        cluster, self.member_reports = await asyncio.gather(
            self._fetch_cluster_info(), self._fetch_member_reports()
        )
        # Without a leader, the requests take a whole interval to time out. Count the interval from
        # their end, or the next refresh would be due immediately.
        self._last_refresh_s = time.monotonic()
        if cluster is None:
            return
        member_names = {member.name for member in cluster.members}
        nodes = {
            address: name
            for address, name in self._names_by_endpoint.items()
            if name in member_names
        }
        nodes |= {
            address: name
            for address, name in _names_by_address(cluster).items()
            if name not in nodes.values()
        }
        if not self.member_reports:
            # The cluster may still be starting, so keep the endpoints that have never responded.
            nodes = {address: "" for address, name in self.names.items() if not name} | nodes
        if self._only:
            nodes = {address: name for address, name in nodes.items() if name in self._only}
        self.names = nodes or self.names

    async def _fetch_cluster_info(self) -> ClusterInfo | None:
        """Fetch the members from any node. This works without a leader."""
        if not self._options["pin"]:
            with suppress(RequestError):
                return await self._cluster_client.members()
        return None

    async def _fetch_member_reports(self) -> dict[str, MemberReport]:
        try:
            response = await self._cluster_client.execute(ops.MemberList())
        except RequestError:
            return {}
        return {member.name: member for member in MemberList.from_wire(response.result).members}


async def _cancel_and_wait(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
