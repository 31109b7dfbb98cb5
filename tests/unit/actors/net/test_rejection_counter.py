"""The log says that a node is full: at once, and every ten seconds as long as it lasts."""

from dkv.limits import SECOND
from dkv_actors.net.rejection_counter import RejectionCounter


def test_a_refusal_is_logged_at_once_and_then_every_ten_seconds() -> None:
    refusals = RejectionCounter()
    said = [second for second in range(60) if refusals.add((100 + second) * SECOND)]
    assert said == [0, 5, 15, 25, 35, 45, 55]
    assert refusals.total == 60


def test_a_refusal_after_ten_quiet_seconds_is_logged_at_once_again() -> None:
    refusals = RejectionCounter()
    assert not refusals.is_recent(0)
    assert refusals.add(1 * SECOND)
    assert refusals.is_recent(10 * SECOND)
    assert not refusals.is_recent(11 * SECOND)
    assert refusals.add(12 * SECOND)
