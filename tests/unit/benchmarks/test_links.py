"""The timeouts and the table of `make bench-links`."""

import pytest

from benchmarks.links.plan import Figures, Result, Timeouts, Topology, advised_timeouts
from benchmarks.links.table import format_results


@pytest.mark.parametrize(
    ("topology", "timeouts"),
    [
        (Topology(3, rate_mbit=100, round_trip_ms=1), Timeouts(500, 100)),
        (Topology(5, rate_mbit=100, round_trip_ms=150), Timeouts(1_500, 300)),
        (Topology(3, rate_mbit=10, round_trip_ms=150), Timeouts(3_200, 300)),
        (Topology(5, rate_mbit=10, round_trip_ms=1), Timeouts(6_300, 100)),
    ],
)
def test_advised_timeouts(topology: Topology, timeouts: Timeouts) -> None:
    assert advised_timeouts(topology) == timeouts


def test_table_shows_the_worst_round_and_any_problem() -> None:
    topology = Topology(3, rate_mbit=10, round_trip_ms=1)

    def result(system: str, figures: Figures | None, problem: str = "") -> Result:
        timeouts = advised_timeouts(topology)
        return Result(system, topology, "large-put", timeouts, figures=figures, problem=problem)

    results = [
        result("dkv", Figures(3, 2.5, 0, sent_bytes=150, needed_bytes=100, failed_puts=0)),
        result(
            "dkv", Figures(45, 0.5, 2, sent_bytes=110, needed_bytes=100, failed_puts=0), "stuck"
        ),
        result("etcd", None, "failed"),
    ]
    row = format_results(results).splitlines()[-1]
    assert row.endswith("| 3.2 | 2.50 / – | 2 / – | **stuck** / **failed** | 1.50 / – |")
