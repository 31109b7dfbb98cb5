"""Execute the reads of a transaction, each as of its place in history.

Replicas do not read while they apply a transaction (`dkv/kv/txn.py`). The node that answers the
client does it afterwards, also for a retry. So answers that sessions remember stay small, and a
read that fails on one node cannot make replicas differ.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any

from dkv.errors import Code
from dkv.kv.answer import pack_answer
from dkv.kv.listing import Listing
from dkv.kv.state import State
from dkv.kv.txn import Decision
from dkv.kv.version import last_row_of, row_id
from dkv.limits import TXN_READ_BYTES_MAX
from dkv.packing import unpack_fast
from dkv.wire.frames import Op
from dkv.wire.operations import Malformed, arguments_of
from dkv.wire.txn import READS, Txn, read_txn, traits_of

FILL = "fill"  # the gateway's own read: (FILL, body of a transaction, its packed answer)
_STEP_READS = 4
_PART_US = 10  # about the time to check and prepare a compare or an operation
_OF_ANOTHER = "another write had this sequence number"
_ONE_KEY = arguments_of(("list",)) | {"full": True}


class OlderGet(Listing):
    """A get as of a revision or row: the list of one key."""

    def __init__(self, state: State, fields: dict[str, Any], row: int = 0) -> None:
        key = fields["key"]
        one = {"start": key, "end": key + b"\0", "revision": fields["revision"]}
        super().__init__(state, _ONE_KEY | one, row)

    def result(self) -> Any:
        return self.items[0][1:] if self.items else None


class TxnReads:
    """Replaces the placeholders in `outcome`, the result of a transaction, by what its reads
    see."""

    def __init__(self, state: State, txn: Txn, outcome: list[Any], *, is_executed: bool) -> None:
        self._state, self._outcome, self._is_executed = state, outcome, is_executed
        # Gets come first: a list can end early if the answer is full, a get cannot.
        reads = sorted(_reads(txn, outcome), key=lambda read: read[0][0] != "get")
        self._revision, self._changes = outcome[2:]
        self._reads = deque((self._begin(op, found[at]), found, at) for op, found, at in reads)
        self._room = TXN_READ_BYTES_MAX
        state.work_us += sum(_PART_US for _part in txn.parts())

    def _begin(self, op: Op, changes_before: int) -> Listing:
        row = last_row_of(self._revision)
        if changes_before < self._changes:
            row = row_id(self._revision, changes_before) - 1
        if op[0] == "get":
            return OlderGet(self._state, arguments_of(op), row)
        self._state.index_live_keys()  # the ranges of locks and queues are full of deleted keys
        return Listing(self._state, arguments_of(op), row)

    def step(self) -> bytes | None:
        try:
            for _ in range(min(len(self._reads), _STEP_READS)):
                if not self._advance():
                    break
        except Malformed as error:
            if self._is_executed:
                branch = "held" if self._outcome[0] else "did not hold"
                words = f"the compares {branch}, but the reads cannot be answered: {error.words}"
                raise Malformed(Code.ANSWER_DROPPED, words) from error
            raise
        return None if self._reads else pack_answer(self._revision, (self._outcome,))

    def _advance(self) -> bool:
        """Continue the first read. Returns whether it has ended."""
        listing, results, place = self._reads[0]
        if self._room <= 0 and isinstance(listing, OlderGet):
            raise Malformed(Code.TXN_TOO_LARGE, "the gets of a transaction return 1 MiB at most")
        listing.room = self._room
        has_ended = listing.advance()
        self._room = listing.room
        if has_ended:
            results[place] = listing.result()
            self._reads.popleft()
        return has_ended


def _reads(txn: Txn, outcome: Any) -> Iterator[tuple[Op, list[Any], int]]:
    """Yield each read of the branches that were taken, and where its result belongs. Raises
    `Malformed` if the outcome is that of another write (see `Session.judge`)."""
    match outcome:
        case [True, list(results), *_] if len(results) == len(txn.then):
            ops = txn.then
        case [False, list(results), *_] if len(results) == len(txn.otherwise):
            ops = txn.otherwise
        case _:
            raise Malformed(Code.SEQUENCE_REUSED, _OF_ANOTHER)
    for place, (op, result) in enumerate(zip(ops, results, strict=True)):
        if op[0] == "txn":
            yield from _reads(op[1], result)
        elif op[0] in READS:
            if type(result) is not int or result < 0:
                raise Malformed(Code.SEQUENCE_REUSED, _OF_ANOTHER)
            yield op, results, place


def of_executed(state: State, body: bytes, answer: bytes) -> TxnReads:
    """Begin the reads of a transaction that this replica has applied. Raises `Malformed`."""
    _errors, _revision, (outcome,) = unpack_fast(answer)
    return TxnReads(state, read_txn(body, state.checker), outcome, is_executed=True)


def read_only(state: State, fields: dict[str, Any]) -> TxnReads:
    """Begin a transaction without writes. Raises `Malformed` or `OperationRefused`."""
    txn = read_txn(fields["body"], state.checker)
    if traits_of(txn).writes:
        raise Malformed(Code.BAD_REQUEST, "`read` cannot write: send it as `txn`")
    outcome = [*Decision(state, state.beginning, "").decide(txn), state.revision, 0]
    return TxnReads(state, txn, outcome, is_executed=False)
