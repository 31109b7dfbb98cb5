"""Checks the history that the clients of the randomized simulation have recorded.

The history must be linearizable, and the revisions in each response must match the key versions
that were actually stored, including compacted ones. Scripts, whose requests may be duplicated, have
their own check in `tests.support.simulator.scripting.history_check`.
"""

from bisect import bisect_right
from typing import NamedTuple

from dkv_services.check.linearizability import KeyVerdict, RecordedOp
from dkv_services.check.linearizability import check as check_history
from tests.support.stores import SimDisk


class SerializableRead(NamedTuple):
    """A possibly stale read: a key's value and revision as of a revision of the store."""

    key: bytes
    value: bytes | None
    revision: int
    store_revision: int


class ClientHistory:
    def __init__(self, seed: int, *, may_reach_quota: bool = False) -> None:
        self._seed = seed
        self.may_reach_quota = may_reach_quota
        self.operations: list[RecordedOp] = []
        self.serializable_reads: list[SerializableRead] = []
        self.rejected_values: set[bytes] = set()  # The values of definitely rejected puts.
        # The values of the unconditional puts of each request. All or none of them must be stored.
        self.atomic_batches: list[list[bytes]] = []
        self.completed = 0  # Operations with a definite outcome.
        self.unknown = 0  # Operations that may or may not have taken effect.
        self.compactions = 0
        self.aborted_listings = 0  # Listings that a compaction has aborted.

    def record(self, operation: RecordedOp) -> None:
        self.operations.append(operation)
        if operation.is_known:
            self.completed += 1
        else:
            self.unknown += 1

    def _require(self, condition: bool, *message_parts: object) -> None:
        if not condition:
            __tracebackhide__ = True
            raise AssertionError(f"seed {self._seed}: {' '.join(map(str, message_parts))}")

    def check(self, disk: SimDisk) -> None:
        """Run all checks against the disk of a replica with which all others agree."""
        self._compare(disk)
        report = check_history(self.operations)
        details = "\n".join(report.lines())
        self._require(
            report.verdict is KeyVerdict.LINEARIZABLE, f"{report.verdict.name}\n{details}"
        )

    # -- comparison with the stored versions -------------------------------------------------------
    def _compare(self, disk: SimDisk) -> None:
        versions_by_key: dict[bytes, list[tuple[int, bytes | None]]] = {}
        values: set[bytes] = set()
        for _id, version in sorted(disk.all_versions.items()):
            versions_by_key.setdefault(version.key, []).append((version.revision, version.value))
            # Values are unique, except that applications reuse and copy values under "app/".
            if version.value and not version.key.startswith(b"app/"):
                self._require(version.value not in values, version.value, "was written twice")
                values.add(version.value)
        newest = {
            version.key: version_id for version_id, version in sorted(disk.all_versions.items())
        }
        for key, version_id in newest.items():
            is_stored = disk.all_versions[version_id].value is None or version_id in disk.versions
            self._require(is_stored, key, "is missing from the disk")
        self._require(
            not values & self.rejected_values,
            "rejected but executed:",
            values & self.rejected_values,
        )
        for batch in self.atomic_batches:
            stored_values = [value for value in batch if value in values]
            self._require(stored_values in ([], batch), "partially executed:", batch, stored_values)
        for read in self.serializable_reads:
            self._check_read(versions_by_key.get(read.key, []), read)
        for operation in self.operations:
            if operation.op == "get":
                revision = operation.revision or 0
                store = operation.store_revision or 0
                read = SerializableRead(operation.key, operation.read_value, revision, store)
                self._check_read(versions_by_key.get(operation.key, []), read)
            elif operation.is_known and operation.value is not None and operation.ok:
                write = (operation.revision or 0, operation.value)
                self._require(
                    write in versions_by_key.get(operation.key, []),
                    "acknowledged but lost:",
                    operation,
                )

    def _check_read(self, versions: list[tuple[int, bytes | None]], read: SerializableRead) -> None:
        index = bisect_right([revision for revision, _value in versions], read.store_revision)
        revision, value = versions[index - 1] if index else (0, None)
        expected = (revision, value) if value is not None else (0, None)
        self._require((read.revision, read.value) == expected, read, "but the store had", expected)
