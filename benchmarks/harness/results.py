"""From rounds to what is printed: medians, ratios and tables.

`rounds` is a list of rounds. Each maps a work to "system/client" to a record, which `metered` made.
A ratio is taken within each round, and then its median, so that a slow second decides nothing.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

Record = dict[str, Any]
Round = Mapping[str, Mapping[str, Record]]
Ratios = dict[str, dict[str, Record]]  # work → build → "figure", "p99" and "rounds"

BUILDS = ("dkv", "port")  # "port" is dkv through its etcd port
FLUSHES_A_PUT_MIN = 1.0  # at one outstanding: a put on a majority of the disks needs at least this


def system_of(contestant: str) -> str:
    return contestant.partition("/")[0]


def is_wait(work: str) -> bool:
    """Return whether a work is judged by its median wait, and not by its rate."""
    return work.partition("/")[0].endswith("@1")


def medians(rounds: Sequence[Round]) -> dict[str, dict[str, Record]]:
    """Return, by work and contestant, the median of each figure. `rounds` is their number, `range`
    the lowest and the highest operations per second, `errors` the sum."""
    found: dict[str, dict[str, list[Record]]] = {}
    for each in rounds:
        for work, contestants in each.items():
            for contestant, record in contestants.items():
                found.setdefault(work, {}).setdefault(contestant, []).append(record)
    return {work: {c: _fold(r) for c, r in each.items()} for work, each in found.items()}


def _fold(records: Sequence[Record]) -> Record:
    folded: Record = {}
    for name in records[0]:
        values = [r[name] for r in records if r.get(name) is not None]
        folded[name] = median(values) if values else None
    rates = [r["per_second"] for r in records]
    errors = sum(r["errors"] for r in records)
    return folded | {"rounds": len(records), "range": [min(rates), max(rates)], "errors": errors}


def unsynced(middle: Round) -> list[str]:
    """Return the systems that made fewer disk flushes than puts, one put at a time. They answer
    before the data is on disk, so they do not count. Empty if flushes are not counted here."""
    flushes = {c: record.get("flushes") for c, record in middle.get("put@1", {}).items()}
    few = (c for c, count in flushes.items() if count is not None and count < FLUSHES_A_PUT_MIN)
    return sorted(set(map(system_of, few)))


def best(middle: Round, system: str, work: str) -> str | None:
    """Return a system's best client at a work: with the shorter wait, or the higher rate."""
    found = {c: r for c, r in middle.get(work, {}).items() if system_of(c) == system}
    if is_wait(work):
        return min(found, key=lambda c: found[c]["p50_ms"], default=None)
    return max(found, key=lambda c: found[c]["per_second"], default=None)


def ratios(rounds: Sequence[Round], other: str) -> Ratios:
    """Return the figures of dkv's builds divided by those of the system `other`. "figure" is the
    median wait (less is better) or the rate (more is better)."""
    middle = medians(rounds)
    found: Ratios = {}
    for work in middle:
        for build in BUILDS:
            ours = best(middle, build, work)
            theirs = best(middle, other, work)
            pairs = [r[work] for r in rounds if {ours, theirs} <= r.get(work, {}).keys()]
            if not pairs or {build, other} & set(unsynced(middle)):
                continue
            names = {"figure": "p50_ms" if is_wait(work) else "per_second", "p99": "p99_ms"}
            found.setdefault(work, {})[build] = {
                shown: round(median(pair[ours][name] / pair[theirs][name] for pair in pairs), 3)
                for shown, name in names.items()
            } | {"rounds": len(pairs)}
    return found


def ratio_table(found: Ratios, other: str) -> str:
    rows = [[f"over {other}", "", "dkv", "p99", "port", "p99", "rounds"]]
    for work, builds in found.items():
        cells = [
            f"{builds[build][name]:.2f}" if build in builds else "-"
            for build in BUILDS
            for name in ("figure", "p99")
        ]
        rounds = min(each["rounds"] for each in builds.values())
        rows.append([work, "wait" if is_wait(work) else "rate", *cells, str(rounds)])
    return columns(rows, left=2)


_COLUMNS = (
    "work",
    "who",
    "ops/s",
    "least..most",
    "p50 ms",
    "p99 ms",
    "max ms",
    "CPU us/op",
    "client",
    "flushes/op",
    "errors",
    "rounds",
)


def table(middle: Round) -> str:
    rows = [
        (
            work,
            contestant,
            f"{r['per_second']:,.0f}",
            f"{r['range'][0]:,.0f}..{r['range'][1]:,.0f}",
            f"{r['p50_ms']:.2f}",
            f"{r['p99_ms']:.2f}",
            f"{r['max_ms']:.1f}",
            f"{r['cpu_us']:.0f}",
            f"{r['client_cpu_us']:.0f}",
            "-" if r["flushes"] is None else f"{r['flushes']:.2f}",
            f"{r['errors']}",
            f"{r['rounds']}",
        )
        for work, contestants in middle.items()
        for contestant, r in contestants.items()
    ]
    return columns((_COLUMNS, *rows), left=2)


def columns(rows: Sequence[Sequence[str]], left: int = 1) -> str:
    """Return a table. The first `left` columns are left-aligned, the others right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if place < left else cell.rjust(width)
            for place, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    )
