"""The model's keys, leases and history. It keeps a copy of all keys for every revision."""

from typing import Any

from dkv.messages.entries import Entry
from dkv.protocol.ops import named_arguments
from tests.support.model.interpreter import Interpreter, Item, RejectedError, reject_if


class ModelStore:
    def __init__(self) -> None:
        self.snapshots: list[dict[bytes, Item]] = [{}]  # by revision
        self.changes: list[list[Item]] = [[]]  # by revision
        self.ttls: dict[int, int] = {}  # by lease
        self.deadlines: dict[int, int] = {}
        self.foreign_leases: frozenset[int] = frozenset()  # leases that the next write may not move
        self.compacted = 0
        self.level = 1

    @property
    def revision(self) -> int:
        return len(self.snapshots) - 1

    @property
    def keys(self) -> dict[bytes, Item]:
        return self.snapshots[-1]

    def write(self, op: tuple[Any, ...], author: str, entry: Entry) -> Any:
        """Execute a write of a request. Returns its result, or a `RejectedError`."""
        try:
            reject_if(self.level < 4 and op[0] == "access_unrevoke", "unsupported")
            if op[0] == "compact":
                return self._compact(**named_arguments(op))
            if op[0] == "renew":
                return self._renew(op[1], entry.cluster_time_ms)
            return self._transact(op, author, entry)
        except RejectedError as refused:
            refused.at = refused.at or 0
            return refused.with_traceback(None)

    def read(self, body: bytes, revision: int, compacted: int = 0) -> Any:
        """Return the result of a transaction without writes as of a revision, or a `RejectedError`."""
        try:
            result = Interpreter(self.snapshots[: revision + 1], compacted, {}).execute(
                ("txn", body)
            )
        except RejectedError as refused:
            return refused
        return *result, revision, 0

    def expire(self, entry: Entry) -> list[int]:
        """End the leases that are due at a TICK, and return them."""
        due = sorted(
            (tick, lease) for lease, tick in self.deadlines.items() if tick <= entry.cluster_time_ms
        )
        for _tick, lease in due:
            self._transact(("revoke", lease), "", entry)
        return [lease for _tick, lease in due]

    def set_level(self, level: int) -> None:
        """Note the cluster's feature level."""
        self.level = level

    def _compact(self, revision: int | None, keep: int | None) -> tuple[int]:
        wanted = self.revision - (keep or 0) if revision is None else revision
        reject_if(wanted > self.revision, "future_revision")
        self.compacted = max(self.compacted, wanted)
        return (self.compacted,)

    def _renew(self, lease: int, tick: int) -> int:
        if lease in self.ttls:
            self.deadlines[lease] = tick + self.ttls[lease]
        return self.ttls.get(lease, 0)

    def _transact(self, op: tuple[Any, ...], author: str, entry: Entry) -> Any:
        run = Interpreter(
            self.snapshots, self.compacted, self.ttls, author, entry.wall_ms, self.foreign_leases
        )
        result = run.execute(op)
        if run.changes:
            self.snapshots.append(run.keys)
            self.changes.append(run.changes)
        self.ttls = run.ttls
        self.deadlines = {
            x: self.deadlines.get(x, entry.cluster_time_ms + ms) for x, ms in run.ttls.items()
        }
        if op[0] == "txn":
            return *result, self.revision, len(run.changes)
        if op[0] == "delete_range":
            return result, False  # its limit is not modelled
        return self.revision if op[0] in ("put", "delete") and result else result
