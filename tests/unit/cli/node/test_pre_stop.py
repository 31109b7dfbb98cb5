"""Tests of when the chart's preStop hook lets a pod stop."""

from collections.abc import Callable
from itertools import chain, repeat
from typing import Any

import pytest

from dkv_cli.node.pre_stop import wait_for_removal


def _replay(answers: list[Any]) -> Callable[[], Any]:
    return chain(answers, repeat(answers[-1], 1_000)).__next__


@pytest.mark.parametrize(
    ("member_counts", "readiness", "expected_wait_s"),
    [
        pytest.param([4], [True], 0, id="restart"),
        pytest.param([3], [True] * 50 + [False], 60, id="scale-down"),
        pytest.param([3], [False] * 9 + [True, False], 20, id="election"),
        pytest.param([3, 3, 5], [True], 2, id="reverted"),
        pytest.param([None, 3, None], [True] * 50 + [False], 61, id="flaky-api"),
    ],
)
def test_pod_waits_only_while_it_is_a_surplus_member(
    member_counts: list[int | None], readiness: list[bool], expected_wait_s: int
) -> None:
    sleeps: list[float] = []
    assert wait_for_removal(3, _replay(member_counts), _replay(readiness), sleeps.append)
    assert sum(sleeps) == expected_wait_s


def test_hook_fails_without_the_kubernetes_api() -> None:
    assert not wait_for_removal(3, _replay([None]), _replay([True]), lambda _: None)
