"""Mutants that let a client continue from a revision that was lost by restoring a backup.

A restore advances the revision past any that the old cluster could have issued. The size of the
jump depends on the time of the restore.
"""

from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.reads.watch_poll import WatchPoll
from dkv_services.restore import new_directory
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.lost_revisions import check_lost_revisions

LOST_REVISIONS = (
    Mutant(
        "watch_from_lost_revision",
        "A watch may begin inside a gap, so its client keeps data that a restore has lost.",
        check_lost_revisions,
        (Edit(WatchPoll, "_check_not_lost", "first_revision != start", "False"),),
    ),
    Mutant(
        "jump_ignores_the_time",
        "Every restore of a backup jumps equally far, so fencing tokens repeat.",
        check_lost_revisions,
        (Edit(Applier, "_finalize_restore", "entry.timestamp_ms", "0"),),
    ),
    Mutant(
        "restore_forgets_earlier_gaps",
        "A restore keeps only its own gap, so revisions that an earlier one lost are accepted.",
        check_lost_revisions,
        (Edit(new_directory, "_provisional_gaps", "*summary.gaps, jump", "jump,"),),
    ),
)
