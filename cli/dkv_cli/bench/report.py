"""The report of `dkvctl bench`: a record for programs, tables and a histogram for people.

Owns: names, units and rounding of the figures.
"""

from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

from dkv.bench.costs import STAGES, Cost, cost_of, revision_of
from dkv.bench.generator import Result
from dkv.bench.latency import Latencies
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import format_duration
from dkv.messages.address import ACTOR_NAMES
from dkv.monitoring.rates import Status
from dkv_cli.output import format_bar

_BARS = 16
_BAR_CELLS = 40
_SHARES = (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999))


class Measured(NamedTuple):
    """The result of a run, and each node's status before and after it."""

    result: Result
    before: dict[str, Status]
    after: dict[str, Status]
    interrupted: bool

    @property
    def costs(self) -> dict[str, Cost | None]:
        """The cost of the run for each node that answered at least once; None: not known."""
        operations = self.result.puts_all + self.result.gets_all
        return {
            name: cost_of(self.before.get(name), self.after.get(name), operations)
            for name in sorted(self.before.keys() | self.after.keys())
        }


# -- for programs --------------------------------------------------------------------------------
def record(plan: dict[str, Any], measured: Measured) -> JsonObject:
    """All figures, with times in microseconds and rates per second. `all` also counts the warm-up
    and the last answers."""
    result = measured.result
    done = result.puts.count + result.gets.count
    return {
        "plan": plan,
        "seconds": round(result.seconds, 6),
        "interrupted": measured.interrupted,
        "operations": done,
        "per_second": _rate(done, result.seconds),
        "puts": _latencies(result.puts, result.seconds),
        "gets": _latencies(result.gets, result.seconds),
        "errors": result.errors,
        "unknown_puts": result.unknown,
        "late_answers": result.late,
        "moved_connections": result.moved,
        "all": {"puts": result.puts_all, "gets": result.gets_all},
        "revision": {
            "before": revision_of(measured.before),
            "after": revision_of(measured.after),
        },
        "client_us": {
            "thread": _each(result.thread_us, done),
            "process": _each(result.process_us, done),
        },
        "nodes": {n: None if c is None else _cost(c) for n, c in measured.costs.items()},
    }


def _latencies(found: Latencies, seconds: float) -> JsonObject:
    shares = {f"{name}_us": found.percentile_us(share) for name, share in _SHARES}
    return {
        "count": found.count,
        "per_second": _rate(found.count, seconds),
        "mean_us": round(found.mean_us, 1),
        **shares,
        "max_us": found.max_us,
        "histogram": {str(start): count for start, _end, count in found.counts()},
    }


def _cost(cost: Cost) -> JsonObject:
    fields = cost._asdict()
    for name in ("us", "turns_per_entry"):
        if fields[name]:
            fields[name] = {k: round(v, 2) for k, v in fields[name].items()}
    return {k: round(v, 2) if isinstance(v, float) else v for k, v in fields.items()}


def _rate(count: int, seconds: float) -> float:
    return round(count / seconds, 1) if seconds else 0.0


def _each(us: int, count: int) -> float | None:
    return round(us / count, 2) if count else None


# -- for people ----------------------------------------------------------------------------------
def as_text(found: JsonObject, measured: Measured, *, stages: bool) -> str:
    """The report for a terminal."""
    console = Console(highlight=False, markup=False, emoji=False, soft_wrap=True)
    with console.capture() as captured:
        console.print(_summary(found))
        console.print(_timing(found))
        for name, latencies in (("put", measured.result.puts), ("get", measured.result.gets)):
            if latencies.count:
                console.print(f"\n{name}: operations by latency")
                for line in bars(latencies):
                    console.print(line)
        console.print()
        console.print(_processor(found))
        if stages:
            console.print()
            console.print(_stages(found))
        for line in _troubles(found):
            console.print(line)
    return captured.get().rstrip()


def _summary(found: JsonObject) -> str:
    plan = found["plan"]
    how = f"{plan['outstanding']} at a time on {plan['clients']} connection"
    how += "s" if plan["clients"] > 1 else ""
    how += ", one per message" if plan["single"] else ""
    return (
        f"{found['operations']:,} operations in {found['seconds']:.2f} s: "
        f"{found['per_second']:,.0f} per second ({how})"
    )


def _timing(found: JsonObject) -> Table:
    table = _table("", "per second", "mean", *(name for name, _share in _SHARES), "max")
    for kind in ("puts", "gets"):
        one = found[kind]
        if one["count"]:
            shares = (format_duration(one[f"{name}_us"]) for name, _share in _SHARES)
            mean = format_duration(one["mean_us"])
            longest = format_duration(one["max_us"])
            table.add_row(kind, f"{one['per_second']:,.0f}", mean, *shares, longest)
    return table


def bars(found: Latencies) -> list[str]:
    """The lines of a histogram. Each bar covers a longer time than the one before, by a constant
    factor."""
    heights = found.bars(_BARS)
    most = max((height for _from, _to, height in heights), default=1)
    return [
        f"{format_duration(start):>9} – {format_duration(end):<9} {count:>9,}  "
        f"{format_bar(count / most, _BAR_CELLS)}".rstrip()
        for start, end, count in heights
    ]


def _processor(found: JsonObject) -> Table:
    """The processor time per operation, for this client and each node."""
    table = _table("CPU, us per operation", "all", *STAGES)
    client = found["client_us"]
    if client["thread"] is not None:
        rest = client["process"] - client["thread"]
        thread = f"{client['thread']:.1f}"
        table.add_row("this client", f"{client['process']:.1f}", thread, f"{rest:.1f}")
    for name, cost in found["nodes"].items():
        us = cost and cost["us"]
        cells = [f"{us[s]:.1f}" for s in ("process", *STAGES)] if us else ["?"] * 3
        table.add_row(f"{name} {cost['role']}" if cost else name, *cells)
    return table


def _stages(found: JsonObject) -> Table:
    """Log entries, syncs and turns, with a column per node."""
    costs = {name: cost for name, cost in found["nodes"].items() if cost is not None}
    table = _table("stages", *(f"{name} {cost['role']}" for name, cost in costs.items()))
    rows: list[tuple[str, list[float | None]]] = [
        ("entries", [c["entries"] for c in costs.values()]),
        ("commands per entry", [c["commands_per_entry"] for c in costs.values()]),
        ("syncs per entry", [c["syncs_per_entry"] for c in costs.values()]),
        ("us per sync", [c["us_per_sync"] for c in costs.values()]),
    ]
    for actor in ACTOR_NAMES:
        turns = [(c["turns_per_entry"] or {}).get(actor) for c in costs.values()]
        rows.append((f"{actor} turns per entry", turns))
    for heading, figures in rows:
        table.add_row(heading, *map(_figure, figures))
    return table


def _figure(value: float | None) -> str:
    if value is None:
        return "?"
    return f"{value:.2f}" if isinstance(value, float) and value < 100 else f"{value:,.0f}"


def _troubles(found: JsonObject) -> list[str]:
    lines = []
    if found["errors"]:
        named = ", ".join(f"{code} {count:,}" for code, count in found["errors"].items())
        lines.append(f"errors: {named}")
    if found["unknown_puts"]:
        lines.append(f"{found['unknown_puts']:,} puts may or may not have been applied")
    if found["late_answers"]:
        lines.append(f"{found['late_answers']:,} answers came after their deadline")
    if found["moved_connections"]:
        lines.append(f"connections moved to another node: {found['moved_connections']:,}")
    unknown = [name for name, cost in found["nodes"].items() if cost is None]
    if unknown:
        names = ", ".join(unknown)
        lines.append(
            f"no costs are known for {names}: it was away, or was restarted during the run"
        )
    return ["", *lines] if lines else []


def _table(*headings: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, heading in enumerate(headings):
        table.add_column(heading, justify="right" if number else "left", no_wrap=True)
    return table
