"""Salvages the data of a cluster that has permanently lost its quorum (`dkv recover`).

Each surviving data directory's whole log is applied to its state, and the most up-to-date state is
saved as a backup. This modifies the files, so it must be done on copies.

A running node must never do this, because the last entries of a log may be uncommitted. But among
the surviving logs, the one with the highest (last term, last index) contains every committed entry
that any of them contains (Raft paper §5.4.1). Entries that were only on the lost disks are gone,
and there is no way to know how many there were.

The backup is restored as a new cluster. Forcing a survivor to elect itself, as etcd's
`--force-new-cluster` does, would keep the cluster id, and so trust an old member that comes back.

Old copies of data directories must be recovered in the same way. Starting them is a *rollback*,
which reuses revisions and fencing tokens. That of one member goes undetected only if:

- No reachable member knows of the missing writes. One that returns with them exits with code 18.
- The copy lacks only about the last second before the leader failed.
- The copy lacks only a vote, so that the node could vote twice.
- The cluster has one member.

If all members are rolled back, dkv's clients notice when they reconnect, even if the cluster has
passed their revision again. `Cache` and `Discovery` warn, and are stale until they have reloaded.
But a bare revision does not say which history it came from, so these are not protected:

- The watches of etcd clients, and any watch that is started from an earlier `revision`. They wait
  for that revision, and miss the changes before it.
- An `expected` revision, a read at a revision, or a paginated read that spans the rollback.
- A watch that is resumed from a cursor that is more than 256 elections old.
- A recipe that has read its keys but does not watch them yet, if the cluster is back within the
  client's timeout.
- `Cache.wait_for_revision`, until the cache has reconnected. `Cache.sync` is safe.

If running machines are rolled back with their memory, the leader may go on without an election.
Clients then notice only if they reconnect before the log has regained its length.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from dkv._errors import Misconfigured
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.key_index import is_live
from dkv_actors.core.kv.reads.backup import backup_metadata
from dkv_actors.core.kv.revision_gaps import Gap
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.kv.store import STATE_COMMIT_BYTES
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.log_store import HardState
from dkv_actors.core.messages.entries import LogPosition, entry_bytes
from dkv_actors.core.messages.messages import CHUNK_BYTES
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.data_dir import open_state, read_hard_state
from dkv_actors.runtime.storage.errors import storage_errors
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.watermark import FileWatermarkStore
from dkv_actors.state_machine.state_check import load_state
from dkv_services.backup.file_format import header_from_metadata, save_backup


class Survivor(NamedTuple):
    """A summary of an intact data directory.

    Attributes:
        hard_state: The directory's hard state.
        cluster: The cluster id. Empty if the log ends before the bootstrap completed.
        last: The position of the last log entry.
        watermark: The committed index in the watermark file.
        committed: The last index that the node knew to be committed.
        applied: The state's applied index before the replay.
        revision: The revision after replaying the whole log.
        keys: The number of keys after the replay.
        checksums: Entry checksums by index, starting at the log's base (its last compacted entry).
        revisions: The revision after each entry, by index, starting at `applied`.
    """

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
        They therefore become a `Gap`.
        """
        recent = [revision for index, revision in self.revisions.items() if index >= self.committed]
        confirmed = min(recent, default=self.revision)
        return Gap(confirmed + 1, self.revision) if confirmed < self.revision else None


class Loss(NamedTuple):
    """What is lost by recovering from a directory that is not the most up to date.

    Attributes:
        common_index: The last entry that both directories contain.
        entries: The number of later entries in the most up-to-date directory.
        revisions: The number of revisions in those entries.
        divergent_entries: The number of entries that only the chosen directory contains.
    """

    common_index: int
    entries: int
    revisions: int
    divergent_entries: int


@contextmanager
def replay_directory(directory: Path) -> Iterator[tuple[Survivor, State]]:
    """Run the startup checks on a copy of a data directory, and apply the rest of its log.

    Yields:
        A summary of the directory, and its state, which is open until the context exits.

    Raises:
        FatalError: The files are corrupt or inconsistent, or cannot be read or written.
    """
    with storage_errors(directory), ExitStack() as exit_stack:
        yield _replay(directory, exit_stack)


def _replay(directory: Path, exit_stack: ExitStack) -> tuple[Survivor, State]:
    log_store = SqliteLogStore(directory / "log.db")
    watermark_store = FileWatermarkStore(directory / "watermark")
    exit_stack.callback(log_store.close)
    exit_stack.callback(watermark_store.close)
    hard_state = read_hard_state(directory, log_store)
    # There may be several state databases, for example after an interrupted snapshot transfer. If
    # there is none, one is created and marked with `disk_id`.
    store, others, _corrupt = open_state(directory, hard_state.disk_id)
    for state_store in (store, *others):
        # An orderly close would vacuum and checkpoint the file, which a copy does not need.
        exit_stack.callback(state_store.close, orderly=False)
    applied = store.meta().applied_index
    recovered = start_checks.verify(log_store, watermark_store, store.meta())
    state = State(store, StateLimits(), recovered.seed.cluster_id())
    run_to_completion(load_state(state))
    base = recovered.hard_state.base
    checksums = {base.index: base.checksum}
    for entry in log_store.entries(base.index + 1, recovered.last.index):
        checksums[entry.index] = entry.checksum
    revisions = _apply_log(state, log_store, recovered.last.index)
    survivor = Survivor(
        hard_state=recovered.hard_state,
        # Each bootstrap or restore creates a new incarnation, which has its own cluster id.
        cluster=state.incarnation.cluster_id if state.is_bootstrapped else b"",
        last=recovered.last,
        watermark=recovered.watermark.index,
        committed=recovered.start.commit_index,
        applied=applied,
        revision=state.revision,
        keys=sum(is_live(latest) for _key, latest in state.key_index.items()),
        checksums=checksums,
        revisions=revisions,
    )
    return survivor, state


def _apply_log(state: State, log_store: SqliteLogStore, last: int) -> dict[int, int]:
    """Apply the log through index `last`, and return the revision after each entry."""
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
    """Return the index of the survivor with the most up-to-date log.

    Raises:
        Misconfigured: The survivors belong to different clusters.
    """
    genesis_checksums = {survivor.hard_state.genesis_checksum for survivor in survivors}
    if len(genesis_checksums) > 1 or len({survivor.cluster for survivor in survivors} - {b""}) > 1:
        raise Misconfigured(
            "the directories belong to different clusters; check their cluster IDs with `dkv "
            "inspect`, and pass only directories from the same cluster"
        )
    last_positions = [(survivor.last.term, survivor.last.index) for survivor in survivors]
    return last_positions.index(max(last_positions))


def compute_loss(chosen: Survivor, best: Survivor) -> Loss:
    """Return what is lost by recovering from `chosen` instead of the most up-to-date survivor."""
    common_index = _last_common_index(chosen, best)
    common_revision = chosen.revisions.get(common_index, chosen.revision)
    return Loss(
        common_index=common_index,
        entries=best.last.index - common_index,
        revisions=max(best.revision - common_revision, 0),
        divergent_entries=chosen.last.index - common_index,
    )


def _last_common_index(chosen: Survivor, best: Survivor) -> int:
    last_index = min(chosen.last.index, best.last.index)
    for index in range(last_index, chosen.hard_state.base.index - 1, -1):
        if chosen.checksums[index] == best.checksums.get(index):
            return index
    return chosen.committed  # The matching entries have been trimmed from one of the logs.


# -- the backup ----------------------------------------------------------------------------------
def save(state: State, file: IO[bytes], timestamp_ms: int, unconfirmed: Gap | None = None) -> None:
    """Write the state as a backup.

    Args:
        state: The state from `replay_directory`.
        file: Where to write.
        timestamp_ms: The backup's timestamp in Unix milliseconds.
        unconfirmed: See `Survivor.unconfirmed`.

    Raises:
        Misconfigured: The node had not received any data.
    """
    if state.applied_index <= 1:  # An initial member creates entry 1 by itself.
        raise Misconfigured(
            "nothing to recover: this node never received any data from its cluster; use "
            "another member's data directory"
        )
    header = header_from_metadata(backup_metadata(state), timestamp_ms)
    if unconfirmed is not None:
        header = header._replace(gaps=(*header.gaps, unconfirmed))
    save_backup(file, header, _all_versions(state))


def _all_versions(state: State) -> Iterator[list[Version]]:
    after = 0
    while versions := state.store.scan(after, CHUNK_BYTES):
        after = versions[-1].id
        yield versions
