"""Mutants that break the download of full and incremental backups."""

from dkv.backup import download
from dkv.kv.reads import backup
from dkv_actors.state_machine.compactor import Compactor
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_backup_download as scenarios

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
        "slow_backup_starves",
        "A node deletes the versions that a backup needs while its client is uploading.",
        scenarios.slow_backup_survives_auto_compaction,
        (Edit(Compactor, "track_backup", "BACKUP_TIMEOUT_US", "TRANSFER_TIMEOUT_US"),),
    ),
)
