"""Parsing the summary of h2load, the load generator for etcd's API."""

import pytest

from benchmarks.systems.h2load import Summary, parse_summary

_OUTPUT = """\
requests: 100 total, 108 started, 100 done, {succeeded} succeeded, {failed} failed, 0 errored, \
0 timeout
status codes: {statuses}
traffic: 35.16KB (36000) total, 400B (400) headers (space savings 90.00%), 29.30KB (30000) data
"""


@pytest.mark.parametrize(
    ("reported_failures", "statuses", "failures"),
    [
        pytest.param(0, "101 2xx, 0 3xx, 0 4xx, 0 5xx", 0, id="unfinished response"),
        pytest.param(0, "98 2xx, 2 3xx, 0 4xx, 0 5xx", 2, id="redirects"),
        pytest.param(1, "100 2xx, 0 3xx, 0 4xx, 1 5xx", 1, id="unfinished response and error"),
    ],
)
def test_failures_are_counted(reported_failures: int, statuses: str, failures: int) -> None:
    output = _OUTPUT.format(
        succeeded=100 - reported_failures, failed=reported_failures, statuses=statuses
    )
    assert parse_summary(output) == Summary(100 - failures, failures, 30_000)
