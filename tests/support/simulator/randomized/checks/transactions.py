"""Checks the results of transactions and other writes against the reference model.

A write must be committed between its call and its response, with the model's result. A read-only
transaction must be correct at the revision that it reports, and that revision must have been
current at some time during the call. Together, these make the log order consistent with real time.

A transaction's body identifies it. Only the work queue sends one again, to end a claim, and
the errors of such calls cannot be matched with executions.
"""

from collections import Counter, defaultdict
from typing import Any, NamedTuple

from dkv._errors import RequestError, Unavailable
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import RawOp
from tests.support.model.interpreter import RejectedError, results_match
from tests.support.model.store import ModelStore


class CallRecord(NamedTuple):
    """A call and when it started.

    Attributes:
        op: The operation in wire format.
        started_us: The virtual time.
        fastest_us: The time on a clock that always runs as fast as the fastest node's clock.
        revision: The latest committed revision.
    """

    op: RawOp
    started_us: int
    fastest_us: float
    revision: int


class TransactionCheck:
    def __init__(self, model: ModelStore, counts: Counter[str]) -> None:
        self._model = model
        self._counts = counts
        # The commit time and result of each execution of an operation.
        self._executions: dict[RawOp, list[tuple[int, Any]]] = defaultdict(list)
        self._not_applied: list[CallRecord] = []
        self._call_counts: Counter[RawOp] = Counter()

    def record_call(self, op: RawOp) -> None:
        if op[0] == "txn":
            self._call_counts[op] += 1

    def record_executions(self, executions: list[tuple[RawOp, Any]], now_us: int) -> None:
        for op, result in executions:
            is_due = len(self._executions[op]) < max(self._call_counts[op], 1)
            assert op[0] != "txn" or is_due, f"executed twice: {op}"
            self._executions[op].append((now_us, result))

    def _results(self, call: CallRecord) -> list[Any]:
        return [result for at_us, result in self._executions[call.op] if at_us >= call.started_us]

    def check_result(self, call: CallRecord, actual: Any) -> None:
        name = call.op[0]
        if name == "read_txn":
            _name, body, *_options = call.op
            _succeeded, _results, revision, _change_count = actual
            assert revision >= call.revision, f"stale read: {actual} after {call}"
            results = [self._model.read(body, revision)]
        elif OPERATIONS[name].route == "write":
            results = self._results(call)
        else:
            return
        is_match = any(results_match(result, actual) for result in results)
        assert is_match, f"the client got {actual}, the model returns {results}: {call}"
        self._counts["transactions"] += name in ("txn", "read_txn")

    def check_error(self, call: CallRecord, error: RequestError) -> None:
        # `error.applied` states whether the write took effect: "yes", "no" or "unknown".
        if call.op[0] != "txn" or error.applied == "unknown" or self._call_counts[call.op] > 1:
            return
        results = self._results(call)
        if error.applied == "yes":
            # The transaction was applied, but a compaction made its read results unavailable.
            assert results, f"reported as applied, but not in the log: {call}"
            assert self._model.compacted, f"result discarded without a compaction: {call}"
        elif not results and (isinstance(error, Unavailable) or error.name == "session_lost"):
            self._not_applied.append(call)
        else:
            is_match = any(
                isinstance(result, RejectedError) and result.matches(error.name, error.txn_index)
                for result in results
            )
            assert is_match, f"the client got {error!r}, the model returns {results}: {call}"
            self._counts["transactions_rejected"] += 1

    def finish(self) -> None:
        for call in self._not_applied:
            is_repeated = self._call_counts[call.op] > 1
            assert is_repeated or not self._results(call), f"rejected but executed: {call}"
