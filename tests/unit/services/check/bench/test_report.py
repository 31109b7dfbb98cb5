"""Tests of the text and JSON reports of `dkvctl bench`."""

from typing import Any

import pytest

from dkv_cli.ctl.bench_report import format_histogram, format_report, report_to_json
from dkv_cli.ctl.commands.bench import _raise_if_failed
from dkv_cli.exit_codes import CommandError
from dkv_services.check.bench.generator import LoadResult
from dkv_services.check.bench.latency import LatencyHistogram
from dkv_services.check.bench.runner import Measurement
from dkv_services.formatting.text import format_duration
from tests.unit.services.check.bench.statuses import AFTER, BEFORE

BENCH_OPTIONS: dict[str, Any] = {"outstanding": 4, "clients": 2, "no_batching": True}

EXPECTED_REPORT = """\
30 operations in 2.00 s: 15 per second (4 in flight on 2 connections, no batching)
      per second    mean     p50      p90      p99    p99.9      max
puts          10  370 us  100 us  1.00 ms  1.00 ms  1.00 ms  1.00 ms
gets           5   50 us   50 us    50 us    50 us    50 us    50 us

put latency distribution
   100 us – 116 us           14  ████████████████████████████████████████
   116 us – 133 us            0
   133 us – 154 us            0
   154 us – 178 us            0
   178 us – 206 us            0
   206 us – 238 us            0
   238 us – 275 us            0
   275 us – 317 us            0
   317 us – 367 us            0
   367 us – 424 us            0
   424 us – 490 us            0
   490 us – 566 us            0
   566 us – 654 us            0
   654 us – 755 us            0
   755 us – 872 us            0
   872 us – 1.01 ms           6  █████████████████▏

get latency distribution
    50 us – 51 us            10  ████████████████████████████████████████

CPU per operation (us)  total  event_loop    io
this client              10.0         8.0   2.0
n1 leader                50.0        25.0  25.0
n2                          ?           ?     ?

CPU usage is unavailable for n2 (unreachable or restarted during the benchmark)
"""


def build_histogram(*times: int) -> LatencyHistogram:
    histogram = LatencyHistogram()
    for us in times:
        histogram.add(us)
    return histogram


def build_measurement(**changes: Any) -> Measurement:
    puts = build_histogram(*[100] * 14, *[1_000] * 6)
    gets = build_histogram(*[50] * 10)
    # `thread_us` and `process_us` are the client's CPU times. The totals include the warm-up.
    # `moved_connections` counts switches to another node, and `down_reason` names unreachable
    # nodes.
    result = LoadResult(
        seconds=2.0,
        puts=puts,
        gets=gets,
        thread_us=240,
        process_us=300,
        total_puts=25,
        total_gets=15,
        errors={},
        unknown_puts=0,
        late_replies=0,
        moved_connections=0,
        fatal_error=None,
        down_reason="",
    )
    # BEFORE and AFTER are node statuses. n2 has none after the run, so its CPU cost is unknown.
    return Measurement(
        result._replace(**changes), {"n1": BEFORE, "n2": BEFORE}, {"n1": AFTER}, False
    )


def render(measurement: Measurement, *, stages: bool = False) -> str:
    """Return the text report. `stages` adds statistics on the components of each node."""
    return format_report(report_to_json(BENCH_OPTIONS, measurement), measurement, stages=stages)


def test_text_report() -> None:
    text = render(build_measurement())
    assert text == EXPECTED_REPORT.rstrip()


def test_errors_and_unknown_outcomes_are_printed_at_the_end() -> None:
    measurement = build_measurement(
        errors={"connection_lost": 2_000, "no_leader": 1},
        unknown_puts=3,
        late_replies=4,
        moved_connections=1,
    )
    assert render(measurement).splitlines()[-5:] == [
        "errors: connection_lost 2,000, no_leader 1",
        "3 puts may or may not have been applied",
        "4 responses arrived after their request had timed out",
        "reconnections to a different node: 1",
        "CPU usage is unavailable for n2 (unreachable or restarted during the benchmark)",
    ]


def test_a_run_without_operations_does_not_divide_by_zero() -> None:
    empty = build_measurement(
        seconds=0.0, puts=LatencyHistogram(), gets=LatencyHistogram(), total_puts=0, total_gets=0
    )
    record = report_to_json(BENCH_OPTIONS, empty)
    assert (record["per_second"], record["client_us"]["thread"]) == (0.0, None)
    assert "0 operations" in render(empty, stages=True)


@pytest.mark.parametrize(
    ("us", "expected"),
    [(0, "0 us"), (999, "999 us"), (1_500, "1.50 ms"), (250_000, "250 ms"), (2_500_000, "2.50 s")],
)
def test_duration_uses_suitable_unit(us: int, expected: str) -> None:
    assert format_duration(us) == expected


def test_bars_are_proportional_and_visible() -> None:
    histogram = LatencyHistogram()
    for us, count in ((100, 1_000), (200, 500), (5_000, 1)):
        for _ in range(count):
            histogram.add(us)
    lines = format_histogram(histogram)
    lines_by_bar = {line.split("  ")[-1].strip(): line for line in lines if not line.endswith(" 0")}
    assert "█" * 40 in lines_by_bar
    assert "█" * 20 in lines_by_bar
    assert lines[-1].endswith("1  ▏")


def test_a_run_without_operations_fails() -> None:
    measurement = build_measurement(puts=build_histogram(), gets=build_histogram())
    with pytest.raises(CommandError, match="no operation succeeded during the benchmark"):
        _raise_if_failed(measurement)
