"""Mutants of the scheduled task: one for each of its guards."""

from dkv import lowlevel
from dkv._schedule_record import Record
from dkv.recipes import AsyncScheduledTask
from dkv.recipes._draining import AsyncDrainingRecipe
from dkv.recipes._scheduled_task.planner import Planner
from dkv.recipes._scheduled_task.record import RecordStore
from dkv.recipes._scheduled_task.task_log import TaskLog
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.recipes import schedule_scenarios as scenarios
from tests.simulation.recipes.cancellation import cancel_clients
from tests.simulation.recipes.faults import kill_clients, kill_leaders, pause_clients
from tests.simulation.recipes.matrix import FaultTest
from tests.simulation.recipes.scheduled_task import ScheduledTaskWorkload

SCHEDULED_TASK = (
    Mutant(
        "schedule_stops_in_an_outage",
        "A task stops when its requests time out.",
        FaultTest(ScheduledTaskWorkload, kill_leaders),
        (Edit(AsyncScheduledTask, "_follow_schedule", "not self._is_ready", "True"),),
    ),
    Mutant(
        "run_ignores_its_ttl",
        "A replica that dies in mid-run stops the task for an hour.",
        FaultTest(ScheduledTaskWorkload, kill_clients),
        (Edit(AsyncScheduledTask, "_compete", "self._ttl", "3_600"),),
    ),
    Mutant(
        "skipped_runs_are_not_recorded",
        "Missed runs disappear without a trace.",
        FaultTest(ScheduledTaskWorkload, pause_clients),
        (Edit(Planner, "_claim_scheduled_run", "due > first_missed", "False"),),
    ),
    Mutant(
        "close_abandons_its_run",
        "A closed task leaves its claim without an outcome.",
        FaultTest(ScheduledTaskWorkload, cancel_clients),
        (Edit(AsyncScheduledTask, "_compete", "await self._end_turn(turn)", "turn.cancel()"),),
    ),
    Mutant(
        "claim_ignores_a_newer_record",
        "A slow replica repeats a run that has just finished.",
        scenarios.racing_replicas_start_one_run_and_then_idle,
        (Edit(RecordStore, "write", "[*is_unchanged, *conditions]", "conditions"),),
    ),
    Mutant(
        "uncertain_claim_is_kept",
        "A run is lost with the response to its claim.",
        scenarios.claim_with_a_lost_response_is_given_back,
        (Edit(AsyncScheduledTask, "_advance", "except Uncertain", "except ()"),),
    ),
    Mutant(
        "late_claim_is_not_fenced",
        "A claim arrives after its replica has looked for it.",
        scenarios.claim_that_arrives_after_its_timeout_fails,
        (
            Edit(RecordStore, "finish", "stored.mod_revision != before_claim.mod_revision", "True"),
            # Any write also fences the claim, unless an earlier one of its session is pending.
            Edit(RecordStore, "finish", "if await self._kv.txn([is_as_claimed]", "if 0 and (0"),
        ),
    ),
    Mutant(
        "claim_needs_no_lock",
        "A replica starts a run after its lock was taken away.",
        scenarios.claim_that_outlives_its_lock_fails,
        (Edit(AsyncScheduledTask, "_advance", ", permit.held", ""),),
    ),
    Mutant(
        "run_starts_after_a_pause",
        "A replica starts a run although its lease has expired.",
        scenarios.replica_that_is_paused_after_its_claim_gives_it_back,
        (Edit(AsyncScheduledTask, "_call_function", "not permit.remaining or ", ""),),
    ),
    Mutant(
        "run_starts_after_close",
        "A replica starts a run while it shuts down.",
        scenarios.claim_is_given_back_at_close_and_can_be_skipped,
        (Edit(AsyncScheduledTask, "_call_function", " or self._is_stopping", ""),),
    ),
    Mutant(
        "released_run_is_skipped_forever",
        "A run that was given back and skipped stays due.",
        scenarios.claim_is_given_back_at_close_and_can_be_skipped,
        (Edit(Planner, "_unfinished_attempt", "record.skipped.last >= last.due", "False"),),
    ),
    Mutant(
        "schedule_begins_after_the_outage",
        "A new task loses the run that was due since its start.",
        scenarios.run_is_made_up_after_an_outage_since_the_start,
        (Edit(AsyncScheduledTask, "_store_schedule", "min(self._checked_at, now)", "now"),),
    ),
    Mutant(
        "all_missed_runs_are_made_up",
        "A task works through its whole backlog.",
        scenarios.only_the_latest_run_of_a_year_is_made_up,
        (
            Edit(
                Planner,
                "_claim_scheduled_run",
                "self.schedule.latest(first_missed, now)",
                "first_missed",
            ),
        ),
    ),
    Mutant(
        "max_delay_is_ignored",
        "A run starts too late.",
        scenarios.run_beyond_max_delay_is_skipped,
        (Edit(Planner, "_claim_scheduled_run", "self.max_delay_s", "1e9"),),
    ),
    Mutant(
        "record_quotes_the_exception",
        "The record reveals an exception's message.",
        scenarios.failed_run_is_retried_up_to_max_attempts,
        (Edit(AsyncScheduledTask, "_call_function", "type(error).__name__", "str(error)"),),
    ),
    Mutant(
        "retry_delay_is_ignored",
        "A failed run is retried at once.",
        scenarios.failed_run_is_retried_up_to_max_attempts,
        (Edit(Planner, "_next_start", "seconds=self.retry_delay_s", "seconds=0"),),
    ),
    Mutant(
        "retry_displaces_the_next_run",
        "Retries continue when the next run is due.",
        scenarios.retries_end_when_the_next_run_is_due,
        (Edit(Planner, "_claim_scheduled_run", "now < record.next_due", "True"),),
    ),
    Mutant(
        "claim_hides_a_failure",
        "A job that always fails looks healthy while it runs.",
        scenarios.failure_is_remembered_until_an_attempt_succeeds,
        (Edit(Record, "with_claim", ", previous_failure=self.latest_failure", ""),),
    ),
    Mutant(
        "any_outcome_clears_a_failure",
        "A claim that is given back ends the alarm.",
        scenarios.failure_is_remembered_until_an_attempt_succeeds,
        (Edit(Record, "with_outcome", 'attempt.outcome == "succeeded"', "True"),),
    ),
    Mutant(
        "claim_needs_no_slot",
        "A replica claims a run that it cannot start.",
        scenarios.task_that_waits_for_its_slot_leaves_the_run_to_others,
        (Edit(AsyncScheduledTask, "_take_slot", "self._slots is None", "True"),),
    ),
    Mutant(
        "wait_for_the_slot_is_a_delay",
        "A run is skipped because other tasks were due at the same time.",
        scenarios.wait_for_the_slot_does_not_count_as_a_delay,
        (Edit(Planner, "_claim_scheduled_run", "now - waited", "now"),),
    ),
    Mutant(
        "slot_waits_for_another_replica",
        "Another replica's hung run stops all tasks of this one.",
        scenarios.slot_is_held_only_for_the_claim_and_the_function,
        (
            Edit(
                AsyncScheduledTask,
                "_run_when_free",
                "if stored.holder:",
                "if stored.holder and not await self._take_slot(record):",
            ),
        ),
    ),
    Mutant(
        "slot_waits_for_the_outcome",
        "An outcome that cannot be recorded stops the other tasks.",
        scenarios.slot_is_held_only_for_the_claim_and_the_function,
        (Edit(AsyncScheduledTask, "_attempt", "self._leave_slot()", "pass"),),
    ),
    Mutant(
        "failing_task_takes_the_healthy_slot",
        "Tasks that keep failing slowly stop the others.",
        scenarios.task_that_was_interrupted_leaves_the_healthy_slot_free,
        (Edit(AsyncScheduledTask, "_take_slot", "record.latest_failure", "False"),),
    ),
    Mutant(
        "run_gets_an_extra_attempt",
        "A run starts twice by default.",
        scenarios.death_in_mid_run_is_recorded,
        (Edit(Planner, "_unfinished_attempt", "< self.max_attempts", "<= self.max_attempts"),),
    ),
    Mutant(
        "successful_run_is_retried",
        "A run uses all its attempts.",
        scenarios.death_in_mid_run_is_retried,
        (Edit(Planner, "_unfinished_attempt", 'last.outcome == "succeeded"', "False"),),
    ),
    Mutant(
        "shutdown_timeout_is_ignored",
        "A deployment stops a run at once.",
        scenarios.close_gives_the_run_its_shutdown_timeout,
        (Edit(AsyncDrainingRecipe, "_drain", "self._shutdown_timeout", "0"),),
    ),
    Mutant(
        "close_cuts_off_a_long_run",
        "A deployment stops a run after a few seconds.",
        scenarios.close_lets_a_long_run_finish_under_its_lock,
        (Edit(AsyncDrainingRecipe, "_drain", "self._shutdown_timeout", "5"),),
    ),
    Mutant(
        "cancelled_close_leaves_the_run",
        "Nothing can stop the run of a closing task.",
        scenarios.cancelled_close_stops_the_run,
        (Edit(AsyncDrainingRecipe, "_end_work", "not self._end_reason.done()", "False"),),
    ),
    Mutant(
        "run_outlasts_its_lease",
        "The function is not stopped when the lease is lost.",
        scenarios.lost_lease_stops_the_function_and_spares_the_retry,
        (Edit(AsyncScheduledTask, "_attempt", "[call, loss]", "[call]"),),
    ),
    Mutant(
        "late_outcome_overwrites_a_claim",
        "A replica records its outcome over a later attempt.",
        scenarios.lost_lease_stops_the_function_and_spares_the_retry,
        (Edit(RecordStore, "finish", "recorded.has_same_claim(attempt)", "True"),),
    ),
    Mutant(
        "outcome_is_tried_once",
        "A run that has finished during an outage is repeated.",
        scenarios.outcome_is_recorded_after_an_outage,
        (Edit(AsyncScheduledTask, "_record_outcome", "await pause.after(error)", "return"),),
    ),
    Mutant(
        "close_waits_out_the_outage",
        "A task cannot be closed while dkv is down.",
        scenarios.close_tries_to_record_for_one_timeout,
        (Edit(AsyncScheduledTask, "_end_turn", "self._kv.timeout", "20"),),
    ),
    Mutant(
        "start_waits_for_a_run",
        "A changed schedule cannot start during a long run.",
        scenarios.next_run_waits_for_a_long_one_but_a_start_does_not,
        (Edit(AsyncScheduledTask, "_start_turn", "START_LOCK", "RUN_LOCK"),),
    ),
    Mutant(
        "hung_run_warns_once",
        "A schedule stops after a single warning.",
        scenarios.hung_run_is_reported_once_a_minute,
        (Edit(TaskLog, "warn_if_overdue", "_WARNING_INTERVAL_S", "1e6"),),
    ),
    Mutant(
        "rival_schedule_is_forgotten",
        "Replicas disagree for good, without a warning.",
        scenarios.replicas_that_keep_disagreeing_name_both_schedules,
        (Edit(AsyncScheduledTask, "_step", "self._log.warn_of_rival_schedule(record)", "pass"),),
    ),
    Mutant(
        "changed_schedule_is_backdated",
        "A run from before a change is made up.",
        scenarios.changed_schedule_makes_nothing_up,
        (Edit(Planner, "adopt", ", since=since", ""),),
    ),
    Mutant(
        "earlier_schedule_is_retried",
        "A run that failed before a change is retried.",
        scenarios.changed_schedule_makes_nothing_up,
        (Edit(Planner, "_unfinished_attempt", "last.due < record.since", "False"),),
    ),
    Mutant(
        "other_schedule_resets_this_one",
        "A replica loses its runs while another version is up.",
        scenarios.each_replica_follows_its_own_schedule,
        (Edit(AsyncScheduledTask, "_step", "since=self._handled_until", "since=now"),),
    ),
    Mutant(
        "clock_is_not_compared",
        "A replica whose clock is ahead stops all others.",
        scenarios.clock_that_is_ahead_records_nothing,
        (
            Edit(
                AsyncScheduledTask,
                "_try_turn",
                "from_unix_ms(own_key.timestamp_ms)",
                "asked_at",
            ),
        ),
    ),
    Mutant(
        "clock_is_compared_too_early",
        "A step forward just after the comparison is recorded.",
        scenarios.clock_that_steps_under_the_lock_claims_nothing,
        (Edit(AsyncScheduledTask, "_try_turn", "now <= locked_at + _MAX_CLOCK_LEAD", "True"),),
    ),
    Mutant(
        "run_starts_before_it_is_due",
        "A step back under the lock is ignored.",
        scenarios.clock_that_steps_under_the_lock_claims_nothing,
        (
            Edit(
                Planner,
                "advance",
                "now < self._next_start(record, now)",
                "False",
            ),
        ),
    ),
    Mutant(
        "wait_ignores_a_suspend",
        "A run is late by as long as its host has slept.",
        scenarios.wait_follows_the_wall_clock,
        (Edit(lowlevel, "sleep_step", "clock.max_sleep_s", "1e9"),),
    ),
    Mutant(
        "damaged_record_is_overwritten",
        "A task destroys another program's key.",
        scenarios.damaged_record_is_reported_and_kept,
        (
            Edit(
                RecordStore,
                "read",
                "raise Invalid(",
                "return StoredRecord(None, item.mod_revision, 0); raise Invalid(",
            ),
        ),
    ),
    Mutant(
        "deleted_record_repeats_a_run",
        "A new record begins at the replica's start.",
        scenarios.deleted_record_repeats_no_run,
        (Edit(AsyncScheduledTask, "_step", "self._checked_at = now", "pass"),),
    ),
)
