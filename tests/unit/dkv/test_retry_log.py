"""When a `RetryLog` warns."""

from dkv._errors import Code, DkvError, LeaseLost, Unavailable, Uncertain
from dkv._retry_log import RetryLog

TIMEOUT = Uncertain(Code.TIMEOUT, "too slow")
QUOTA = Unavailable(Code.QUOTA_EXCEEDED, "too full")


def log_of(*attempts: tuple[float, DkvError | None]) -> list[tuple[float, str]]:
    """Return the records, with their times, after attempts that end with an error or None."""
    records = []
    now_s = 0.0
    log = RetryLog("work", lambda: now_s, lambda text, *args: records.append((now_s, text % args)))
    for time_s, error in attempts:
        now_s = time_s
        if error is None:
            log.record_success()
        else:
            log.record_failure(error)
    return records


def test_brief_failures_are_not_logged() -> None:
    assert not log_of((0, TIMEOUT), (1, LeaseLost()), (1.5, None), (9, TIMEOUT), (10, None))


def test_persistent_cause_is_logged_once_a_minute_and_so_is_its_end() -> None:
    warning = "cannot work, retrying (timeout): too slow"
    assert log_of(*[(second, TIMEOUT) for second in range(100)], (100, None), (101, None)) == [
        (2, warning),
        (62, warning),
        (100, "able to work again"),
    ]


def test_each_cause_is_logged_once_even_if_they_alternate() -> None:
    records = log_of(*enumerate([QUOTA, TIMEOUT] * 10))
    assert records == [
        (0, "cannot work, retrying (quota_exceeded): too full"),
        (3, "cannot work, retrying (timeout): too slow"),
    ]
