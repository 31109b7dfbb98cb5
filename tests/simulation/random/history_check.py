"""Checks the answers that the simulated clients got.

They must be linearizable, and fit all versions that ever existed, including
deleted ones: every answer names revisions. `tests/simulation/scripts/history_check.py` judges
scripts, whose requests may be sent twice, by the revisions alone.
"""

from bisect import bisect_right
from typing import NamedTuple

from dkv.linearizability import KeyVerdict, Operation
from dkv.linearizability import check as check_history
from tests.support.stores import SimDisk


class SerializableRead(NamedTuple):
    """A serializable read: what the key held at some revision of the store."""

    key: bytes
    out: bytes | None
    revision: int
    store: int


class ClientHistory:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.operations: list[Operation] = []
        self.serializable_reads: list[SerializableRead] = []
        self.refused: set[bytes] = set()  # values of writes that were surely not executed
        self.together: list[list[bytes]] = []  # values that one message puts, without conditions
        self.done = 0  # operations with a definite answer
        self.unknown = 0
        self.compactions = 0
        self.lists_ended = 0  # lists that a compaction has ended

    def record(self, operation: Operation) -> None:
        self.operations.append(operation)
        if operation.is_known:
            self.done += 1
        else:
            self.unknown += 1

    def _hold(self, holds: bool, *words: object) -> None:
        if not holds:
            __tracebackhide__ = True
            raise AssertionError(f"seed {self._seed}: {' '.join(map(str, words))}")

    def check(self, disk: SimDisk) -> None:
        """Check everything at the end. `disk` is the one of a replica with which all others
        agree."""
        self._compare(disk)
        report = check_history(self.operations)
        words = "\n".join(report.lines())
        self._hold(report.verdict is KeyVerdict.LINEARIZABLE, f"{report.verdict.name}\n{words}")

    # -- answers and versions --------------------------------------------------------------------
    def _compare(self, disk: SimDisk) -> None:
        kept: dict[bytes, list[tuple[int, bytes | None]]] = {}
        values: set[bytes] = set()
        for _row, version in sorted(disk.all_versions.items()):
            kept.setdefault(version.key, []).append((version.revision, version.value))
            if version.value and not version.key.startswith(b"app/"):  # applications copy values
                self._hold(version.value not in values, version.value, "was written twice")
                values.add(version.value)
        newest = {version.key: row for row, version in sorted(disk.all_versions.items())}
        for key, row in newest.items():
            is_there = disk.all_versions[row].value is None or row in disk.versions
            self._hold(is_there, key, "is no longer there")
        self._hold(not values & self.refused, "refused, and done:", values & self.refused)
        for message in self.together:
            there = [value for value in message if value in values]
            self._hold(there in ([], message), "executed in part:", message, there)
        for read in self.serializable_reads:
            self._fits(kept.get(read.key, []), read)
        for operation in self.operations:
            if operation.op == "get":
                revision = operation.revision or 0
                store = operation.store or 0
                read = SerializableRead(operation.key, operation.out, revision, store)
                self._fits(kept.get(operation.key, []), read)
            elif operation.is_known and operation.value is not None and operation.ok:
                row = (operation.revision or 0, operation.value)
                self._hold(row in kept.get(operation.key, []), "acknowledged and lost:", operation)

    def _fits(self, rows: list[tuple[int, bytes | None]], read: SerializableRead) -> None:
        place = bisect_right(rows, read.store, key=lambda row: row[0])
        revision, value = rows[place - 1] if place else (0, None)
        there = (revision, value) if value is not None else (0, None)
        self._hold((read.revision, read.out) == there, read, "but there was", there)
