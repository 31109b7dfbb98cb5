"""The histogram of latencies, compared with a sorted list of them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv_services.check.bench.latency import LatencyHistogram, bucket_index, bucket_start_us

LATENCIES_US = st.one_of(st.integers(0, 300), st.integers(0, 2**40))
FRACTIONS = (0.0, 0.001, 0.5, 0.9, 0.99, 0.999, 1.0)


def build_histogram(latencies_us: list[int]) -> LatencyHistogram:
    histogram = LatencyHistogram()
    for latency_us in latencies_us:
        histogram.add(latency_us)
    return histogram


@given(LATENCIES_US)
def test_a_latency_is_in_its_bucket_and_buckets_are_narrow(latency_us: int) -> None:
    start = bucket_start_us(bucket_index(latency_us))
    end = bucket_start_us(bucket_index(latency_us) + 1)
    assert start <= latency_us < end
    assert end - start <= max(1, start / 64)


@given(st.lists(LATENCIES_US, min_size=1, max_size=200))
def test_percentiles_differ_from_the_sorted_list_by_less_than_a_bucket(
    latencies_us: list[int],
) -> None:
    histogram = build_histogram(latencies_us)
    ordered = sorted(latencies_us)
    for fraction in FRACTIONS:
        rank = next(n for n in range(1, len(latencies_us) + 1) if n >= fraction * len(latencies_us))
        exact = ordered[rank - 1]
        assert exact <= histogram.percentile_us(fraction) <= exact + exact / 64
    assert histogram.max_us == histogram.percentile_us(1.0) == ordered[-1]
    assert histogram.count == len(latencies_us)
    assert histogram.mean_us == pytest.approx(sum(latencies_us) / len(latencies_us))


@pytest.mark.ci
@given(st.lists(LATENCIES_US, min_size=1, max_size=200), st.integers(1, 20))
def test_bars_contain_every_operation_without_gaps(latencies_us: list[int], max_bars: int) -> None:
    # Bars are the latency ranges into which the histogram is condensed for display.
    bars = build_histogram(latencies_us).bars(max_bars)
    assert sum(bar.operations for bar in bars) == len(latencies_us)
    assert len(bars) <= max_bars
    assert [bar.start_us for bar in bars[1:]] == [bar.end_us for bar in bars[:-1]]
    assert bars[-1].end_us > max(latencies_us)


def test_empty_histogram_reports_zero() -> None:
    assert build_histogram([]).percentile_us(0.5) == 0
    assert build_histogram([]).bars(10) == []
    assert build_histogram([]).mean_us == 0
