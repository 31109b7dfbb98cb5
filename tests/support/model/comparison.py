"""Gives each entry of a log to the model, and compares it with a real state that has applied it.

Answers, versions, leases and their deadlines must be equal. The real state only decides whether a
session still exists; the model itself recognises retries.
"""

from itertools import starmap
from typing import Any

from dkv.errors import Code
from dkv.kv.apply import EntryResults
from dkv.kv.response import is_rejection, unpack_response
from dkv.limits import MAX_SUB_REVISIONS
from dkv.messages.entries import Entry, EntryKind, Request, read_batch, read_level
from tests.support.model.interpreter import RejectedError, results_match
from tests.support.model.store import ModelStore
from tests.support.replica import Replica

_OF_SESSIONS = ("open_session", "keep_alive", "close_session")


class Comparison:
    """After each entry, `executed` has its operations with the model's results, and `expired` the
    leases that it has ended."""

    def __init__(self) -> None:
        self.model = ModelStore()
        self.executed: list[tuple[tuple[Any, ...], Any]] = []
        self.expired: list[int] = []
        self._answers: dict[tuple[int, int], bytes] = {}  # by session and first sequence

    def check_entry(self, entry: Entry, replica: Replica, results: EntryResults) -> None:
        model = self.model
        before = self.model.revision
        self.executed = []
        self.expired = []
        if entry.kind == EntryKind.COMMANDS:
            requests = starmap(Request, read_batch(entry.payload).requests)
            for request, answer in zip(requests, results.responses, strict=True):
                if not is_rejection(answer) and not self._is_retry(request, answer):
                    self._execute(request, answer, entry)
        elif entry.kind == EntryKind.EXPIRE:
            self.expired = model.expire(entry)
        elif entry.kind in (EntryKind.BOOTSTRAPPED, EntryKind.CONFIG_CHANGE):
            model.set_level(read_level(entry.payload))
        self._compare(replica, before)

    def _is_retry(self, request: Request, answer: bytes) -> bool:
        place = request.session, request.first
        if place in self._answers:
            assert self._answers[place] == answer, f"a retry has another answer: {request}"
            return True
        if request.session:
            self._answers[place] = answer
        return False

    def _execute(self, request: Request, answer: bytes, entry: Entry) -> None:
        errors, _revision, results = unpack_response(answer)
        refusals = {
            error.op_index: (Code(error.code).name.lower(), error.txn_index) for error in errors
        }
        for place, op in enumerate(request.ops):
            if op[0] in _OF_SESSIONS:
                continue
            result = self.model.write(op, request.author, entry)
            refusal = refusals.get(place)
            if isinstance(result, RejectedError):
                fits = refusal and result.matches(*refusal)
            else:
                fits = not refusal and results_match(result, results[place], with_reads=False)
            assert fits, f"the model answers {result!r}, dkv {refusal or results[place]}: {op}"
            self.executed.append((op, result))

    def _compare(self, replica: Replica, before: int) -> None:
        model = self.model
        state = replica.state
        deadlines = {lease: record.deadline for lease, record in state.leases.by_id.items()}
        ours = model.revision, model.compacted, model.deadlines
        theirs = state.revision, state.compacted_revision, deadlines
        assert ours == theirs, f"the model is at {ours}, dkv at {theirs}"
        for revision in range(before + 1, model.revision + 1):
            written: list[Any] = []
            while version := replica.disk.all_versions.get(
                revision * MAX_SUB_REVISIONS + len(written)
            ):
                written.append(version.to_item())
            changes = model.changes[revision]
            assert written == changes, f"the model writes {changes}, dkv {written}"
