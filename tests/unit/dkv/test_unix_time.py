"""Conversions of Unix times."""

from datetime import datetime

import pytest

from dkv._unix_time import format_timestamp, format_timestamp_ms, from_unix_ms, to_unix_ms


@pytest.mark.parametrize(
    ("unix_ms", "text"),
    [
        (-1, "1969-12-31T23:59:59.999Z"),
        (1_795_512_600_250, "2026-11-24T09:30:00.250Z"),
        (253_402_300_799_999, "9999-12-31T23:59:59.999Z"),
    ],
)
def test_conversions_are_exact(unix_ms: int, text: str) -> None:
    assert format_timestamp_ms(unix_ms) == text
    assert format_timestamp(unix_ms) == f"{text[:19]}Z"
    assert from_unix_ms(unix_ms) == datetime.fromisoformat(text)
    assert to_unix_ms(datetime.fromisoformat(text)) == unix_ms


def test_a_time_out_of_range_becomes_the_nearest_one() -> None:
    assert format_timestamp_ms(2**64) == "9999-12-31T23:59:59.999Z"
    assert format_timestamp_ms(-(2**64)) == "0001-01-01T00:00:00.000Z"
