"""Pipeline without a client: how long it holds calls back, its limit, and the order of outcomes."""

from collections.abc import Callable
from typing import Any

import pytest

from dkv.client.calls import CallSpec
from dkv.client.grouping import CallResult, DoneCallback
from dkv.client.pipeline import Pipeline
from dkv.client.results import Written
from dkv.errors import Code, RequestError, Unavailable, request_error
from dkv.limits import KIB


class FakeClient:
    """A client that settles the oldest calls, as long as the pipeline waits for an outcome."""

    def __init__(self) -> None:
        self.begun: list[tuple[CallSpec[Any], DoneCallback]] = []
        self.runs: list[int] = []  # calls begun so far, at each run
        self.under_way_max = 0
        self._settled = 0

    def begin(self, ask: CallSpec[Any], done: DoneCallback) -> int:
        self.begun.append((ask, done))
        return sum(map(len, ask.op))

    def run(self, is_over: Callable[[], bool]) -> None:
        self.runs.append(len(self.begun))
        self.under_way_max = max(self.under_way_max, len(self.begun) - self._settled)
        while not is_over():
            self.settle_one()

    def settle_one(self) -> None:
        ask, done = self.begun[self._settled]
        self._settled += 1
        if ask.op[1] == b"refused":
            done(None, request_error(Code.BUSY, "busy", "no"))
        else:
            done(CallResult(self._settled, 9, "n1"), None)

    @property
    def settled(self) -> int:
        return self._settled


def pipeline(client: FakeClient) -> Pipeline:
    return Pipeline(client.begin, client.run, "linearizable")


def test_outcomes_are_in_the_order_of_the_calls_and_errors_are_values() -> None:
    client = FakeClient()
    with pipeline(client) as many:
        many.put("a", "1")
        refused = many.put("refused", "1")
        many.put("b", "1")
    assert client.settled == 3
    one, two, three = many.results()
    assert (one, three) == (Written(9, 1, "n1"), Written(9, 3, "n1"))
    assert isinstance(two, Unavailable)
    with pytest.raises(RequestError):
        refused.result()


def test_a_call_that_cannot_be_sent_raises_and_leaves_nothing_to_wait_for() -> None:
    with pipeline(FakeClient()) as many:
        with pytest.raises(TypeError):
            many.put("a", 7)  # type: ignore[arg-type]
        many.put("a", "1")
    assert len(many.results()) == 1


def test_a_result_waits_only_for_its_own_call() -> None:
    client = FakeClient()
    with pipeline(client) as many:
        first = many.put("a", "1")
        second = many.put("b", "1")
        assert first.result().key_revision == 1
        assert (first.is_known, second.is_known) == (True, False)
    assert second.is_known


def test_calls_are_sent_256_at_a_time() -> None:
    client = FakeClient()
    many = pipeline(client)
    for _ in range(600):
        many.put("a", "1")
    assert client.runs == [256, 512]
    assert client.settled == 0


def test_large_values_are_sent_earlier() -> None:
    client = FakeClient()
    many = pipeline(client)
    for _ in range(4):
        many.put("a", bytes(40 * KIB))
    assert client.runs == [2, 4]


def test_at_most_4096_calls_are_under_way() -> None:
    client = FakeClient()
    with pipeline(client) as many:
        for _ in range(10_000):
            many.put("a", "1")
        assert 4_096 <= client.under_way_max <= 4_096 + 256
        assert 10_000 - client.settled <= 4_096 + 256
    assert client.settled == 10_000


def test_a_block_that_raises_waits_for_nothing() -> None:
    client = FakeClient()

    def begin_and_fail() -> None:
        with pipeline(client) as many:
            many.put("a", "1")
            raise KeyError

    with pytest.raises(KeyError):
        begin_and_fail()
    assert (client.runs, client.settled) == ([], 0)
