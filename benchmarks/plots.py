"""`make bench-plots`: render benchmark reports as charts in docs/plots/.

    python -m benchmarks.plots [FILE ...]

The default files are bench.json, bench-scale.json and bench-tail.json in build/, where they exist.
This module requires matplotlib.
"""

import argparse
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import matplotlib
import msgspec

matplotlib.use("svg")
from matplotlib import pyplot
from matplotlib.axes import Axes

from benchmarks.harness import machine
from benchmarks.harness.results import Metric, Row

_OUTPUT_DIRECTORY = machine.ROOT / "docs" / "plots"
_COLOURS = {
    "dkv": "#6fb1c7",
    "port": "#7fa86b",
    "etcd": "#c97b2e",
}
_LEGEND_LABELS = {"dkv": "dkv", "port": "dkv, etcd port"}
_SERIES = {
    "keys": "keys in the store",
    "values": "bytes per value",
    "nodes": "nodes",
    "connections": "connections",
}
Report = dict[str, Any]


def plot_comparison(report: Report) -> list[Path]:
    tables = msgspec.convert(report["tables"], dict[str, list[Row]])
    paths = []
    if rows := [row for row in tables["clients"] if {"dkv", "etcd"} <= row.systems.keys()]:
        paths.append(_ratio_chart(report, rows))
    if rows := [row for row in tables["raw"] if row.metric is Metric.PER_SECOND]:
        paths.append(_cpu_chart(report, rows))
    return paths


def _ratio_chart(report: Report, rows: list[Row]) -> Path:
    """Plot each cost ratio as a bar that starts at 1, in the colour of the faster system."""
    axes = _create_axes(7.5, 1.2 + 0.22 * len(rows))
    ratios = [row.cost_ratio("dkv", "etcd") for row in rows]
    bars = axes.barh(
        [row.name for row in rows],
        [ratio - 1 for ratio in ratios],
        left=1,
        color=[_COLOURS["etcd" if ratio > 1 else "dkv"] for ratio in ratios],
    )
    axes.bar_label(bars, [f"{ratio:.2f}" for ratio in ratios], padding=3, fontsize=8)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log", base=2)
    axes.set_xlim(min(1, *ratios) / 1.5, max(1, *ratios) * 1.5)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.invert_yaxis()
    axes.set_xlabel(f"cost relative to etcd {report['versions']['etcd']} (below 1, dkv is faster)")
    return _save(report, "compare-clients")


def _cpu_chart(report: Report, rows: list[Row]) -> Path:
    """Plot the CPU time per operation, with one bar per system and row."""
    systems = [system for system in _COLOURS if any(system in row.systems for row in rows)]
    axes = _create_axes(7.5, 3.5)
    width = 0.8 / len(systems)
    for index, system in enumerate(systems):
        bars = {
            x + index * width: row.systems[system]
            for x, row in enumerate(rows)
            if system in row.systems
        }
        axes.bar(
            list(bars),
            [summary.cpu_us for summary in bars.values()],
            width,
            label=_LEGEND_LABELS.get(system) or f"{system} {report['versions'][system]}",
            color=_COLOURS[system],
        )
    middle_of_group = 0.4 - width / 2
    axes.set_xticks([x + middle_of_group for x in range(len(rows))], [row.name for row in rows])
    axes.set_ylabel("CPU per operation, all nodes (µs)")
    axes.legend(frameon=False, ncols=4, loc="lower left", bbox_to_anchor=(0, 1))
    return _save(report, "compare-cpu")


def plot_scale(report: Report) -> list[Path]:
    return [
        _line_chart(report, series, axis_label)
        for series, axis_label in _SERIES.items()
        if any(point["series"] == series and "cpu_us" in point for point in report["points"])
    ]


def _line_chart(report: Report, series: str, axis_label: str) -> Path:
    axes = _create_axes(5.0, 3.5)
    points = [
        point for point in report["points"] if point["series"] == series and "cpu_us" in point
    ]
    for operation, is_sequential in dict.fromkeys(
        (point["what"], point["outstanding"] == 1) for point in points
    ):
        line = [
            point
            for point in points
            if (point["what"], point["outstanding"] == 1) == (operation, is_sequential)
        ]
        label = f"{operation}, one at a time" if is_sequential else operation
        axes.plot(
            [point["at"] for point in line], [point["cpu_us"] for point in line], "o-", label=label
        )
    axes.set_xscale("log")
    axes.set_yscale("log")
    ticks = sorted({point["at"] for point in points})
    axes.set_xticks(ticks, [f"{t:,}" for t in ticks], minor=False)
    axes.minorticks_off()
    axes.set_xlabel(axis_label)
    axes.set_ylabel("CPU per operation, all nodes (µs)")
    axes.legend(frameon=False)
    return _save(report, f"scale-{series}")


def plot_tail(report: Report) -> list[Path]:
    axes = _create_axes(7.5, 3.0)
    seconds = range(len(report["steady_by_second"]))
    axes.plot(seconds, [longest for _, longest in report["steady_by_second"]], linewidth=0.8)
    axes.set_xlabel("elapsed time (s)")
    axes.set_ylabel("maximum latency (ms)")
    axes.set_ylim(bottom=0)
    return [_save(report, "tail-waits")]


def _create_axes(width: float, height: float) -> Axes:
    axes: Axes = pyplot.subplots(figsize=(width, height))[1]
    axes.spines[["top", "right"]].set_visible(False)
    return axes


def _save(report: Report, name: str) -> Path:
    """Save the current chart, with a caption that identifies the machine and the commit."""
    host = report["machine"]
    pyplot.figtext(
        0.01,
        0.005,
        f"{report['commit']}, {report['when'][:10]}, {host['cores']} cores {host['cpu']}",
        fontsize=6,
        color="#555555",
    )
    pyplot.tight_layout(rect=(0, 0.03, 1, 1))
    path = _OUTPUT_DIRECTORY / f"{name}.svg"
    _OUTPUT_DIRECTORY.mkdir(parents=True, exist_ok=True)
    pyplot.savefig(path, metadata={"Date": None})
    pyplot.close()
    return path


_PLOTTERS: dict[str, Callable[[Report], list[Path]]] = {
    "compare": plot_comparison,
    "scale": plot_scale,
    "tail": plot_tail,
}


def main() -> None:
    default_files = [
        machine.ROOT / "build" / f"bench{part}.json" for part in ("", "-scale", "-tail")
    ]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.plots")
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE")
    files = parser.parse_args().files or [f for f in default_files if f.exists()]
    if not files:
        sys.exit(
            "no benchmark reports found; run `make bench`, `make bench-scale` or `make "
            "bench-tail` first"
        )
    matplotlib.rcParams["svg.hashsalt"] = "dkv"  # Makes the SVG output reproducible.
    for file in files:
        try:
            report = json.loads(file.read_text())
            plotter = _PLOTTERS[report["kind"]]
        except (OSError, ValueError, KeyError, TypeError) as error:
            sys.exit(f"{file} is not a benchmark report ({error!r})")
        for path in plotter(report):
            print(path.relative_to(machine.ROOT))


if __name__ == "__main__":
    main()
