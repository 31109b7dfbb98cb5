"""Compares the clients' history with the Raft log, and resolves unknown outcomes.

It checks that:

* an acknowledged write is in the log at the reported revision;
* no write was applied twice, and the log has no write that was rejected or never requested;
* every value that a read returned was written at the reported revision.

A write with an unknown outcome is removed from the history if it is not in the log. Otherwise it
gets its revision from the log, and its return time from the first read that observed it, if any.
As in etcd's robustness tests, this shrinks the search space of the linearizability checker, which
verifies the order of the operations afterwards.

Every put has a unique value. The history omits rejected writes. An operation's `client` and a
version's `author` are both the name in the client's certificate.
"""

from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.entries import NO_CHECKSUM, Entry, is_intact
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_services.check.linearizability import RecordedOp
from tests.support.stores import MemoryStateStore, SimDisk


def read_log(directory: Path) -> list[Entry]:
    """Return all entries of a stopped node's Raft log, verifying their checksum chain."""
    log_store = SqliteLogStore(directory / "log.db")
    try:
        entries = list(log_store.entries(1, 2**62))
    finally:
        log_store.close()
    previous_checksum = NO_CHECKSUM
    for index, entry in enumerate(entries, 1):
        assert entry.index == index, f"entry {index} is missing from {directory}"
        assert is_intact(entry, previous_checksum), f"entry {index} of {directory} is corrupt"
        previous_checksum = entry.checksum
    return entries


class Replay(NamedTuple):
    """The result of applying a log to an empty store.

    Attributes:
        versions: Every version of every key, in revision order. A deletion has the value None.
        live_versions: The latest version of each key that still exists.
    """

    versions: list[Version]
    live_versions: dict[bytes, Version]


def replay(entries: list[Entry]) -> Replay:
    disk = SimDisk()
    state = State(MemoryStateStore(disk, 1), StateLimits())
    for entry in entries:
        Applier(state).apply(entry)
    versions = [version for _row, (version, _checksum) in sorted(disk.versions.items())]
    live_versions = {}
    for version in versions:
        live_versions.pop(version.key, None)
        if version.value is not None:
            live_versions[version.key] = version
    return Replay(versions, live_versions)


class Reconciliation(NamedTuple):
    """The result of comparing a history with the log.

    Attributes:
        history: The history with unknown outcomes resolved as far as possible.
        problems: A message for each violation.
        unknown_count: The number of writes whose outcome the client did not learn.
        applied_count: How many of those writes the log shows as applied, or possibly applied.
    """

    history: list[RecordedOp]
    problems: list[str]
    unknown_count: int
    applied_count: int


class _LogIndex:
    """The writes and deletions in the log, by value and by author."""

    def __init__(self, versions: list[Version], history: list[RecordedOp]) -> None:
        self.problems: list[str] = []
        self.by_value: dict[bytes, Version] = {}
        # The revisions of deletions that no acknowledged delete explains yet, by author and key.
        self.deletions: dict[tuple[str, bytes], list[int]] = defaultdict(list)
        for version in versions:
            if version.value is None:
                self.deletions[version.author, version.key].append(version.revision)
            elif self.by_value.setdefault(version.value, version) is not version:
                self.problems.append(f"{version.value!r} was written twice")
        # For each value, the return time of the first read that observed it.
        self.first_read_ns: dict[bytes, int] = {}
        for operation in history:
            if operation.op == "get" and operation.read_value is not None:
                earliest_ns = self.first_read_ns.get(operation.read_value, operation.return_time)
                self.first_read_ns[operation.read_value] = min(earliest_ns, operation.return_time)

    def add_problem(self, operation: RecordedOp, message: str) -> None:
        self.problems.append(f"{message}: {operation}")

    def find_revision(self, operation: RecordedOp) -> int | None:
        """Return the revision at which the log has the operation's value, or None.

        A mismatch of the key or the author is recorded as a problem.
        """
        version = self.by_value.get(operation.value)
        if version is None:
            return None
        if version.key != operation.key or version.author != operation.client:
            self.add_problem(operation, f"the log has another key or author, {version}")
        return version.revision


def reconcile(history: list[RecordedOp], versions: list[Version]) -> Reconciliation:
    """Compare the history with the log, and complete the writes with an unknown outcome."""
    log_index = _LogIndex(versions, history)
    acknowledged_ops = [
        _check_acknowledged(operation, log_index) for operation in history if operation.is_known
    ]
    unknown_ops = [operation for operation in history if not operation.is_known]
    applied_puts = [
        put
        for operation in unknown_ops
        if operation.op != "delete"
        for put in _resolve_put(operation, log_index)
    ]
    deletes = _resolve_deletes(
        [operation for operation in unknown_ops if operation.op == "delete"], log_index
    )
    requested_values = {operation.value for operation in history if operation.op in ("put", "cap")}
    for value in log_index.by_value.keys() - requested_values:
        log_index.problems.append(f"{value!r} is in the log, but was rejected or never requested")
    resolved_history = sorted(
        [*acknowledged_ops, *applied_puts, *deletes], key=lambda operation: operation.call_time
    )
    return Reconciliation(
        resolved_history, log_index.problems, len(unknown_ops), len(applied_puts) + len(deletes)
    )


def _check_acknowledged(operation: RecordedOp, log_index: _LogIndex) -> RecordedOp:
    """Check an acknowledged operation against the log, and return the operation."""
    if operation.op == "get":
        version = (
            log_index.by_value.get(operation.read_value)
            if operation.read_value is not None
            else None
        )
        if operation.read_value is not None and (
            version is None
            or (version.key, version.revision) != (operation.key, operation.revision)
        ):
            log_index.add_problem(operation, "a read returned what was not written there")
    elif operation.op == "delete":
        revisions = log_index.deletions[operation.client, operation.key]
        if operation.found and operation.revision not in revisions:
            log_index.add_problem(operation, "an acknowledged delete is not in the log")
        elif operation.found:
            revisions.remove(operation.revision)
    elif operation.ok and log_index.find_revision(operation) != operation.revision:
        log_index.add_problem(operation, "an acknowledged write is not in the log at its revision")
    elif not operation.ok and log_index.find_revision(operation) is not None:
        log_index.add_problem(operation, "a write whose condition failed is in the log")
    return operation


def _resolve_put(operation: RecordedOp, log_index: _LogIndex) -> list[RecordedOp]:
    """Return the put with its outcome filled in, or an empty list if it is not in the log.

    A read that observed the value before the put was sent is left to the linearizability checker.
    """
    revision = log_index.find_revision(operation)
    if revision is None:
        return []
    first_read_ns = log_index.first_read_ns.get(operation.value)
    return_ns = (
        first_read_ns
        if first_read_ns is not None and first_read_ns >= operation.call_time
        else None
    )
    return [operation._replace(revision=revision, return_time=return_ns)]


def _resolve_deletes(unknown_ops: list[RecordedOp], log_index: _LogIndex) -> list[RecordedOp]:
    """Return the deletes that may have been applied, because the log has an unexplained deletion.

    Deletes have no unique value to match them by, so their outcomes remain unknown.
    """
    request_counts = Counter((operation.client, operation.key) for operation in unknown_ops)
    for author_and_key, revisions in log_index.deletions.items():
        if len(revisions) > request_counts[author_and_key]:
            log_index.problems.append(
                f"deletions by {author_and_key} that no client requested: {revisions}"
            )
    return [
        operation
        for operation in unknown_ops
        if log_index.deletions[operation.client, operation.key]
    ]
