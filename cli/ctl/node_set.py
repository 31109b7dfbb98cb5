"""The nodes of the cluster, for commands that ask each of them separately.

`ask_each` asks once. `NodeSet` is for commands that keep running while members join and leave.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import cache
from types import TracebackType
from typing import Any, TypeVar

from dkv.cli.ctl.health_rules import seen_by_leader
from dkv.cli.exit_codes import Ended, Exit
from dkv.cli.output import note
from dkv.client import AsyncClient, Denied, RequestError
from dkv.errors import Code, Misconfigured
from dkv.ids import parse_address

LOOK_S = 2.0
_LOOK_TIMEOUT_S = 1.0
T = TypeVar("T")


# -- asking once ---------------------------------------------------------------------------------
def client_of(options: dict[str, Any], address: str, timeout_s: float | None = None) -> AsyncClient:
    """A client that talks to one node only. `timeout_s` can only shorten the timeout of `options`,
    so that a silent node is given up earlier."""
    timeout = min(options["timeout"], timeout_s or options["timeout"])
    return AsyncClient(**{**options, "endpoints": [address], "pin": True, "timeout": timeout})


async def ask_each(
    options: dict[str, Any],
    addresses: Iterable[str],
    ask: Callable[[AsyncClient], Awaitable[T]],
    timeout_s: float | None = None,
) -> dict[str, T | RequestError]:
    """Ask several nodes at the same time. Returns, by address, each node's answer, or the error if
    it gave none. Raises `Denied` if a node refuses this client's rights."""

    async def ask_one(address: str) -> T | RequestError:
        async with client_of(options, address, timeout_s) as kv:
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


# -- where the nodes are -------------------------------------------------------------------------
async def names_of(options: dict[str, Any]) -> dict[str, str]:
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
        note(f"warning: {error}. Correct it with `dkvctl member update {name} --client-address …`")
        return ""


# -- while members come and go -------------------------------------------------------------------
class NodeSet:
    """The nodes that a long-running command asks, kept up to date by `look`. A context.

    `names` has their names by client address. With --pin they are always the nodes of `options`."""

    def __init__(self, options: dict[str, Any], nodes: tuple[str, ...]) -> None:
        """`nodes`: take only the nodes with these names; empty: all nodes."""
        self.names: dict[str, str] = {}
        self.ill: dict[str, str] = {}  # by member name, the problem that the leader reports
        self._options = {**options, "pin": bool(options["pin"] and not nodes)}
        self._nodes = nodes
        self._looked_s = 0.0

    async def __aenter__(self) -> "NodeSet":
        found = await names_of(self._options)
        strangers = sorted(set(self._nodes) - set(found.values()))
        if strangers:
            names = ", ".join(sorted(found.values()))
            words = f"there is no node named {', '.join(strangers)} with a known client address"
            raise Ended(f"{words}; there are: {names}", Exit.NOT_FOUND)
        self._take(found)
        timeout = min(self._options["timeout"], _LOOK_TIMEOUT_S)
        self._kv = AsyncClient(**{**self._options, "timeout": timeout})
        return self

    async def __aexit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        await self._kv.close()

    async def look(self) -> None:
        """Ask the cluster again if `LOOK_S` have passed. If nobody answers, nothing changes."""
        if self._options["pin"] or time.monotonic() < self._looked_s + LOOK_S:
            return
        await asyncio.gather(self._look_for_members(), self._ask_leader())

    async def _look_for_members(self) -> None:
        with suppress(RequestError):
            self._take(_addresses(await self._kv.members()))

    async def _ask_leader(self) -> None:
        self.ill = {}
        with suppress(RequestError):
            survey = await self._kv.ask("member_list")
            self.ill = {m["name"]: seen_by_leader(m) for m in survey["members"]}

    def _take(self, found: dict[str, str]) -> None:
        wanted = {a: n for a, n in found.items() if not self._nodes or n in self._nodes}
        self.names = wanted or self.names
        self._looked_s = time.monotonic()
