"""Saves the data of a cluster that has lost its majority for good (`dkv recover`).

It applies the whole log of each remaining data directory to its state, finds the directory that has
the most, and writes its state as a backup. It changes the files, so it must work on copies.

A running node must not do this, because the last entries of a log may never have been committed.
But acknowledged entries are in the logs of a majority. So among the remaining logs, the one with
the highest (last term, last index) has every acknowledged entry that any of them has (§5.4.1). What
only the lost disks had is gone, and nobody can say how much that is.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from dkv.backup.file_format import origin_of, save_backup
from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.kv.apply import Applier
from dkv.kv.key_index import is_live
from dkv.kv.reads.backup import backup_metadata
from dkv.kv.revision_gaps import Gap, genesis_gaps
from dkv.kv.state import State
from dkv.kv.steps import run_to_completion
from dkv.kv.store import STATE_COMMIT_BYTES
from dkv.kv.version import Version
from dkv.messages.entries import LogPosition, entry_bytes
from dkv.messages.messages import CHUNK_BYTES
from dkv_actors.state_machine.state_check import check_store
from dkv_actors.storage import start_checks
from dkv_actors.storage.data_dir import open_state
from dkv_actors.storage.interfaces import HardState
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.sqlite import storage_error
from dkv_actors.storage.watermark import FileWatermarkStore


class Survivor(NamedTuple):
    """The content of an intact directory. `committed` is the last entry that it knows to be
    committed; `applied` is the last one that its state had. `revision` and `keys` are those after
    the whole log was applied. `checksums` has checksums by index, from the base on; `revisions` has
    revisions by index, from `applied` on. `cluster` is the cluster's id; empty if the log ends
    before it is known."""

    hard_state: HardState
    cluster: bytes
    last: LogPosition
    watermark: int
    committed: int
    applied: int
    revision: int
    keys: int
    checksums: dict[int, bytes]
    revisions: dict[int, int]

    @property
    def unconfirmed_entries(self) -> int:
        """The number of entries at the end that this node did not know to be committed."""
        return self.last.index - self.committed

    @property
    def unconfirmed(self) -> Gap | None:
        """The revisions of the entries that this node did not know to be committed.

        A later leader may have used the same revisions for other writes, which clients have seen.
        """
        # The first one is not always the lowest: OPENED may lower a provisional revision.
        recent = [revision for index, revision in self.revisions.items() if index >= self.committed]
        confirmed = min(recent, default=self.revision)
        return Gap(confirmed + 1, self.revision) if confirmed < self.revision else None


class Loss(NamedTuple):
    """What is lost if another directory is chosen than the one that has the most.

    `shared` is the last entry that both have. `entries` and `revisions` count what only the better
    one has after that; `strange` counts the entries that only the chosen one has."""

    common_index: int
    entries: int
    revisions: int
    divergent_entries: int


@contextmanager
def replay_directory(directory: Path) -> Iterator[tuple[Survivor, State]]:
    """Check a copy of a data directory as a start does, and apply the rest of its log. Raises
    `Fault` if its files do not fit together."""
    try:
        with ExitStack() as opened:
            yield _bring_forward(directory, opened)
    except SqliteLogStore.errors as error:
        raise storage_error(directory, error) from error


def _bring_forward(directory: Path, opened: ExitStack) -> tuple[Survivor, State]:
    log_store = SqliteLogStore(directory / "log.db")
    watermark_store = FileWatermarkStore(directory / "watermark")
    opened.callback(log_store.close)
    opened.callback(watermark_store.close)
    hard = log_store.hard_state()
    if hard is None:
        message = "this directory has no data, because its creation was never finished"
        raise FatalError(ExitCode.STORAGE_FAULT, message)
    store, others, _damaged = open_state(directory, hard.disk_id)
    for each in (store, *others):
        opened.callback(each.close, orderly=False)
    applied = store.meta().applied_index
    found = start_checks.verify(log_store, watermark_store, store.meta())
    state = State(store, found.limits, found.seed.cluster_id(), gaps=genesis_gaps(found.seed))
    if not state.is_loaded:
        run_to_completion(check_store(store, state.keys))
    base = found.hard_state.base
    checksums = {base.index: base.checksum}
    checksums |= {e.index: e.checksum for e in log_store.entries(base.index + 1, found.last.index)}
    revisions = _apply(state, log_store, found.last.index)
    survivor = Survivor(
        found.hard_state,
        state.incarnation.cluster if state.is_bootstrapped else b"",
        found.last,
        found.watermark.index,
        found.start.commit_index,
        applied,
        state.revision,
        sum(is_live(latest) for _key, latest in state.key_index.items()),
        checksums,
        revisions,
    )
    return survivor, state


def _apply(state: State, log_store: SqliteLogStore, last: int) -> dict[int, int]:
    size = 0
    revisions = {state.applied_index: state.revision}
    for entry in log_store.entries(state.applied_index + 1, last):
        Applier(state).apply(entry)
        revisions[entry.index] = state.revision
        size += entry_bytes(entry)
        if size >= STATE_COMMIT_BYTES:
            size = 0
            state.commit()
    state.commit()
    state.store.poll_commit(wait=True)
    return revisions


# -- comparison ----------------------------------------------------------------------------------
def most_up_to_date(survivors: Sequence[Survivor]) -> int:
    """The position of the survivor that has the most. Raises `Misconfigured` if they belong to
    different clusters."""
    founded = {survivor.hard_state.genesis_checksum for survivor in survivors}
    if len(founded) > 1 or len({survivor.cluster for survivor in survivors} - {b""}) > 1:
        raise Misconfigured(
            "the directories belong to different clusters (`dkv inspect` shows the cluster id of "
            "each): name those of one cluster"
        )
    lasts = [(survivor.last.term, survivor.last.index) for survivor in survivors]
    return lasts.index(max(lasts))


def compute_loss(chosen: Survivor, best: Survivor) -> Loss:
    end = min(chosen.last.index, best.last.index)
    shared = next(
        (
            i
            for i in range(end, chosen.hard_state.base.index - 1, -1)
            if _both_hold(i, chosen, best)
        ),
        chosen.committed,
    )
    revision = chosen.revisions.get(shared, chosen.revision)
    return Loss(
        shared,
        best.last.index - shared,
        max(best.revision - revision, 0),
        chosen.last.index - shared,
    )


def _both_hold(index: int, one: Survivor, other: Survivor) -> bool:
    return index in other.checksums and one.checksums[index] == other.checksums[index]


# -- the backup ----------------------------------------------------------------------------------
def save(state: State, file: IO[bytes], wall: int, unconfirmed: Gap | None = None) -> None:
    """Write the whole store as a backup; `wall` as in `Origin`, `unconfirmed` as in `Survivor`.
    Raises `Misconfigured` if the node had never received anything."""
    if not state.applied_index:
        raise Misconfigured(
            "this node had joined and not received any data yet, so there is nothing to save. Use "
            "another directory"
        )
    origin = origin_of(backup_metadata(state), wall)
    if unconfirmed is not None:
        origin = origin._replace(gaps=(*origin.gaps, unconfirmed))
    save_backup(file, origin, _all_versions(state))


def _all_versions(state: State) -> Iterator[list[Version]]:
    after = 0
    while versions := state.store.scan(after, CHUNK_BYTES):
        after = versions[-1].id
        yield versions
