"""A state answers and writes what a naive interpreter does, for random transactions."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from dkv.errors import Code
from dkv.kv.apply import Applier
from dkv.kv.reads.txn import FILL
from dkv.messages.entries import (
    EntryKind,
    create_entry,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.release import FEATURE_LEVEL_3
from tests.support.model.comparison import Comparison
from tests.support.model.generator import TxnGenerator
from tests.support.model.interpreter import CONFLICT, RejectedError, results_match
from tests.support.replica import Replica, SteppedRead, unpack_op_responses
from tests.support.seeds import seeds

OUTCOMES = {
    "then",
    "else",
    "expired",
    CONFLICT,
    "invalid",
    "condition_failed",
    "no_such_lease",
    "lease_exists",
    "future_revision",
    "compacted",
}


class Pair:
    """A state and the model. Each public method is one random step."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.replica = Replica()
        self.comparison = Comparison()
        self.model = self.comparison.model
        self.drawing = TxnGenerator(self.dice, self.model)
        self.seen: Counter[str] = Counter()
        self._executed: list[tuple[bytes, bytes, Any]] = []  # body, answer, the model's result
        self._enter(EntryKind.BOOTSTRAPPED, pack_bootstrapped(FEATURE_LEVEL_3))

    def _enter(self, kind: EntryKind, payload: bytes = b"") -> tuple[bytes, ...]:
        replica = self.replica
        state = self.replica.state
        replica.cluster_time_ms += self.dice.randint(0, 100)
        entry = create_entry(
            state.checksum,
            index=state.applied_index + 1,
            term=1,
            kind=kind,
            cluster_time_ms=replica.cluster_time_ms,
            wall_ms=7,
            payload=payload,
        )
        results = Applier(state).apply(entry)
        self.comparison.check_entry(entry, replica, results)
        return results.responses

    def _request(self, *ops: Any) -> bytes:
        request = pack_request("anna", 0, 0, 0, ops)
        return self._enter(EntryKind.COMMANDS, pack_batch("n1", 1, 1, (request,)))[0]

    def _read_for(self, body: bytes, answer: bytes, result: Any, *, may_drop: bool) -> None:
        reading = SteppedRead(self.replica.state, ((FILL, body, answer),))
        while (packed := reading.step()) is None:
            pass
        (told,) = unpack_op_responses(packed)
        assert (may_drop and told.code is Code.ANSWER_DROPPED) or results_match(result, told.result)

    def transact(self) -> None:
        body = self.drawing.body()
        answer = self._request(("txn", body))
        ((_op, result),) = self.comparison.executed
        if isinstance(result, RejectedError):
            self.seen[result.code] += 1
            return
        self.seen["then" if result[0] else "else"] += 1
        self._read_for(body, answer, result, may_drop=False)
        self._executed.append((body, answer, result))

    def retry(self) -> None:
        """Read for an earlier transaction. It has named no revision more than 9 before its own."""
        for body, answer, result in self._executed[-self.dice.randint(1, 10) :][:1]:
            self._read_for(body, answer, result, may_drop=result[2] - 9 < self.model.compacted)

    def write(self) -> None:
        self._request(*[self.drawing.single() for _ in range(self.dice.randint(1, 3))])

    def read(self) -> None:
        body = self.drawing.body(writes=False)
        result = self.model.read(body, self.model.revision, self.model.compacted)
        told = self.replica.read("read", body=body)
        if isinstance(result, RejectedError):
            self.seen[result.code] += 1
            assert told.code.name.lower() == result.code
        else:
            assert results_match(result, told.result)

    def expire(self) -> None:
        self._enter(EntryKind.EXPIRE)
        self.seen.update("expired" for _ in self.comparison.expired)

    def compact(self) -> None:
        self._request(("compact", None, self.dice.choice((0, 0, 3))))

    def run_compaction(self) -> None:
        self.replica.run_compaction()

    def restart(self) -> None:
        self.replica.state.commit()
        self.replica = self.replica.restart()


@pytest.mark.parametrize("seed", seeds(3))
def test_a_state_does_what_the_model_does(seed: int) -> None:
    pair = Pair(seed)
    steps = {pair.transact: 25, pair.write: 6, pair.read: 4, pair.retry: 4, pair.expire: 3}
    steps |= dict.fromkeys((pair.compact, pair.run_compaction, pair.restart), 1)
    for step in pair.dice.choices([*steps], [*steps.values()], k=1_500):
        step()
    assert set(pair.seen) == OUTCOMES
    assert pair.seen["then"] + pair.seen["else"] > 300
