"""Tests the bounded summary of key ranges."""

from itertools import product
from random import Random

import pytest

from dkv._limits import MAX_SUMMARY_BOUND_BYTES, MAX_SUMMARY_RANGES
from dkv._protocol.range_summary import RangeSummary

SUFFIXES = [bytes(key) for length in range(4) for key in product(b"\0a\xff", repeat=length)]


@pytest.mark.parametrize("filler", [b"", b"k", b"\xff"])
def test_summary_misses_no_key_and_is_exact_for_short_bounds(filler: bytes) -> None:
    rng = Random(1)
    keys = [filler * (MAX_SUMMARY_BOUND_BYTES - 1) + suffix for suffix in SUFFIXES]
    for _ in range(200):
        ranges = [(rng.choice(keys), rng.choice([b"", *keys])) for _ in range(4)]
        sent = RangeSummary(ranges).ranges()
        assert all(len(bound) <= MAX_SUMMARY_BOUND_BYTES for pair in sent for bound in pair)
        summary = RangeSummary(sent)
        assert not any(summary.add(start, end) for start, end in ranges)
        for key in keys:
            if any(start <= key and (not end or key < end) for start, end in ranges):
                assert key in summary
            elif not filler:
                assert key not in summary


def test_too_many_ranges_are_joined_within_their_prefixes() -> None:
    keys = [b"%b/%d" % pair for pair in product((b"app/a", b"app/c", b"zones"), range(500))]
    Random(1).shuffle(keys)
    summary = RangeSummary()
    for key in keys:
        summary.add(key, key + b"\0")
        assert len(summary.ranges()) <= MAX_SUMMARY_RANGES
    assert all(key in summary for key in keys)
    assert not any(key in summary for key in (b"a", b"app/b/1", b"m", b"zz"))
