"""Rate limiting of the log message about connections that a full node rejects."""

from dkv._limits import SECOND
from dkv_actors.runtime.net.rejection_counter import RejectionCounter


def test_rejections_are_logged_immediately_then_periodically() -> None:
    rejections = RejectionCounter()
    # `add` counts a rejection at the given time, and returns whether to log it.
    logged_seconds = [second for second in range(60) if rejections.add((100 + second) * SECOND)]
    assert logged_seconds == [0, 5, 15, 25, 35, 45, 55]
    assert rejections.total == 60


def test_rejection_after_quiet_period_is_logged_immediately() -> None:
    rejections = RejectionCounter()
    assert not rejections.is_recent(0)
    assert rejections.add(1 * SECOND)
    assert rejections.is_recent(10 * SECOND)
    assert not rejections.is_recent(11 * SECOND)
    assert rejections.add(12 * SECOND)
