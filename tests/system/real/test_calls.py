"""The path of a request stays short, because one client mostly waits for Python calls."""

from pathlib import Path

from tests.performance.calls import listing, measure, total

CALLS_MAX = {"put": 400, "get": 150}  # on three nodes together


def test_a_single_put_and_a_single_get_make_few_calls(tmp_path: Path) -> None:
    for work, calls in measure(tmp_path).items():
        assert total(calls) <= CALLS_MAX[work], f"{work}:\n{listing(calls, 40)}"
