"""The nodes of the cluster, for commands that ask each of them separately.

`query_nodes` asks once. `NodeSet` is for commands that keep running while members join and leave.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import cache
from typing import Any, Self, TypeVar

from dkv.client import AsyncClient, Denied, RequestError
from dkv.errors import Code, Misconfigured
from dkv.host.resolver import LookUp, Resolver, look_up
from dkv.ids import parse_address
from dkv.tool_errors import NotFoundError

logger = logging.getLogger(__name__)

_REFRESH_S = 1.0
_POLL_S = 0.01
T = TypeVar("T")


# -- asking once ---------------------------------------------------------------------------------
def create_pinned_client(
    options: dict[str, Any], address: str, timeout_s: float | None = None
) -> AsyncClient:
    """A client that talks to one node only. `timeout_s` can only shorten the timeout of `options`,
    so that a silent node is given up earlier."""
    timeout = min(options["timeout"], timeout_s or options["timeout"])
    return AsyncClient(**{**options, "endpoints": [address], "pin": True, "timeout": timeout})


async def query_nodes(
    options: dict[str, Any],
    addresses: Iterable[str],
    ask: Callable[[AsyncClient], Awaitable[T]],
    timeout_s: float | None = None,
) -> dict[str, T | RequestError]:
    """Ask several nodes at the same time. Returns, by address, each node's answer, or the error if
    it gave none. Raises `Denied` if a node refuses this client's rights."""

    async def ask_one(address: str) -> T | RequestError:
        async with create_pinned_client(options, address, timeout_s) as kv:
            try:
                return await ask(kv)
            except Denied as error:
                if error.code is not Code.CERTIFICATE_EXPIRED:  # one node's clock may be wrong
                    raise
                return error
            except RequestError as error:
                return error

    found = list(dict.fromkeys(addresses))
    return dict(zip(found, await asyncio.gather(*map(ask_one, found)), strict=True))


async def find_unreachable(
    addresses: Iterable[str], timeout_s: float, look_up: LookUp = look_up
) -> dict[str, str]:
    """The addresses to which this machine gets no TCP connection, each with the reason. It tries
    once, whereas a client tries until its deadline. `timeout_s` is that of the client, so that a
    slow node is still asked about its problems."""
    resolver = Resolver(look_up=look_up, timeout_s=timeout_s)
    give_up_s = time.monotonic() + timeout_s
    searches = {
        a: resolver.search(parse_address(a), "", test=True, stay=False) for a in set(addresses)
    }
    while time.monotonic() < give_up_s and not all(s.has_ended for s in searches.values()):
        await asyncio.sleep(_POLL_S)
    found = {address: search.found for address, search in searches.items()}
    reasons = {address: f.error if f else "no answer" for address, f in found.items()}
    return {address: why for address, why in reasons.items() if why}


async def survey_of(kv: AsyncClient) -> dict[str, dict[str, Any]]:
    """The members by name, as the leader sees them; empty if no leader answers."""
    with suppress(RequestError):
        return {member["name"]: member for member in (await kv.execute("member_list"))["members"]}
    return {}


# -- where the nodes are -------------------------------------------------------------------------
async def discover_nodes(options: dict[str, Any]) -> dict[str, str]:
    """The members' names by client address. With --pin, or if no member has a known address, the
    addresses are those of `options`, with empty names."""
    if options["pin"]:
        return dict.fromkeys(options["endpoints"], "")
    async with AsyncClient(**options) as kv:
        found = _addresses(await kv.members())
    return found or dict.fromkeys(options["endpoints"], "")


def _addresses(known: dict[str, Any]) -> dict[str, str]:
    found = {client_address(m): m["name"] for m in known["members"]}
    found.pop("", None)
    return found


def client_address(member: dict[str, Any]) -> str:
    """Where clients reach a member; empty if the cluster knows no valid address."""
    return _readable(member["name"], member["client_address"]) if member["client_address"] else ""


@cache
def _readable(name: str, text: str) -> str:
    """The address in its usual form; empty if it is invalid, as earlier versions accepted some.
    Then the member is left out with one warning, and the command continues."""
    try:
        return str(parse_address(text, f"client address of {name}"))
    except Misconfigured as error:
        logger.warning(
            "warning: %s. Correct it with `dkvctl member update %s --client-address …`", error, name
        )
        return ""


# -- while members come and go -------------------------------------------------------------------
async def select_nodes(options: dict[str, Any], only: tuple[str, ...]) -> dict[str, str]:
    """Like `discover_nodes`, but only the members with these names, if there are any. Raises `Ended` for
    a name that no member has."""
    if not only:
        return await discover_nodes(options)
    found = await discover_nodes({**options, "pin": False})
    if strangers := sorted(set(only) - set(found.values())):
        names = ", ".join(sorted(found.values()))
        message = f"there is no node named {', '.join(strangers)} with a known client address"
        raise NotFoundError(f"{message}; there are: {names}")
    return {address: name for address, name in found.items() if name in only}


class NodeSet:
    """One client for each member, while members join, move and leave. A context.

    `names` has the nodes' names by client address; a name is empty if it is not known. With --pin
    the nodes never change. `survey` has the members by name as the leader reported them last; it is
    empty if no leader answered."""

    def __init__(
        self,
        options: dict[str, Any],
        names: dict[str, str],
        timeout_s: float,
        only: tuple[str, ...] = (),
    ) -> None:
        """Begin with the nodes in `names`. `timeout_s` is that of their clients. `only`: leave out
        members with other names."""
        self.names = names
        self.member_reports: dict[str, dict[str, Any]] = {}
        self._options = {**options, "pin": bool(options["pin"] and not only)}
        self._timeout_s = timeout_s
        self._only = only
        self._preferred: dict[str, str] = {}  # names by endpoint
        self._clients: dict[str, AsyncClient] = {}
        self._refreshed_s = 0.0

    async def __aenter__(self) -> Self:
        timeout = min(self._options["timeout"], _REFRESH_S)
        self._cluster = AsyncClient(**{**self._options, "timeout": timeout})
        return self

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.gather(*(kv.close() for kv in (self._cluster, *self._clients.values())))

    async def follow(
        self,
        work: Callable[[str, AsyncClient], Coroutine[Any, Any, None]],
        refreshed: Callable[[], None],
    ) -> None:
        """Run `work(address, client)` for each node, and cancel it when the node leaves, also if
        another member takes its address. Call `refreshed` about once a second. Ends only if it is
        cancelled, or with an exception of `work`."""
        tasks: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                for address, kv in (await self.clients()).items():
                    if address not in tasks:
                        tasks[address] = asyncio.create_task(work(address, kv))
                ended, _ = await asyncio.wait(
                    tasks.values(), timeout=_REFRESH_S, return_when=asyncio.FIRST_EXCEPTION
                )
                for task in ended:
                    task.result()
                before = self.names
                await self.refresh()
                replaced = {a for a, n in before.items() if n and n != self.names.get(a)}
                left = replaced | (tasks.keys() - self.names.keys())
                await _cancel([tasks.pop(address) for address in left])
                refreshed()
        finally:
            await _cancel(list(tasks.values()))

    async def clients(self) -> dict[str, AsyncClient]:
        """A client for each node, by address. Closes those of nodes that have left."""
        for address in self._clients.keys() - self.names.keys():
            await self._clients.pop(address).close()
        for address in self.names.keys() - self._clients.keys():
            self._clients[address] = create_pinned_client(self._options, address, self._timeout_s)
        return self._clients

    def prefer(self, address: str, name: str) -> None:
        """This member has answered at `address`. If the user gave that as an endpoint, go on asking
        there: the address that the member advertises may be out of this machine's reach."""
        if address in self._options["endpoints"]:
            self._preferred[address] = name

    async def refresh(self) -> None:
        """Renew `names` and `survey`, at most once a second. If no node answers, `names` stays."""
        if time.monotonic() < self._refreshed_s + _REFRESH_S:
            return
        known, self.member_reports = await asyncio.gather(
            self._ask_members(), survey_of(self._cluster)
        )
        self._refreshed_s = time.monotonic()  # only now: without a leader, asking takes a second
        if known is None:
            return
        members = {member["name"] for member in known["members"]}
        found = {a: n for a, n in self._preferred.items() if n in members}
        found |= {a: n for a, n in _addresses(known).items() if n not in found.values()}
        if (
            not self.member_reports
        ):  # the cluster may be starting: wait for endpoints that never answered
            found = {a: n for a, n in self.names.items() if not n} | found
        wanted = {a: n for a, n in found.items() if not self._only or n in self._only}
        self.names = wanted or self.names

    async def _ask_members(self) -> dict[str, Any] | None:
        """Any node knows the members, also without a leader."""
        if not self._options["pin"]:
            with suppress(RequestError):
                return await self._cluster.members()
        return None


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    """Cancel the tasks, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
