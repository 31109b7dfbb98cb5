"""Mutants of the hints with which followers tell the leader what their clients watch."""

from dkv_actors.core.cluster.watch_hints import WatchHints
from dkv_actors.core.raft import replication
from dkv_actors.core.raft.leader_state import SendSchedule
from dkv_actors.state_machine.watch_hints import HintMatcher, HintReporter
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_delayed_replication, test_watch_hints

WATCH_HINTS = (
    Mutant(
        "watched_entry_is_delayed",
        "A watching follower is sent the commit index at once, but not the entry.",
        test_watch_hints.only_watched_puts_are_expedited,
        (
            Edit(
                replication,
                "_send_updates",
                "released_index, priority.awaited_index",
                "released_index, 0",
            ),
        ),
    ),
    Mutant(
        "unwatched_put_is_expedited",
        "An idle watch makes its follower sync every put separately.",
        test_watch_hints.only_watched_puts_are_expedited,
        (Edit(HintMatcher, "match", "change.key in summary", "True"),),
    ),
    Mutant(
        "quiet_watch_loses_its_hint",
        "The first event after a long pause is late.",
        test_watch_hints.hint_lasts_as_long_as_the_watch,
        (Edit(HintReporter, "_rebuild_periodically", "self._list_ranges()", "[]"),),
    ),
    Mutant(
        "new_leader_lacks_watch_hints",
        "Events are late after a leader change.",
        test_watch_hints.new_leader_gets_hints_at_once,
        (Edit(WatchHints, "update", "raft.term != self._sent_term", "False"),),
    ),
    Mutant(
        "watch_hint_never_expires",
        "The leader keeps expediting for the watches that a member had before it restarted.",
        test_watch_hints.hint_of_restarted_member_expires,
        (Edit(WatchHints, "update", "raft.now.us >= received.expires_us", "False"),),
    ),
    Mutant(
        "batch_is_postponed_without_limit",
        "While writes keep coming, followers learn of them only with heartbeats.",
        test_delayed_replication.followers_apply_steady_writes_in_batches,
        (Edit(SendSchedule, "postpone_release", "self._latest_release_us", "NEVER_US"),),
    ),
    Mutant(
        "follower_applies_entries_singly",
        "The preferred follower applies each entry separately, although nobody waits for it.",
        test_delayed_replication.followers_apply_steady_writes_in_batches,
        (Edit(replication, "_choose_commit_index", "priority.in_write_quorum", "False"),),
    ),
)
