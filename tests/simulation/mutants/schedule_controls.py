"""Mutants of pauses, of triggered runs, and of what the tasks of Celery beat share."""

from dkv._schedule_record import Record
from dkv.recipes import AsyncScheduleControl, AsyncScheduledTask
from dkv.recipes._scheduled_task import planner, record
from dkv.recipes._scheduled_task.changes import ChangeFeed
from dkv.recipes._scheduled_task.planner import Planner
from dkv.recipes._scheduled_task.record import RecordStore
from dkv.recipes._scheduled_task.slots import Slot, SlotPlace, _SlotBatch
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.recipes import schedule_control_scenarios as scenarios
from tests.simulation.recipes.cancellation import cancel_clients
from tests.simulation.recipes.faults import kill_clients, kill_leaders, pause_clients
from tests.simulation.recipes.matrix import FaultTest
from tests.simulation.recipes.schedule_controls import ScheduleControlWorkload

SCHEDULE_CONTROLS = (
    Mutant(
        "request_stays_open",
        "A triggered run starts again and again.",
        scenarios.request_that_outlives_its_requester_gets_one_run,
        (Edit(RecordStore, "_is_open_request", " and not item.value", ""),),
    ),
    Mutant(
        "finished_trigger_is_repeated",
        "A triggered run that has ended gets another attempt.",
        FaultTest(ScheduleControlWorkload, kill_leaders),
        (Edit(planner, "_released_trigger", '== "released"', '!= "running"'),),
    ),
    Mutant(
        "triggered_run_moves_the_due_time",
        "A triggered run takes the place of a scheduled one.",
        FaultTest(ScheduleControlWorkload, kill_clients),
        (Edit(Record, "_with_attempt", "triggered_run=", "last_run=attempt, triggered_run="),),
    ),
    Mutant(
        "schedule_ignores_its_pause",
        "Runs start during a pause.",
        FaultTest(ScheduleControlWorkload, pause_clients),
        (Edit(planner.Controls, "active_pause", "self.pauses[-1].is_active(now)", "False"),),
    ),
    Mutant(
        "paused_run_is_made_up",
        "A run that was due during a pause starts after it.",
        FaultTest(ScheduleControlWorkload, pause_clients),
        (Edit(Planner, "_omit_paused_runs", "in controls.pauses", "in ()"),),
    ),
    Mutant(
        "cancelled_request_stays",
        "A requester that was cancelled leaves its request behind.",
        FaultTest(ScheduleControlWorkload, cancel_clients),
        (
            Edit(
                AsyncScheduleControl,
                "run",
                "async with self._kv.lease(_REQUEST_TTL_S) as lease:",
                "if lease := await self._kv.lease(_REQUEST_TTL_S):",
            ),
        ),
    ),
    Mutant(
        "claim_ignores_a_new_pause",
        "A run starts after `pause` has returned.",
        scenarios.pause_overtakes_a_claim_that_is_on_its_way,
        (
            Edit(
                RecordStore, "write", "is_unchanged.append(self.has_same_controls(stored))", "pass"
            ),
        ),
    ),
    Mutant(
        "end_of_a_pause_is_not_recorded",
        "A job looks overdue from the end of its pause until its next run.",
        scenarios.timed_pause_ends_by_itself_and_costs_nothing,
        (Edit(Planner, "wake_time", "return pause.until", "return None"),),
    ),
    Mutant(
        "resume_wakes_nobody",
        "A replica sleeps through the end of an endless pause.",
        scenarios.resume_wakes_the_replicas_and_makes_nothing_up,
        (Edit(ChangeFeed, "_dispatch", "is_control=is_control", "is_control=False"),),
    ),
    Mutant(
        "gap_in_the_watch_is_ignored",
        "A replica misses a change that was compacted.",
        scenarios.change_that_the_watch_has_missed_is_noticed,
        (Edit(ChangeFeed, "_watch", "self._tasks.values()", "()"),),
    ),
    Mutant(
        "short_pause_cancels_a_retry",
        "A pause in which no run was due loses the work that it has held up.",
        scenarios.pause_without_a_run_only_holds_up_a_retry,
        (Edit(Planner, "_omit_paused_runs", ">= pause.until", "< record.since"),),
    ),
    Mutant(
        "pause_hides_a_missed_run",
        "A run from before a pause disappears without a trace.",
        scenarios.run_that_was_missed_before_a_pause_is_skipped,
        (Edit(Planner, "_omit_paused_runs", "first <= before", "False"),),
    ),
    Mutant(
        "second_pause_erases_the_first",
        "A run of an earlier pause is made up.",
        scenarios.pauses_that_no_replica_has_seen_are_kept_until_one_has,
        (Edit(AsyncScheduleControl, "_write_pause", " if item not in needed", ""),),
    ),
    Mutant(
        "request_waits_for_the_pause",
        "A paused job cannot be triggered.",
        scenarios.triggered_run_works_during_a_pause_and_ends_an_alarm,
        (Edit(Planner, "wake_time", " or controls.request", ""),),
    ),
    Mutant(
        "request_times_out_behind_a_run",
        "A job cannot be triggered during a long run.",
        scenarios.request_waits_for_a_long_run_and_goes_before_the_overdue_one,
        (Edit(AsyncScheduleControl, "_wait_for_earlier_holder", "< revision", "< 0"),),
    ),
    Mutant(
        "withdrawn_request_is_taken_up",
        "A run starts although its command has failed.",
        scenarios.withdrawal_overtakes_a_claim_that_is_on_its_way,
        (
            Edit(RecordStore, "write", "== request.mod_revision", "> -1"),
            Edit(RecordStore, "write", ", lease=request.lease", ""),
        ),
    ),
    Mutant(
        "copied_request_is_taken_up",
        "Copying a prefix runs its jobs.",
        scenarios.copy_of_a_request_starts_nothing,
        (Edit(RecordStore, "_is_open_request", " and bool(item.lease)", ""),),
    ),
    Mutant(
        "released_trigger_is_lost",
        "A request was taken up, and its function is never called.",
        scenarios.triggered_run_that_is_given_back_starts_on_another_replica,
        (Edit(planner, "_released_trigger", 'run.outcome == "released"', "False"),),
    ),
    Mutant(
        "released_trigger_answers_another_request",
        "Two requests get one run.",
        scenarios.triggered_run_that_is_given_back_starts_on_another_replica,
        (Edit(record, "_find_new_trigger", 'earlier.outcome == "released"', "False"),),
    ),
    Mutant(
        "batch_calls_at_once",
        "The tasks of a batch claim runs that they cannot start.",
        scenarios.burst_takes_little_more_than_one_log_entry_a_run,
        (Edit(_SlotBatch, "wait_to_call", "return await future", "return True"),),
    ),
    Mutant(
        "batch_releases_its_locks_one_by_one",
        "A burst takes twice as many log entries.",
        scenarios.burst_takes_little_more_than_one_log_entry_a_run,
        (Edit(SlotPlace, "wait_for_batch", "await self._batch.is_over.wait()", "pass"),),
    ),
    Mutant(
        "finished_run_is_locked_again",
        "Each beat takes the lock of every entry.",
        scenarios.slower_beat_leaves_alone_what_the_other_has_sent,
        (
            Edit(
                AsyncScheduledTask,
                "_run_when_free",
                "not self._changes.has_changed_since(stored.store_revision)",
                "True",
            ),
        ),
    ),
    Mutant(
        "hung_send_keeps_its_batch",
        "A hung send keeps other beats from sending.",
        scenarios.hung_send_leaves_the_rest_of_its_batch_to_another_beat,
        (Edit(_SlotBatch, "_choose_caller", "_SLOW_CALL_S", "1e6"),),
    ),
    Mutant(
        "slow_sends_get_batches",
        "Each slow send takes a batch of locks in vain.",
        scenarios.slow_sends_take_their_locks_one_at_a_time,
        (Edit(Slot, "_admit_batch", "self._batch.is_slow", "False"),),
    ),
)
