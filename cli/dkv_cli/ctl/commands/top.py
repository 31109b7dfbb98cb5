"""`dkvctl top`: a live view of every node's load."""

import asyncio
import sys
import time

import click
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from dkv._host.clock import now_ms
from dkv_actors.core.health import lag_problem
from dkv_actors.core.messages.address import ACTOR_NAMES
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import format_bar, format_json
from dkv_cli.parameter_types import IDENTIFIER, Duration
from dkv_services.admin.monitoring.load import NodeFailure, NodeLoad, monitor_load
from dkv_services.admin.monitoring.node_set import NodeSet, select_nodes
from dkv_services.formatting.text import format_duration

_MIN_TIMEOUT_S = 1.0
_BAR_WIDTH = 10
_PIPE_WIDTH = 120  # Wide enough that output to a pipe is never truncated.


@click.command(cls=CtlCommand)
@click.option(
    "--node",
    "nodes",
    type=IDENTIFIER,
    multiple=True,
    metavar="NAME",
    help="Show only this node. Can be repeated.",
)
@click.option(
    "--interval",
    type=Duration(0.2, 60),
    default="1s",
    show_default=True,
    metavar="DURATION",
    help="Refresh interval, such as 2s.",
)
@click.option("--once", is_flag=True, help="Print the statistics once and exit.")
@click.pass_obj
def top(global_options: GlobalOptions, nodes: tuple[str, ...], interval: float, once: bool) -> None:
    """Show live load statistics for every node.

    The first table shows each node's role, lag in log entries, and write rate. The second shows
    each node's four components (actors), which process messages in batches called turns:
    utilization (BUSY), turn rate (TURNS/S), average duration (PER TURN), messages per turn
    (MESSAGES), and the LONGEST turn since startup.

    When the output is redirected, the tables are printed once per interval. With -o json or jsonl,
    each line is one sample of all nodes.
    """
    if global_options.output_format == "raw":
        raise click.UsageError("`dkvctl top` does not support raw output; use table, json or jsonl")
    asyncio.run(_top(global_options, nodes, interval, once))


async def _top(
    global_options: GlobalOptions, nodes: tuple[str, ...], interval: float, once: bool
) -> None:
    client_options = global_options.client_options()
    names = await select_nodes(client_options, nodes)
    async with NodeSet(
        client_options, names, max(_MIN_TIMEOUT_S, interval), only=nodes
    ) as node_set:
        console = Console(highlight=False)
        updates = monitor_load(node_set, interval)
        if global_options.output_format == "table" and not once and sys.stdout.isatty():
            with Live(console=console, screen=True, auto_refresh=False) as live:
                async for results in updates:
                    live.update(render_screen(results), refresh=True)
        if not console.is_terminal:
            console.width = _PIPE_WIDTH
        async for results in updates:
            if global_options.output_format == "table":
                console.print(render_screen(results))
            else:
                click.echo(format_json({"timestamp_ms": now_ms(), "nodes": results}))
            if once:
                return
            if global_options.output_format == "table":
                console.line()


def render_screen(results: list[NodeLoad | NodeFailure]) -> Group:
    """Render one screen: a summary line, the node table, the actor table and any problems."""
    loads = []
    warnings = []
    for result in results:
        if "error" in result:
            warnings.append(f"{result['node']} is unreachable: {result['error']}")
        else:
            loads.append(result)
    warnings += [load["health"] for load in loads if load["health"] != "ok"]
    lines = [Text(warning, style="bold red") for warning in warnings]
    return Group(
        _render_summary(loads), Text(), _render_nodes(loads), Text(), _render_actors(loads), *lines
    )


def _render_summary(loads: list[NodeLoad]) -> Text:
    leader = max(loads, key=lambda load: (load["role"] == "leader", load["term"]), default=None)
    if leader is None:
        return Text("All nodes are unreachable", style="bold red")
    text = Text(f"Leader: {leader['leader']}" if leader["leader"] else "No leader", style="bold")
    text.append(f", term {leader['term']}", style="default")
    if leader["commands_per_s"] is not None:
        text.append(f"    {leader['commands_per_s']:,.0f} writes/s", style="default")
    text.append(f"    {time.strftime('%H:%M:%S')}", style="dim")
    return text


def _render_nodes(loads: list[NodeLoad]) -> Table:
    headings = ("role", "commit", "lag", "cmd/s", "batch", "p50", "p99", "cpu", "sync", "keys")
    table = _create_table("node", *headings, "log", "state")
    table.padding = (0, 1, 0, 0)  # Fits the table into 80 columns.
    for load in loads:
        style = "bold" if load["role"] == "leader" else ""
        table.add_row(
            Text(load["node"], style=style),
            Text(load["role"], style=style),
            f"{load['commit_index']:,}",
            Text(f"{load['lag']:,}", style="red" if lag_problem(load["lag"]) else ""),
            _format_rate(load["commands_per_s"]),
            "" if load["commands_per_entry"] is None else f"{load['commands_per_entry']:.1f}",
            _format_latency(load["write_p50_us"]),
            _format_latency(load["write_p99_us"]),
            "" if load["cpu"] is None else f"{load['cpu']:.0%}",
            _format_latency(load["sync_us"]),
            "" if load["keys"] is None else _format_si(load["keys"]),
            _format_si(load["log_bytes"]),
            _format_si(load["state_bytes"]),
        )
    return table


def _render_actors(loads: list[NodeLoad]) -> Table:
    table = _create_table("node", "actor", "busy", "", "turns/s", "per turn", "messages", "longest")
    table.columns[3].justify = "left"  # The bar.
    for load in loads:
        for actor, rates in load["actors"].items():
            busy = rates["busy"]
            messages_per_turn = rates["messages_per_turn"]
            table.add_row(
                load["node"] if actor == ACTOR_NAMES[0] else "",
                actor,
                "" if busy is None else f"{busy:.0%}",
                Text(
                    format_bar(min(busy or 0, 1.0), _BAR_WIDTH).ljust(_BAR_WIDTH),
                    style="red" if (busy or 0) > 0.8 else "cyan",
                ),
                _format_rate(rates["turns_per_s"]),
                "" if rates["turn_us"] is None else format_duration(rates["turn_us"]),
                "" if messages_per_turn is None else f"{messages_per_turn:.1f}",
                format_duration(rates["turn_us_max"]),
            )
    return table


def _format_si(count: int) -> str:
    """Format a number as at most three digits and an SI prefix, to keep the table narrow."""
    number = float(count)
    unit = ""
    for unit in ("", "k", "M", "G", "T"):
        if number < 999.5 or unit == "T":
            break
        number /= 1_000
    return f"{number:.1f}{unit}" if unit and number < 9.95 else f"{number:.0f}{unit}"


def _format_latency(duration_us: float | None) -> str:
    """Format a duration as two or three digits and a unit, to keep the table narrow."""
    if duration_us is None:
        return ""
    if duration_us < 9_950:
        return f"{duration_us / 1_000:.1f}ms"
    if duration_us < 999_500:
        return f"{duration_us / 1_000:.0f}ms"
    return f"{duration_us / 1e6:.1f}s"


def _format_rate(value: float | None) -> str:
    return "" if value is None else f"{value:,.0f}"


def _create_table(*headings: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for index, heading in enumerate(headings):
        table.add_column(heading, justify="right" if index >= 2 else "left", no_wrap=True)
    return table
