"""The stored form of a pause."""

from datetime import UTC, datetime, timedelta

import pytest

from dkv import Invalid, Item
from dkv._pause import Pause, begin_pause, encode_pause, parse_pause

NOW = datetime(2027, 1, 15, 8, tzinfo=UTC)
HOUR = timedelta(hours=1)


def stored(value, written_at=NOW):
    return Item(b"k", value, 1, 1, 1, "alice", int(written_at.timestamp()) * 1_000)


def test_pause_keeps_its_times_when_it_is_written_again_later():
    value = encode_pause(begin_pause(NOW, 3_600))
    assert value == b'{"since_ms":1800000000000,"until_ms":1800003600000}'
    pause = parse_pause(stored(value, NOW + HOUR / 2))
    assert pause == Pause(NOW, NOW + HOUR, "alice")
    assert pause.is_active(NOW + HOUR / 2)
    assert not pause.is_active(NOW + HOUR)


def test_pause_begins_no_later_than_its_write():
    assert parse_pause(stored(encode_pause(Pause(NOW + HOUR)))).since == NOW


def test_only_an_active_pause_is_continued():
    first = begin_pause(NOW, 7_200)
    assert begin_pause(NOW + HOUR, None, first) == Pause(NOW)
    assert begin_pause(NOW + 2 * HOUR, None, first) == Pause(NOW + 2 * HOUR)


def test_only_an_endless_pause_is_forgotten_after_a_day():
    assert not Pause(NOW).is_forgotten(NOW + 23 * HOUR)
    assert Pause(NOW).is_forgotten(NOW + 24 * HOUR)
    assert not Pause(NOW, NOW + 99 * HOUR).is_forgotten(NOW + 24 * HOUR)


@pytest.mark.parametrize("value", [b"", b"\xff", b"{}", b'{"since_ms":1,"until_ms":1e30}'])
def test_other_value_is_an_endless_pause(value):
    assert parse_pause(stored(value)) == Pause(NOW, None, "alice")


@pytest.mark.parametrize("duration", [0, -1, True, "1h", float("nan"), float("inf")])
def test_bad_duration_is_refused(duration):
    with pytest.raises(Invalid, match="duration"):
        begin_pause(NOW, duration)
