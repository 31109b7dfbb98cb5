"""Mutants of the quota, the history's bounds, and the readers that hold back purging."""

from dkv_actors.core.kv import quota
from dkv_actors.core.kv.keys import Keys
from dkv_actors.state_machine.compactor import Compactor
from tests.simulation.mutants import Edit, Mutant
from tests.support.simulator import fault_profiles

_TARGET = "compaction_target(usage, limits)"

PRODUCTION = (
    Mutant(
        "quota_counts_unpurged_history",
        "The quota counts the versions that a backup holds back, so a dead backup stops puts.",
        fault_profiles.READERS_UNDER_QUOTA,
        (
            Edit(
                quota,
                "admit_below_quota",
                "state.keys.usage.live_bytes",
                "(u := state.keys.usage).live_bytes + u.unpurged_bytes - u.history_bytes",
            ),
        ),
    ),
    Mutant(
        "quota_discards_history",
        "Reaching the quota compacts everything, which leaves a gap in a healthy backup.",
        fault_profiles.BACKLOG,
        (
            Edit(
                Compactor,
                "compaction_requests",
                _TARGET,
                "s.revision if (s := self._runner.state).keys.usage.live_bytes"
                f" >= self._limits.quota else {_TARGET}",
            ),
        ),
    ),
    Mutant(
        "quota_blocks_workers",
        "At the quota, no job can be claimed, so a full queue is never drained.",
        fault_profiles.BACKLOG,
        (Edit(quota, "enforce_quota", "growth > MAX_CLAIM_BYTES", "True"),),
    ),
    Mutant(
        "quota_ignores_transactions",
        "Transactions add data beyond the quota.",
        fault_profiles.BACKLOG,
        (Edit(quota, "enforce_quota", "growth <= 0", "True"),),
    ),
    Mutant(
        "history_bounded_by_revisions",
        "The history's bound counts revisions, so batches of deleted keys fill the memory.",
        fault_profiles.KEY_CHURN,
        (
            Edit(
                Compactor,
                "compaction_requests",
                _TARGET,
                "max(self._runner.state.revision - self._limits.history_versions, 0) or None",
            ),
        ),
    ),
    Mutant(
        "purged_keys_stay_in_memory",
        "Purging a tombstone leaves its key in one of the indexes.",
        fault_profiles.KEY_CHURN,
        (Edit(Keys, "purge_tombstone", "self.deleted.remove(key)", "pass"),),
    ),
    Mutant(
        "reader_holds_unbounded_history",
        "A stalled backup holds back purging, however much is written meanwhile.",
        fault_profiles.READERS_UNDER_QUOTA,
        (
            Edit(
                Compactor,
                "_evict_readers_if_space_is_short",
                "purge_backlog(usage, self._limits) > 1",
                "False",
            ),
        ),
    ),
    Mutant(
        "reader_fills_disk",
        "A stalled backup keeps its snapshot on a full disk, so writers wait for it.",
        fault_profiles.READERS_ON_SMALL_DISK,
        (
            Edit(
                Compactor,
                "_evict_readers_if_space_is_short",
                "self._stores.has_space_for(held_bytes)",
                "True",
            ),
        ),
    ),
    Mutant(
        "killed_reader_keeps_snapshot",
        "A backup still holds back purging after its connection has closed.",
        fault_profiles.READERS_UNDER_QUOTA,
        (Edit(Compactor, "drop_clients", "backup_id.client in clients", "False"),),
    ),
)
