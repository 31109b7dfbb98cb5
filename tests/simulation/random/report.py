"""The figures of one seed, and of many together.

A run must have met each of MUST_OCCUR in some seeds: a simulation without elections or refusals
proves nothing.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

RARE = 0.01  # the least share of the seeds in which each of MUST_OCCUR must occur
MUST_OCCUR = (
    "elections",
    "truncations",
    "retries",
    "installs",
    "refusals",
    "compactions",
    "lists_ended",
)
# What the models have checked → the least share of the seeds in which it must occur.
MUST_BE_CHECKED = {
    **dict.fromkeys(("transactions", "events", "renewals", "locks"), 0.9),
    **dict.fromkeys(("transactions_refused", "expiries", "locks_awaited", "client_faults"), 0.5),
    **dict.fromkeys(("revisions_split", "watches_resumed", "leases_lost"), 0.3),
    **dict.fromkeys(("watches_compacted", "watches_reset", "writes_fenced", "upgrades"), RARE),
}
_SHARES = dict.fromkeys(MUST_OCCUR, RARE) | MUST_BE_CHECKED


class Report(NamedTuple):
    seed: int
    size: int
    seconds: float  # virtual
    operations: int  # with a definite answer
    unknown: int
    elections: int  # terms that had a leader, without the first
    truncations: int
    retries: int  # answered from what a session remembers
    installs: int  # of snapshots
    refusals: int  # nodes that ended, or did not start, with a known reason
    compactions: int  # acknowledged
    lists_ended: int  # lists that a compaction has ended
    faults: dict[str, int]
    exits: dict[str, int]
    trace: str
    changes: dict[str, int] = {}  # completed membership changes
    checked: dict[str, int] = {}  # by the models


class Totals:
    def __init__(self) -> None:
        self.seeds = 0
        self.sums: Counter[str] = Counter()
        self.seen_in: Counter[str] = Counter()
        self.faults: Counter[str] = Counter()
        self.exits: Counter[str] = Counter()
        self.changes: Counter[str] = Counter()
        self.sizes: Counter[int] = Counter()

    def add(self, report: Report) -> None:
        self.seeds += 1
        self.sizes[report.size] += 1
        for name in ("seconds", "operations", "unknown", *MUST_OCCUR):
            self.sums[name] += getattr(report, name)
            self.seen_in[name] += getattr(report, name) > 0
        self.sums.update(report.checked)
        self.seen_in.update(name for name, count in report.checked.items() if count)
        self.faults.update(report.faults)
        self.exits.update(report.exits)
        self.changes.update(report.changes)

    def missing(self) -> list[str]:
        """Return what occurred in too few seeds. With fewer than 100 seeds nothing is required."""
        if self.seeds < 1 / RARE:
            return []
        return [name for name, share in _SHARES.items() if self.seen_in[name] < share * self.seeds]

    def lines(self) -> Iterator[str]:
        yield f"{self.seeds} seeds, {self.sums['seconds']:,.0f} virtual seconds"
        yield "nodes       " + ", ".join(f"{n}: {c}" for n, c in sorted(self.sizes.items()))
        yield f"operations  {self.sums['operations']:,}, outcome unknown {self.sums['unknown']:,}"
        for name in _SHARES:
            share = self.seen_in[name] / max(self.seeds, 1)
            yield f"{name:20s} {self.sums[name]:,} in {share:.0%} of the seeds"
        yield "faults      " + ", ".join(f"{n} {c:,}" for n, c in sorted(self.faults.items()))
        yield "changes     " + ", ".join(f"{n} {c:,}" for n, c in sorted(self.changes.items()))
        yield "endings     " + ", ".join(f"{n} {c:,}" for n, c in sorted(self.exits.items()))
