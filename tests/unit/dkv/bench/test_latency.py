"""The histogram of latencies, compared with a sorted list of them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.bench.latency import LatencyHistogram, bucket_index, bucket_start_us

TIMES = st.one_of(st.integers(0, 300), st.integers(0, 2**40))
FRACTIONS = (0.0, 0.001, 0.5, 0.9, 0.99, 0.999, 1.0)


def build_histogram(times: list[int]) -> LatencyHistogram:
    histogram = LatencyHistogram()
    for us in times:
        histogram.add(us)
    return histogram


@given(TIMES)
def test_a_latency_is_in_its_bucket_and_buckets_are_narrow(us: int) -> None:
    start = bucket_start_us(bucket_index(us))
    end = bucket_start_us(bucket_index(us) + 1)
    assert start <= us < end
    assert end - start <= max(1, start / 64)


@given(st.lists(TIMES, min_size=1, max_size=200))
def test_percentiles_differ_from_the_sorted_list_by_less_than_a_bucket(times: list[int]) -> None:
    histogram = build_histogram(times)
    ordered = sorted(times)
    for fraction in FRACTIONS:
        rank = next(n for n in range(1, len(times) + 1) if n >= fraction * len(times))
        exact = ordered[rank - 1]
        assert exact <= histogram.percentile_us(fraction) <= exact + exact / 64
    assert histogram.max_us == histogram.percentile_us(1.0) == ordered[-1]
    assert histogram.count == len(times)
    assert histogram.mean_us == pytest.approx(sum(times) / len(times))


@given(st.lists(TIMES, min_size=1, max_size=200), st.integers(1, 20))
def test_bars_contain_every_operation_without_gaps(times: list[int], max_bars: int) -> None:
    bars = build_histogram(times).bars(max_bars)
    assert sum(bar.operations for bar in bars) == len(times)
    assert len(bars) <= max_bars
    assert [bar.start_us for bar in bars[1:]] == [bar.end_us for bar in bars[:-1]]
    assert bars[-1].end_us > max(times)


def test_empty_histogram_reports_zero() -> None:
    assert build_histogram([]).percentile_us(0.5) == 0
    assert build_histogram([]).bars(10) == []
    assert build_histogram([]).mean_us == 0
