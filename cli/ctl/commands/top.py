"""`dkvctl top`: show the load of every node, updated at each interval.

Owns: which figures are computed from two statuses of a node, and how a frame looks. A rate is the
growth of a counter, divided by the time between the two statuses.
"""

import asyncio
import sys
import time
from itertools import zip_longest
from typing import Any

import click
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from dkv.cli.bench.report import time_words
from dkv.cli.ctl.health_rules import lag_problem, said_by_itself
from dkv.cli.ctl.node_set import NodeSet, client_of
from dkv.cli.ctl.options import Choices, SharedOptions
from dkv.cli.output import Record, json_text
from dkv.cli.parameter_types import WORD, Duration
from dkv.client import AsyncClient, Denied, RequestError
from dkv.counters import percentile_us
from dkv.letters.address import ACTOR_NAMES

_TIMEOUT_S = 1.0
_BAR_CELLS = 10
_PIPE_CELLS = 120  # the width without a terminal, where nothing is cut
_EIGHTHS = " ▏▎▍▌▋▊▉█"
Status = dict[str, Any]


@click.command(cls=SharedOptions)
@click.option(
    "--node",
    "nodes",
    type=WORD,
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
def top(run: Choices, nodes: tuple[str, ...], interval: float, once: bool) -> None:
    """Show the load of every node, live, until Ctrl-C.

    The first table has a line per node: its role, its lag in log entries, and how many writes it
    applies. The second has a line for each of a node's four parts (actors): how BUSY it is, how
    often it works (TURNS/S) and for how long (PER TURN), how many messages (LETTERS) it takes each
    time, and its LONGEST turn since the node's start.

    A pipe or file gets the tables of each interval, one after the other. With -o json or jsonl,
    each line is a record of all nodes.
    """
    if run.form == "raw":
        raise click.UsageError("`top` has no output format raw: use table, json or jsonl")
    asyncio.run(_top(run, nodes, interval, once))


async def _top(run: Choices, nodes: tuple[str, ...], interval: float, once: bool) -> None:
    options = run.client_options()
    async with NodeSet(options, nodes) as node_set:
        watch = TopView(options, node_set, max(_TIMEOUT_S, interval))
        try:
            await watch.ask()
            if run.form != "table" or once or not sys.stdout.isatty():
                await _print(run.form, watch, interval, once)
            else:
                await _show(watch, interval)
        finally:
            await watch.close()


async def _show(watch: "TopView", interval: float) -> None:
    console = Console(highlight=False)
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            await asyncio.sleep(interval)
            live.update(frame(await watch.ask()), refresh=True)


async def _print(form: str, watch: "TopView", interval: float, once: bool) -> None:
    while True:
        await asyncio.sleep(interval)
        found = await watch.ask()
        if form == "table":
            console = Console(highlight=False)
            if not console.is_terminal:
                console.width = _PIPE_CELLS
            console.print(frame(found))
            if not once:
                console.line()
        else:
            click.echo(json_text({"wall": time.time_ns() // 1_000_000, "nodes": found}))
        if once:
            return


# -- asking --------------------------------------------------------------------------------------
class Sample:
    """One status of each node, by address, with the second in which it arrived; or the reason why
    there is none."""

    def __init__(self) -> None:
        self.known: dict[str, tuple[float, Status]] = {}
        self.silent: dict[str, str] = {}
        self.ill: dict[str, str] = {}  # by name, the problem that the leader reports


class TopView:
    """A client for each node, and the last sample of all nodes."""

    def __init__(self, options: dict[str, Any], node_set: NodeSet, timeout_s: float) -> None:
        self._options, self._node_set, self._timeout_s = options, node_set, timeout_s
        self._clients: dict[str, AsyncClient] = {}
        self._before = Sample()

    async def ask(self) -> list[Record]:
        """Ask all nodes. Returns a record per node, with rates since the last call."""
        names = self._node_set.names
        for address in names.keys() - self._clients.keys():
            self._clients[address] = client_of(self._options, address, self._timeout_s)
        for address in self._clients.keys() - names.keys():
            await self._clients.pop(address).close()
        now = Sample()
        await asyncio.gather(
            self._node_set.look(), *(_ask(now, a, kv) for a, kv in self._clients.items())
        )
        now.ill = self._node_set.ill
        found = records(self._before, now, names)
        self._before = now
        return found

    async def close(self) -> None:
        await asyncio.gather(*(kv.close() for kv in self._clients.values()))


async def _ask(sample: Sample, address: str, kv: AsyncClient) -> None:
    try:
        found = await kv.status(0)
        sample.known[address] = time.monotonic(), found
    except Denied:
        raise
    except RequestError as error:
        sample.silent[address] = str(error)


# -- figures -------------------------------------------------------------------------------------
def records(before: Sample, now: Sample, names: dict[str, str]) -> list[Record]:
    """A record per node. Its rates are None unless both samples are from the same process."""
    furthest = max((s["consensus"]["commit"] for _at, s in now.known.values()), default=0)
    found = []
    for address, name in names.items():
        if address not in now.known:
            found.append({"node": name or address, "error": now.silent[address]})
            continue
        at_s, status = now.known[address]
        then_s, then = before.known.get(address, (at_s, status))
        seconds = at_s - then_s if then["node"]["pid"] == status["node"]["pid"] else 0.0
        record = _record(then, status, seconds, furthest)
        words = now.ill.get(record["node"]) or said_by_itself(status) or lag_problem(record["lag"])
        found.append({**record, "health": f"{record['node']} {words}" if words else "ok"})
    return sorted(found, key=lambda record: str(record["node"]))


def _record(then: Status, now: Status, seconds: float, furthest: int) -> Record:
    def rate(*path: str) -> float | None:
        return _grown(then, now, path) / seconds if seconds else None

    commands, entries = (rate("machine", "counters", name) for name in ("commands", "entries"))
    syncs, sync_us = rate("log", "syncs"), rate("log", "sync_us")
    cpu_us = rate("node", "cpu", "process_us")
    consensus, machine, log = now["consensus"], now["machine"], now["log"]
    return {
        "node": now["node"]["name"],
        **{name: consensus[name] for name in ("role", "leader", "term", "commit")},
        "applied": machine["applied"],
        "lag": furthest - machine["applied"],
        "commands_per_s": commands,
        "commands_per_entry": _share(commands, entries),
        **_took(then, now, seconds),
        "cpu": None if cpu_us is None else cpu_us / 1_000_000,
        "sync_us": _share(sync_us, syncs),
        "in_flight": now["gateway"]["in_flight"],
        "keys": machine["keys"],
        "log_bytes": log["log_bytes"],
        "state_bytes": machine["state_bytes"],
        "actors": {actor: _work(actor, then, now, seconds) for actor in ACTOR_NAMES},
    }


def _took(then: Status, now: Status, seconds: float) -> Record:
    """The latencies of the writes that the node has answered between the samples. An older node
    does not report them."""
    before, after = (status["gateway"].get("took", {}).get("write", ()) for status in (then, now))
    grown = [late - early for early, late in zip_longest(before, after, fillvalue=0)]
    counts = grown if seconds else ()
    shares = (("p50", 0.5), ("p99", 0.99))
    return {f"write_{name}_us": percentile_us(counts, share) for name, share in shares}


def _work(actor: str, then: Status, now: Status, seconds: float) -> Record:
    turns, letters, busy_us = (
        _grown(then, now, (actor, "counters", name)) for name in ("turns", "letters", "busy_us")
    )
    counters = now[actor]["counters"]
    return {
        "busy": busy_us / 1_000_000 / seconds if seconds else None,
        "turns_per_s": turns / seconds if seconds else None,
        "turn_us": _share(busy_us, turns),
        "letters_per_turn": _share(letters, turns),
        "turn_us_max": counters.get("turn_us_max", 0),
    }


def _grown(then: Status, now: Status, path: tuple[str, ...]) -> int:
    return _at(now, path) - _at(then, path)


def _at(status: Any, path: tuple[str, ...]) -> int:
    for name in path:
        status = status.get(name) or {}
    return status if isinstance(status, int) else 0


def _share(amount: float | None, count: float | None) -> float | None:
    return amount / count if amount is not None and count else None


# -- a frame -------------------------------------------------------------------------------------
def frame(found: list[Record]) -> Group:
    """A summary line, a table of nodes, a table of their actors, then the problems."""
    present = [record for record in found if "error" not in record]
    words = [f"{r['node']} does not answer: {r['error']}" for r in _away(found)]
    words += [r["health"] for r in present if r["health"] != "ok"]
    lines = [Text(each, style="bold red") for each in words]
    return Group(_head(present), Text(), _nodes(present), Text(), _actors(present), *lines)


def _away(found: list[Record]) -> list[Record]:
    return [record for record in found if "error" in record]


def _head(present: list[Record]) -> Text:
    leading = max(present, key=lambda r: (r["role"] == "leader", r["term"]), default=None)
    if leading is None:
        return Text("no node answers", style="bold red")
    text = Text(f"{leading['leader']} leads" if leading["leader"] else "no leader", style="bold")
    text.append(f", term {leading['term']}", style="default")
    if leading["commands_per_s"] is not None:
        text.append(f"    {leading['commands_per_s']:,.0f} commands per second", style="default")
    text.append(f"    {time.strftime('%H:%M:%S')}", style="dim")
    return text


def _nodes(present: list[Record]) -> Table:
    heads = ("role", "commit", "lag", "cmd/s", "batch", "p50", "p99", "cpu", "sync", "keys")
    table = _table("node", *heads, "log", "state")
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
            _size(r["keys"]),
            _size(r["log_bytes"]),
            _size(r["state_bytes"]),
        )
    return table


def _actors(present: list[Record]) -> Table:
    table = _table("node", "actor", "busy", "", "turns/s", "per turn", "letters", "longest")
    table.columns[1].justify = table.columns[3].justify = "left"
    for r in present:
        for actor, work in r["actors"].items():
            busy = work["busy"]
            table.add_row(
                r["node"] if actor == ACTOR_NAMES[0] else "",
                actor,
                "" if busy is None else f"{busy:.0%}",
                Text(_bar(busy or 0), style="red" if (busy or 0) > 0.8 else "cyan"),
                _figure(work["turns_per_s"]),
                "" if work["turn_us"] is None else time_words(work["turn_us"]),
                "" if work["letters_per_turn"] is None else f"{work['letters_per_turn']:.1f}",
                time_words(work["turn_us_max"]),
            )
    return table


def _bar(share: float) -> str:
    eighths = round(min(share, 1.0) * _BAR_CELLS * 8)
    return ("█" * (eighths // 8) + _EIGHTHS[eighths % 8].strip()).ljust(_BAR_CELLS)


def _size(count: int) -> str:
    """A number as at most three digits and a unit, so that all columns fit a terminal."""
    number, unit = float(count), ""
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


def _table(*heads: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for number, head in enumerate(heads):
        table.add_column(head, justify="right" if number else "left", no_wrap=True)
    table.columns[1].justify = "left"
    return table
