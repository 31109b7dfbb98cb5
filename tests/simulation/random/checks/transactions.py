"""Compares what clients are told of transactions and other writes with the model.

A write must be in the log between its call and its answer, with that answer. A transaction without
writes must be right as of the revision that it names, which was the newest at some moment of the
call. So the order of the log is the order of real time.

Applications never send the same transaction twice, so its body identifies it.
"""

from collections import Counter, defaultdict
from typing import Any, NamedTuple

from dkv.errors import RequestError, Unavailable
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import RawOp
from tests.support.model.interpreter import RejectedError, results_match
from tests.support.model.store import ModelStore


class Asked(NamedTuple):
    """A call, and when it began: in real time, by the fastest clock, and in the log."""

    op: RawOp
    us: int
    fastest_us: float
    revision: int


class TransactionCheck:
    def __init__(self, model: ModelStore, counts: Counter[str]) -> None:
        self._model = model
        self._counts = counts
        self._executions: dict[RawOp, list[tuple[int, Any]]] = defaultdict(list)  # time and result
        self._not_applied: list[Asked] = []

    def executed(self, executed: list[tuple[RawOp, Any]], now_us: int) -> None:
        for op, result in executed:
            assert op[0] != "txn" or not self._executions[op], f"executed twice: {op}"
            self._executions[op].append((now_us, result))

    def _results(self, asked: Asked) -> list[Any]:
        return [result for us, result in self._executions[asked.op] if us >= asked.us]

    def answered(self, asked: Asked, told: Any) -> None:
        name = asked.op[0]
        if name == "read":
            assert told[2] >= asked.revision, f"a stale read: {told} after {asked}"
            results = [self._model.read(asked.op[1], told[2])]
        elif OPERATIONS[name].route == "write":
            results = self._results(asked)
        else:
            return
        fits = any(results_match(result, told) for result in results)
        assert fits, f"a client is told {told}, the model answers {results}: {asked}"
        self._counts["transactions"] += name in ("txn", "read")

    def failed(self, asked: Asked, error: RequestError) -> None:
        if asked.op[0] != "txn" or error.applied == "unknown":
            return
        results = self._results(asked)
        if error.applied == "yes":
            assert results, f"called applied, and not in the log: {asked}"
            assert self._model.compacted, f"dropped without a compaction: {asked}"
        elif not results and (isinstance(error, Unavailable) or error.name == "session_lost"):
            self._not_applied.append(asked)
        else:
            fits = any(
                isinstance(x, RejectedError) and x.matches(error.name, error.at) for x in results
            )
            assert fits, f"a client is told {error!r}, the model answers {results}: {asked}"
            self._counts["transactions_refused"] += 1

    def finish(self) -> None:
        for asked in self._not_applied:
            assert not self._results(asked), f"refused, and done: {asked}"
