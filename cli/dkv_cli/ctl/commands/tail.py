"""`dkvctl tail`: print each write as it is applied, with changes of leader and members.

Every node is asked for the entries after the last one that was printed, as soon as it has applied
them. The first answer is printed, because an applied entry is the same on all nodes. So nothing is
missing if a node ends or lags.
"""

import asyncio
import sys
import time
from collections.abc import Iterator
from typing import Any

import click

from dkv.client import AsyncClient, Denied, RequestError, Unavailable
from dkv.errors import Code
from dkv.formatting.json_values import JsonObject, dump_json
from dkv.formatting.text import escape, format_duration
from dkv.monitoring.node_set import NodeSet, query_nodes, select_nodes
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import Table, print_note
from dkv_cli.parameter_types import BYTES, IDENTIFIER

_TIMEOUT_S = 2.5
_PACE_S = 0.05  # so that a busy node sends few answers with many entries each
_BACKOFF_S = 0.5
_BACKOFF_S_MAX = 5.0
_GENESIS = 1  # the first entry, which is no client's command
_ROUTINE = ("noop", "renew")  # while leases exist, these come every second
_COLUMNS = ("time", "index", "term", "op", "author", "revision", "size", "took", "key")


@click.command(cls=CtlCommand)
@click.option(
    "--node",
    "nodes",
    type=IDENTIFIER,
    multiple=True,
    metavar="NAME",
    help="Ask only this node. Can be given several times.",
)
@click.option("--prefix", type=BYTES, help="Print only writes to keys with this prefix.")
@click.option(
    "--author",
    type=IDENTIFIER,
    metavar="NAME",
    help="Print only writes by the client whose certificate has this name.",
)
@click.option(
    "--from",
    "first",
    type=click.IntRange(1),
    metavar="INDEX",
    help="Begin with this log entry, if a node still has it in memory.  "
    "[default: the first new one]",
)
@click.pass_obj
def tail(
    global_options: GlobalOptions,
    nodes: tuple[str, ...],
    prefix: bytes | None,
    author: str | None,
    first: int | None,
) -> None:
    """Print each write as it happens: which key, by which client, and how long it took.

    Ctrl-C ends the command. TOOK is the time from the leader's proposal until a first node had
    applied the write. Values are not shown. Needs a certificate with the role admin.

    A transaction is shown with one of its keys. The table leaves out renewals of leases and the
    empty entries of leaders; -o jsonl has them. To follow keys and values, use `dkvctl watch`.
    """
    if global_options.output_format == "raw":
        raise click.UsageError("`tail` has no output format raw: use table, json or jsonl")
    asked = {"prefix": prefix, "author": author}
    try:
        asyncio.run(_tail(global_options, nodes, first, {k: v for k, v in asked.items() if v}))
    except RequestError as error:
        if isinstance(error, Denied):
            raise
        raise CommandError(f"no node could be asked: {error}", Exit.UNAVAILABLE) from error


async def _tail(
    global_options: GlobalOptions, nodes: tuple[str, ...], first: int | None, asked: dict[str, Any]
) -> None:
    options = global_options.client_options()
    printer = Printer(global_options.output_format, has_all=not asked.keys() & {"prefix", "author"})
    names = await select_nodes(options, nodes)
    pages = await _first_pages(options, names)
    printer.ranges = {
        names[address] or address: (p["first"], p["applied"]) for address, p in pages.items()
    }
    end = max(page["after"] for page in pages.values())
    printer.through = max(first - 1, _GENESIS) if first else end
    printer.members = set(names.values())
    async with NodeSet(options, names, _TIMEOUT_S, only=nodes) as node_set:
        await node_set.follow(
            lambda address, kv: _poll(kv, node_set.names[address] or address, printer, asked),
            refreshed=lambda: printer.set_members(set(node_set.names.values())),
        )


async def _first_pages(options: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    """How far each node has come, by address. Raises the first node's error if none answers."""
    found = await query_nodes(options, names, AsyncClient.tail, _TIMEOUT_S)
    pages = {address: page for address, page in found.items() if isinstance(page, dict)}
    if not pages:
        raise next(error for error in found.values() if isinstance(error, RequestError))
    return pages


async def _poll(kv: AsyncClient, name: str, printer: "Printer", asked: dict[str, Any]) -> None:
    """Ask one node for ever for the entries after the last printed one, so that it does not repeat
    what another node has reported. A node that does not answer is asked at growing intervals."""
    wait_s = _BACKOFF_S
    while True:
        cluster = printer.cluster
        try:
            page = await kv.tail(**asked, after=printer.through, wait_ms=1_000)
            printer.identify(name, page)
        except Denied:
            raise
        except RequestError as error:
            printer.miss(name, str(error))
            await asyncio.sleep(wait_s)
            wait_s = min(2 * wait_s, _BACKOFF_S_MAX)
            continue
        wait_s = _BACKOFF_S
        if cluster in (b"", printer.cluster):  # otherwise `after` was a position in another log
            printer.print_page(name, page)
        if page["after"] >= page["applied"] or printer.through < page["after"]:
            await asyncio.sleep(_PACE_S)


class Printer:
    """Prints new entries and events. `through`: the last entry that was printed or left out.
    `cluster`: the id of the cluster whose entry that is; empty until a node has reported it.
    `ranges`: the first and last entry that each answering node can show. `has_all`: also print
    entries that are no commands."""

    def __init__(self, form: str, *, has_all: bool) -> None:
        self.through = 0
        self.cluster = b""
        self.ranges: dict[str, tuple[int, int]] = {}
        self.members: set[str] = set()
        self._clusters: dict[str, bytes] = {}  # the id that each node has reported last
        self._form = form
        self._has_all = has_all
        self._table = Table(_COLUMNS)
        self._away: set[str] = set()
        self._led: tuple[int, str] = (0, "")

    def identify(self, name: str, page: dict[str, Any]) -> None:
        """Begin with the first entry if a node of the followed cluster is now in another one.
        Raises `Unavailable` for a node that was in another one all along."""
        cluster = page.get("cluster")
        if not cluster:
            return
        before = self._clusters.get(name)
        self._clusters[name] = cluster
        if self.cluster in (b"", cluster):
            self.cluster = cluster
        elif before == self.cluster:
            self.cluster = cluster
            self._led = (0, "")
            self.ranges = {}
            self.through = max(page["first"] - 1, _GENESIS)
            self._event("reset", f"{name} is in a new cluster, whose log follows", node=name)
        else:
            raise Unavailable(Code.NOT_READY, "it belongs to another cluster")

    def print_page(self, name: str, page: dict[str, Any]) -> None:
        """Print what is new in a node's page."""
        if name in self._away:
            self._away.discard(name)
            self._event("back", f"{name} is back", node=name)
        led = page["term"], page["leader"]
        if page["leader"] and led > self._led:
            self._led = led
            self._event("leader", f"{led[1]} leads, term {led[0]}", leader=led[1], term=led[0])
        self.ranges[name] = page["first"], page["applied"]
        if page["first"] - 1 > self.through:
            if any(a < page["first"] and z > self.through for a, z in self.ranges.values()):
                return  # another node can show some of the entries between
            gone = f"entries {self.through + 1} to {page['first'] - 1}"
            message = f"{gone} are left out: no node that was asked has them in memory"
            self._event("compacted", message, node=name)
        rows = [
            row
            for item in page["items"]
            if item["index"] > self.through
            for row in _rows(name, item, has_all=self._has_all)
        ]
        self.through = max(self.through, page["after"])
        self._print(rows)

    def miss(self, name: str, message: str) -> None:
        self.ranges.pop(name, None)
        if name not in self._away:
            self._away.add(name)
            self._event("away", f"{name} does not answer, and is asked again: {message}", node=name)

    def set_members(self, names: set[str]) -> None:
        """Print who has joined or left. A node with a new address has done neither."""
        for name in sorted(names - self.members):
            self._event("joined", f"{name} has become a member, and is asked too", node=name)
        for name in sorted(self.members - names):
            self._away.discard(name)
            self.ranges.pop(name, None)
            self._event("left", f"{name} is no longer a member", node=name)
        self.members = names

    def _print(self, rows: list[JsonObject]) -> None:
        if self._form != "table":
            for row in rows:
                click.echo(dump_json(row))
        elif cells := [_cells(row) for row in rows if row["op"] not in _ROUTINE]:
            self._table.add(cells)
        sys.stdout.flush()

    def _event(self, what: str, message: str, **fields: Any) -> None:
        """Print an event between the entries, so that its place shows when it happened. In a table
        it goes to stderr."""
        if self._form == "table":
            print_note(click.style(f"-- {message}", bold=True))
        else:
            click.echo(dump_json({"event": what, "words": message, **fields}))


def _took_us(item: dict[str, Any]) -> int | None:
    """The time from the leader's proposal until a node had applied it, by the clocks of both."""
    if item["applied_us"] is None:
        return None
    return int(max(item["received"] - item["proposed"], 0) * 1_000 + item["applied_us"])


def _rows(name: str, item: dict[str, Any], *, has_all: bool) -> Iterator[JsonObject]:
    """One record per command; one for an entry without commands, if `has_all`."""
    common = {"index": item["index"], "term": item["term"], "wall": item["proposed"]}
    last = {"took_us": _took_us(item), "origin": item["origin"], "node": name}
    fields = ("op", "key", "author", "revision", "bytes", "session", "code")
    for command in item["commands"]:
        yield {**common, **dict(zip(fields, command, strict=True)), **last}
    if not item["commands"] and has_all:
        nothing = dict.fromkeys(fields[1:])
        yield {**common, "op": item["kind"], **nothing, "bytes": item["bytes"], **last}


def _cells(row: JsonObject) -> JsonObject:
    """The record as a table row. A refused command has the reason instead of a revision."""
    moment = time.localtime(row["wall"] / 1_000)
    refused = row["code"] not in (None, "ok")
    return {
        **row,
        "time": f"{time.strftime('%H:%M:%S', moment)}.{row['wall'] % 1_000:03}",
        "index": f"{row['index']:7}",
        "op": f"{row['op'] or '?':13}",
        "author": f"{escape(row['author'] or ''):8}",
        "size": f"{row['bytes']:5}",
        "revision": row["code"] if refused else f"{row['revision'] or '':>8}",
        "took": f"{'' if row['took_us'] is None else format_duration(row['took_us']):>8}",
    }
