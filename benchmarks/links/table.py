"""Formats the results as a Markdown table, with the systems side by side."""

from collections import defaultdict
from collections.abc import Callable, Sequence

from benchmarks.harness.results import format_markdown, format_number
from benchmarks.links.plan import WORKLOADS, Figures, Result, Topology, advised_timeouts


def format_results(results: Sequence[Result]) -> str:
    """Return a table with a row for each workload and topology, and the worst of the rounds."""
    systems = sorted({result.system for result in results})
    rows: dict[tuple[str, Topology], list[Result]] = defaultdict(list)
    for result in sorted(results, key=lambda result: WORKLOADS.index(result.workload)):
        rows[result.workload, result.topology].append(result)
    lines = []
    for (workload, topology), row in rows.items():
        by_system = [_format_rounds([r for r in row if r.system == system]) for system in systems]
        cells = [" / ".join(column) for column in zip(*by_system, strict=True)]
        election_s = advised_timeouts(topology).election_ms / 1_000
        lines.append([f"`{workload}`", str(topology), f"{election_s:.1f}", *cells])
    measures = ["Longest pause (s)", "New terms", "Duration (s)", "Bytes sent ÷ needed"]
    header = ["Workload", "Cluster", "Election timeout (s)"]
    header += [f"{measure}, {' / '.join(systems)}" for measure in measures]
    return format_markdown(header, lines)


def _format_rounds(rounds: list[Result]) -> list[str]:
    def worst(measure: Callable[[Figures], float]) -> float | None:
        return max((measure(result.figures) for result in rounds if result.figures), default=None)

    new_terms = worst(lambda figures: figures.new_terms)
    problem = next((f"**{result.problem}**" for result in rounds if result.problem), "")
    return [
        format_number(worst(lambda figures: figures.longest_pause_s)),
        "–" if new_terms is None else str(new_terms),
        problem or format_number(worst(lambda figures: figures.duration_s)),
        format_number(worst(lambda figures: figures.sent_multiple)),
    ]


def format_progress(result: Result) -> str:
    """Describe one result in a line."""
    parts = [result.problem] if result.problem else []
    if figures := result.figures:
        parts += [
            f"{figures.duration_s:.1f} s",
            f"longest pause {figures.longest_pause_s:.2f} s",
            f"{figures.new_terms} new terms",
            f"{figures.failed_puts} failed puts",
            f"sent {figures.sent_bytes / 1e6:.1f} MB for {figures.needed_bytes / 1e6:.1f} MB",
        ]
    return f"  {result.workload}: {', '.join(parts)}"
