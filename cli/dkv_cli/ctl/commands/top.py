"""`dkvctl top`: show the load of every node, updated at each interval.

Owns: when the nodes are asked, and how a frame looks. The figures come from `compute_rates`.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Mapping

import click
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from dkv.client import AsyncClient, Denied, RequestError
from dkv.formatting.json_values import JsonObject, dump_json
from dkv.formatting.text import format_duration
from dkv.health import lag_problem
from dkv.host.clock import now_ms
from dkv.messages.address import ACTOR_NAMES
from dkv.monitoring.health_rules import problem_seen_by_leader, self_reported_problem
from dkv.monitoring.node_set import NodeSet, select_nodes
from dkv.monitoring.rates import Sample, compute_rates
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import format_bar
from dkv_cli.parameter_types import IDENTIFIER, Duration

_TIMEOUT_S = 1.0
_BAR_CELLS = 10
_PIPE_CELLS = 120  # the width without a terminal, where nothing is cut


@click.command(cls=CtlCommand)
@click.option(
    "--node",
    "nodes",
    type=IDENTIFIER,
    multiple=True,
    metavar="NAME",
    help="Show only this node. Can be given several times.",
)
@click.option(
    "--interval",
    type=Duration(0.2, 60),
    default="1s",
    show_default=True,
    metavar="TIME",
    help="How often the figures are updated.",
)
@click.option("--once", is_flag=True, help="Print the figures of one interval, then end.")
@click.pass_obj
def top(global_options: GlobalOptions, nodes: tuple[str, ...], interval: float, once: bool) -> None:
    """Show the load of every node, live, until Ctrl-C.

    The first table has a line per node: its role, its lag in log entries, and how many writes it
    applies. The second has a line for each of a node's four parts (actors): how BUSY it is, how
    often it works (TURNS/S) and for how long (PER TURN), how many messages (LETTERS) it takes each
    time, and its LONGEST turn since the node's start.

    A pipe or file gets the tables of each interval, one after the other. With -o json or jsonl,
    each line is a record of all nodes.
    """
    if global_options.output_format == "raw":
        raise click.UsageError("`top` has no output format raw: use table, json or jsonl")
    asyncio.run(_top(global_options, nodes, interval, once))


async def _top(
    global_options: GlobalOptions, nodes: tuple[str, ...], interval: float, once: bool
) -> None:
    options = global_options.client_options()
    names = await select_nodes(options, nodes)
    async with NodeSet(options, names, max(_TIMEOUT_S, interval), only=nodes) as node_set:
        console = Console(highlight=False)
        intervals = _intervals(node_set, interval)
        if global_options.output_format == "table" and not once and sys.stdout.isatty():
            with Live(console=console, screen=True, auto_refresh=False) as live:
                async for found in intervals:
                    live.update(frame(found), refresh=True)
        if not console.is_terminal:
            console.width = _PIPE_CELLS
        async for found in intervals:
            if global_options.output_format == "table":
                console.print(frame(found))
            else:
                click.echo(dump_json({"wall": now_ms(), "nodes": found}))
            if once:
                return
            if global_options.output_format == "table":
                console.line()


# -- figures -------------------------------------------------------------------------------------
async def _intervals(node_set: NodeSet, interval: float) -> AsyncIterator[list[JsonObject]]:
    """Yield a record per node after each interval. All nodes are asked at the same moment, because
    their lag is a difference between their answers."""
    before = None
    while True:
        names = node_set.names
        clients = await node_set.clients()
        samples, _ = await asyncio.gather(
            asyncio.gather(*map(_sample, clients.values())), node_set.refresh()
        )
        now = dict(zip(clients, samples, strict=True))
        if before is not None:
            problems = {
                name: problem_seen_by_leader(member)
                for name, member in node_set.member_reports.items()
            }
            yield records(before, now, names, problems)
        before = now
        await asyncio.sleep(interval)


async def _sample(kv: AsyncClient) -> Sample | str:
    """The node's status, or the reason why there is none."""
    try:
        status = await kv.status(0)
    except Denied:
        raise
    except RequestError as error:
        return str(error)
    return Sample(time.monotonic(), status)


def records(
    before: Mapping[str, Sample | str],
    now: Mapping[str, Sample | str],
    names: dict[str, str],
    problems: dict[str, str],
) -> list[JsonObject]:
    """A record per node. Samples and `names` are by address; `problems`, which the leader reports,
    by name."""
    commits = (s.status["consensus"]["commit"] for s in now.values() if isinstance(s, Sample))
    furthest = max(commits, default=0)
    found: list[JsonObject] = []
    for address, sample in now.items():
        if isinstance(sample, str):
            found.append({"node": names[address] or address, "error": sample})
            continue
        status = sample.status
        earlier = before.get(address)
        name = status["node"]["name"]
        consensus = status["consensus"]
        machine = status["machine"]
        lag = furthest - machine["applied"]
        problem = problems.get(name) or self_reported_problem(status) or lag_problem(lag)
        found.append(
            {
                "node": name,
                **{field: consensus[field] for field in ("role", "leader", "term", "commit")},
                "applied": machine["applied"],
                "lag": lag,
                "in_flight": status["gateway"]["in_flight"],
                "keys": machine["keys"],
                "log_bytes": status["log"]["log_bytes"],
                "state_bytes": machine["state_bytes"],
                **compute_rates(earlier if isinstance(earlier, Sample) else None, sample),
                "health": f"{name} {problem}" if problem else "ok",
            }
        )
    return sorted(found, key=lambda record: str(record["node"]))


# -- a frame -------------------------------------------------------------------------------------
def frame(found: list[JsonObject]) -> Group:
    """A summary line, a table of nodes, a table of their actors, then the problems."""
    present = [record for record in found if "error" not in record]
    warnings = [f"{r['node']} does not answer: {r['error']}" for r in found if "error" in r]
    warnings += [r["health"] for r in present if r["health"] != "ok"]
    lines = [Text(each, style="bold red") for each in warnings]
    return Group(_summary(present), Text(), _nodes(present), Text(), _actors(present), *lines)


def _summary(present: list[JsonObject]) -> Text:
    leading = max(present, key=lambda r: (r["role"] == "leader", r["term"]), default=None)
    if leading is None:
        return Text("no node answers", style="bold red")
    text = Text(f"{leading['leader']} leads" if leading["leader"] else "no leader", style="bold")
    text.append(f", term {leading['term']}", style="default")
    if leading["commands_per_s"] is not None:
        text.append(f"    {leading['commands_per_s']:,.0f} commands per second", style="default")
    text.append(f"    {time.strftime('%H:%M:%S')}", style="dim")
    return text


def _nodes(present: list[JsonObject]) -> Table:
    headings = ("role", "commit", "lag", "cmd/s", "batch", "p50", "p99", "cpu", "sync", "keys")
    table = _table("node", *headings, "log", "state")
    table.padding = (0, 1, 0, 0)  # narrow, so that all columns fit into 80 cells
    for r in present:
        style = "bold" if r["role"] == "leader" else ""
        table.add_row(
            Text(r["node"], style=style),
            Text(r["role"], style=style),
            f"{r['commit']:,}",
            Text(f"{r['lag']:,}", style="red" if lag_problem(r["lag"]) else ""),
            _figure(r["commands_per_s"]),
            "" if r["commands_per_entry"] is None else f"{r['commands_per_entry']:.1f}",
            *(_time(r[f"write_{share}_us"]) for share in ("p50", "p99")),
            "" if r["cpu"] is None else f"{r['cpu']:.0%}",
            _time(r["sync_us"]),
            "" if r["keys"] is None else _size(r["keys"]),
            _size(r["log_bytes"]),
            _size(r["state_bytes"]),
        )
    return table


def _actors(present: list[JsonObject]) -> Table:
    table = _table("node", "actor", "busy", "", "turns/s", "per turn", "letters", "longest")
    table.columns[1].justify = table.columns[3].justify = "left"
    for r in present:
        for actor, work in r["actors"].items():
            busy = work["busy"]
            table.add_row(
                r["node"] if actor == ACTOR_NAMES[0] else "",
                actor,
                "" if busy is None else f"{busy:.0%}",
                Text(
                    format_bar(min(busy or 0, 1.0), _BAR_CELLS).ljust(_BAR_CELLS),
                    style="red" if (busy or 0) > 0.8 else "cyan",
                ),
                _figure(work["turns_per_s"]),
                "" if work["turn_us"] is None else format_duration(work["turn_us"]),
                "" if work["letters_per_turn"] is None else f"{work['letters_per_turn']:.1f}",
                format_duration(work["turn_us_max"]),
            )
    return table


def _size(count: int) -> str:
    """A number as at most three digits and a unit, so that all columns fit a terminal."""
    number = float(count)
    unit = ""
    for unit in ("", "k", "M", "G", "T"):
        if number < 999.5 or unit == "T":
            break
        number /= 1_000
    return f"{number:.1f}{unit}" if unit and number < 9.95 else f"{number:.0f}{unit}"


def _time(us: float | None) -> str:
    """A time as two or three digits and a unit, so that all columns fit a terminal."""
    if us is None:
        return ""
    return f"{us / 1_000:.{1 if us < 9_950 else 0}f}ms" if us < 999_500 else f"{us / 1e6:.1f}s"


def _figure(value: float | None) -> str:
    return "" if value is None else f"{value:,.0f}"


def _table(*headings: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for number, heading in enumerate(headings):
        table.add_column(heading, justify="right" if number else "left", no_wrap=True)
    table.columns[1].justify = "left"
    return table
