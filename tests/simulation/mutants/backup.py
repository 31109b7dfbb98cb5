"""Mutants that break the download of full and incremental backups."""

from dkv_actors.core.kv.reads import backup
from dkv_actors.state_machine.compactor import Compactor
from dkv_actors.state_machine.snapshot_receiver import SnapshotReceiver
from dkv_services.backup import download
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_backup_download as scenarios
from tests.simulation.scenarios import test_compaction, test_snapshots

BACKUP = (
    Mutant(
        "backup_ignores_compaction",
        "An incremental backup silently omits the versions that compaction has deleted.",
        scenarios.base_and_changes_equal_the_store,
        (Edit(backup, "_read_changes", "if is_compacted or", "if"),),
    ),
    Mutant(
        "backup_overruns_its_revision",
        "An incremental backup includes writes after the revision at which it claims to end.",
        scenarios.base_and_changes_equal_the_store,
        (Edit(backup, "_read_changes", "op.revision or state.revision", "state.revision"),),
    ),
    Mutant(
        "backup_trusts_partitioned_node",
        "The poll for changes is a serializable read.",
        scenarios.partitioned_leader_fails_the_poll,
        (Edit(download, "_request_changes", "Snapshot(", "Snapshot(serializable=True, "),),
    ),
    Mutant(
        "backup_splits_revision",
        "An incremental backup ends inside a revision.",
        scenarios.changes_end_with_the_revision_that_reaches_the_size,
        (Edit(download, "fetch_changes", "version.revision != versions[-1].revision", "True"),),
    ),
    Mutant(
        "backup_poll_prevents_purging",
        "Every poll for changes postpones the deletion of compacted versions.",
        scenarios.polling_does_not_prevent_purging,
        (Edit(Compactor, "track_backup", "op.since is not None", "False"),),
    ),
    Mutant(
        "backup_outlives_its_connection",
        "A node keeps compacted versions for a backup whose connection has closed.",
        scenarios.closed_connection_ends_its_backup,
        (Edit(Compactor, "drop_clients", "backup_id.client in clients", "False"),),
    ),
    Mutant(
        "backup_holds_unlimited_history",
        "A node keeps any number of compacted versions for a slow backup.",
        scenarios.backup_expires_when_space_is_short,
        (Edit(Compactor, "_evict_readers_if_space_is_short", "> 1", "> 1_000"),),
    ),
    Mutant(
        "expired_transfer_continues",
        "A member keeps receiving a snapshot from which the sender has purged versions.",
        test_snapshots.transfer_restarts_if_it_holds_back_too_much,
        (
            Edit(
                SnapshotReceiver,
                "_verify_and_store",
                "chunk.purged_id != self._sender_purged_id",
                "False",
            ),
        ),
    ),
    Mutant(
        "purging_falls_behind",
        "Purging keeps its slow pace however large its backlog is.",
        test_compaction.purging_keeps_up_with_writes,
        (Edit(Compactor, "_purge", "_BEHIND_BACKLOG", "1_000"),),
    ),
    Mutant(
        "writes_outrun_purging",
        "Entries are applied at full speed while purging is behind.",
        test_compaction.purging_keeps_up_with_writes,
        (Edit(Compactor, "claim_turn", "self._work_limit is None", "True"),),
    ),
    Mutant(
        "slow_backup_starves",
        "A node deletes the versions that a backup needs while its client is uploading.",
        scenarios.slow_backup_survives_auto_compaction,
        (Edit(Compactor, "track_backup", "BACKUP_TIMEOUT_US", "5 * SECOND"),),
    ),
)
