"""The ratios, percentiles and tables that `make bench` publishes."""

import pytest

from benchmarks.harness.results import (
    MIN_P99_SAMPLES,
    Metric,
    Run,
    Series,
    build_row,
    format_comparison,
    format_side_by_side,
)


def series(system: str, *values: float, client: str = "python") -> Series:
    return Series(system, client, [Run(value) for value in values])


@pytest.mark.parametrize(("metric", "ratio"), [(Metric.MEDIAN_MS, 2), (Metric.PER_SECOND, 0.5)])
def test_ratio_is_the_median_cost_of_the_rounds(metric: Metric, ratio: float) -> None:
    row = build_row("put", "", metric, [series("dkv", 2, 4, 16), series("etcd", 1, 64, 8)])
    assert row.cost_ratio("dkv", "etcd") == ratio


@pytest.mark.parametrize(
    ("metric", "best"), [(Metric.MEDIAN_MS, "low"), (Metric.PER_SECOND, "high")]
)
def test_system_is_judged_by_its_fastest_client(metric: Metric, best: str) -> None:
    clients = [series("etcd", 1, client="low"), series("etcd", 2, client="high")]
    assert build_row("put", "", metric, clients).systems["etcd"].client == best


def test_p99_shows_a_stall_in_a_single_round() -> None:
    calm = Run(1, [1] * 200)
    stalled = Run(1, [1] * 190 + [50] * 10)
    row = build_row("put", "", Metric.MEDIAN_MS, [Series("dkv", "python", [calm, stalled, calm])])
    assert row.systems["dkv"].p99_ms == 50


def test_table_marks_losses_and_omits_p99_of_few_samples() -> None:
    dkv = Series("dkv", "python", [Run(3, [3] * (MIN_P99_SAMPLES - 1))])
    etcd = Series("etcd", "python", [Run(2, [2] * MIN_P99_SAMPLES)])
    row = build_row("put", "one thread", Metric.MEDIAN_MS, [dkv, etcd])
    table = format_comparison([row], "dkv", "etcd")
    assert table.endswith("| `put`: one thread | ms | 3.00 | 2.00 | **1.50** | – | 2.00 |")


def test_p99_of_a_mixed_load_covers_all_rounds_of_one_operation() -> None:
    calm = Run(0, latencies_ms_by_operation={"put": [2] * 200, "get": [1] * 200})
    stalled = Run(0, latencies_ms_by_operation={"put": [50] * 10, "get": [1] * 10})
    mixed = Series("dkv", "python", [calm, stalled, calm])
    assert (mixed.pool_p99("put").value, mixed.pool_p99("get").value) == (50, 1)


def test_side_by_side_table_has_a_ratio_for_each_system_that_ran() -> None:
    row = build_row("put", "", Metric.MEDIAN_MS, [series("port", 3), series("etcd", 2)])
    table = format_side_by_side([row], ["dkv", "port"], "etcd")
    assert table.endswith("| ms | – | 3.00 | 2.00 | – | **1.50** |")
