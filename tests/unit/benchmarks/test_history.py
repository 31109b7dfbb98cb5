"""The throughput of writes is measured while both systems compact, by the same amounts."""

from collections.abc import Callable
from contextlib import nullcontext
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.history import FILL_BATCH_KEYS, History, repeat_until_compacted
from benchmarks.harness.results import Run
from benchmarks.systems import etcd
from dkv_services.etcd.proto import etcd_pb2 as pb


def history(has_compacted: Callable[[], bool]) -> History:
    return SimpleNamespace(compacting=lambda: nullcontext(has_compacted))


def test_run_is_extended_until_it_includes_a_compaction() -> None:
    runs = iter([Run(10, [1], 2, 4), Run(20, [2], 4, 8), Run(90, [3], 9, 9)])
    answers = iter([False, True])
    run = repeat_until_compacted(history(lambda: next(answers)), lambda: next(runs))
    assert run == Run(15, [1, 2], 3, 6)


def test_system_that_never_compacts_fails() -> None:
    with pytest.raises(RunFailedError, match="no history was removed"):
        repeat_until_compacted(history(lambda: False), lambda: Run(1, [1] * 50_000, 1, 1))


@pytest.mark.ci
@pytest.mark.parametrize("puts", [1_000, 15_000, 40_000])
def test_etcd_keeps_as_many_versions_as_dkv(puts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "_COMPACTION_POLL_S", 0.001)
    versions_by_revision: list[int] = []
    compactions = SimpleQueue[pb.CompactionRequest]()
    stubs = SimpleNamespace(
        txn=lambda request: versions_by_revision.append(len(request.success)),
        status=lambda _: pb.StatusResponse(header={"revision": len(versions_by_revision)}),
        compact=compactions.put,
    )
    etcd_history = etcd.EtcdHistory(lambda: nullcontext(stubs), 16_000)
    etcd_history.fill([b"%d" % number for number in range(FILL_BATCH_KEYS)])
    versions_by_revision += [1] * puts
    with etcd_history.compacting():
        compaction = compactions.get()
    assert compaction.physical
    assert sum(versions_by_revision[compaction.revision :]) == 15_000
