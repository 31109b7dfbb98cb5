"""The checked workload accepts a correct store, and detects each kind of violation."""

import math
from collections.abc import Generator, Iterator
from contextlib import nullcontext
from functools import partial

import pytest

from dkv.client import Client
from dkv.testing import MemoryCluster
from dkv_services.check.linearizability import RecordedOp
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.workload import native
from tests.support.workload.checks import Change
from tests.support.workload.runner import TIMEOUT_S, Workload

_PAUSE_S = 0.01


@pytest.fixture
def kv() -> Iterator[Client]:
    with MemoryCluster() as cluster:
        yield cluster.client(timeout=TIMEOUT_S)


class _CachingRecorder(Recorder):
    """Sees a store that answers every read of a key as it did the first."""

    def get(self, key: bytes) -> RecordedOp:
        read = super().get(key)
        first = next(op for op in self.history if op.key == key)
        self.history[-1] = read._replace(read_value=first.read_value, revision=first.revision)
        return self.history[-1]


class _RetryingRecorder(Recorder):
    """Sees a store that loses the response to each put, and then executes the retry as well."""

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> RecordedOp:
        super().put(key, value, expected)
        self.history.pop()
        return super().put(key, value, expected)


@pytest.mark.ci
def test_correct_store_passes(kv: Client) -> None:
    with Workload(
        [Recorder(kv, 1), Recorder(kv, 2)],
        readers=[Recorder(kv, 3)],
        watchers=[partial(native.watch, kv)] * 2,
        max_pause_s=_PAUSE_S,
    ) as workload:
        workload.wait_for_progress(10)
    assert workload.errors == []
    assert {op.op for op in workload.history} == {"get", "put", "cap", "delete"}


def test_one_lost_write_is_detected(kv: Client) -> None:
    workload = Workload([Recorder(kv)], max_pause_s=_PAUSE_S)
    with pytest.raises(AssertionError, match="NOT linearizable"), workload:
        kv.delete(min(workload.acknowledged_puts()))


def test_stale_read_is_detected(kv: Client) -> None:
    workload = Workload([Recorder(kv)], readers=[_CachingRecorder(kv)], max_pause_s=_PAUSE_S)
    with pytest.raises(AssertionError, match="NOT linearizable"), workload:
        workload.wait_for_progress(10)


def test_write_that_is_executed_twice_is_detected(kv: Client) -> None:
    workload = Workload([_RetryingRecorder(kv)], max_pause_s=_PAUSE_S)
    with pytest.raises(AssertionError, match="NOT linearizable"), workload:
        pass


@pytest.mark.parametrize("position", [0, 1], ids=["all keys", "prefix"])
@pytest.mark.parametrize("copies", [0, 2], ids=["missed", "repeated"])
def test_wrong_event_is_detected(kv: Client, position: int, copies: int) -> None:
    def faulty_watch(prefix: bytes, revision: int) -> Generator[Change]:
        changes = native.watch(kv, prefix, revision)
        yield from [next(changes)] * copies
        yield from changes

    watchers = [partial(native.watch, kv)] * position + [faulty_watch]
    workload = Workload([Recorder(kv)], watchers=watchers, max_pause_s=_PAUSE_S)
    with pytest.raises(AssertionError, match="a watch"), workload:
        pass


@pytest.mark.ci
def test_lock_that_excludes_nobody_is_detected(kv: Client) -> None:
    workload = Workload([Recorder(kv)], contenders=[partial(nullcontext, math.inf)] * 2)
    with pytest.raises(AssertionError, match="two holders"), workload:
        pass


def test_crash_of_a_client_fails_the_test(kv: Client) -> None:
    workload = Workload([Recorder(kv)], contenders=[lambda: 1 / 0], max_pause_s=_PAUSE_S)
    with pytest.raises(ZeroDivisionError), workload:
        pass
