"""Mutants of the work queue's delays, pauses, unique names, cancellation and dead letters."""

from dkv.recipes import AsyncWorker
from dkv.recipes._draining import AsyncDrainingRecipe
from dkv.recipes._work_queue import dead_letters, producer, reason
from dkv.recipes._work_queue.admin import cancel, locate
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys
from dkv.recipes._work_queue.worker import idle
from dkv.recipes._work_queue.worker.claim import Claim
from dkv.recipes._work_queue.worker.claim_lease import ClaimLease
from dkv.recipes._work_queue.worker.clock import QueueClock
from dkv.recipes._work_queue.worker.exchange import JobExchange
from dkv.recipes._work_queue.worker.source import JobSource
from dkv.recipes._work_queue.worker.taker import Taker
from dkv_actors.core.kv.take import KeyChooser
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.recipes import queue_closing, queue_options, queue_timing

QUEUE_OPTIONS = (
    Mutant(
        "idle_worker_keeps_its_lease",
        "A worker renews the lease of its last claims forever.",
        queue_timing.check_idle_workers_write_nothing,
        (Edit(ClaimLease, "_close_if_unused", "self.close()", "pass"),),
    ),
    Mutant(
        "idle_worker_polls",
        "A worker that waits for a due time asks the cluster every second.",
        queue_timing.check_idle_workers_sleep_until_a_job_is_due,
        (Edit(idle, "_wait_for_change", "any(", "not events or any("),),
    ),
    Mutant(
        "delayed_job_wakes_the_worker",
        "A worker asks for jobs whenever one is added, even if that is not due.",
        queue_timing.check_idle_workers_sleep_until_a_job_is_due,
        (Edit(idle, "_list_offers", "job.due_ms", "None"),),
    ),
    Mutant(
        "new_job_wakes_all_workers",
        "Idle workers do not wait in line.",
        queue_timing.check_new_job_wakes_one_idle_worker,
        (Edit(idle, "_may_hold_lock", "return", "return False and"),),
    ),
    Mutant(
        "worker_sleeps_past_a_due_time",
        "An idle worker does not wake for the delayed job that its last take has seen.",
        queue_timing.check_idle_workers_sleep_until_a_job_is_due,
        (Edit(idle, "_wait_for_change", "outlook.wake_at", "math.inf"),),
    ),
    Mutant(
        "worker_sleeps_past_an_earlier_job",
        "An idle worker waits for the due time of the newest job, and not of the earliest.",
        queue_timing.check_delayed_jobs_start_when_they_are_due,
        (Edit(idle, "_wait_for_change", "min(wake_at,", "min(math.inf,"),),
    ),
    Mutant(
        "delayed_job_starts_early",
        "A busy worker takes jobs that are almost due.",
        queue_timing.check_busy_worker_takes_no_job_early,
        (Edit(Taker, "_send", "local_ms()", "local_ms() + 100"),),
    ),
    Mutant(
        "retry_ignores_its_delay",
        "A failed job is available at once.",
        queue_timing.check_delayed_jobs_and_retries_hold_no_lease,
        (Edit(Claim, "_move_to_back", "if delay else", "if False else"),),
    ),
    Mutant(
        "due_jobs_starve",
        "Waiting jobs always go first.",
        queue_timing.check_due_and_waiting_jobs_take_turns,
        (Edit(JobSource, "build_takes", "self._is_due_first", "False"),),
    ),
    Mutant(
        "waiting_jobs_starve",
        "Due jobs always go first.",
        queue_timing.check_due_and_waiting_jobs_take_turns,
        (Edit(JobSource, "build_takes", "self._is_due_first", "True"),),
    ),
    Mutant(
        "retry_keeps_its_place",
        "A job that is retried without a delay blocks those behind it.",
        queue_timing.check_retry_without_a_delay_goes_to_the_back,
        (Edit(Claim, "_move_to_back", "self.revision", "0"),),
    ),
    Mutant(
        "busy_worker_ignores_a_pause",
        "A take does not check that the pause is as its worker has last seen it.",
        queue_timing.check_pause_stops_a_busy_worker,
        (Edit(Taker, "_send", "*[source.has_same_pause for source in self.sources]", ""),),
    ),
    Mutant(
        "known_pause_stops_no_exchange",
        "A worker that has seen a pause still takes the successors of its jobs.",
        queue_timing.check_pause_stops_a_busy_worker,
        (
            Edit(JobExchange, "_send", "not self._taker.is_paused", "True"),
            Edit(Taker, "_send", "if not source.is_paused", ""),
        ),
    ),
    Mutant(
        "paused_worker_misses_the_resumption",
        "A worker does not notice that its pause has changed.",
        queue_timing.check_pause_can_be_changed,
        (Edit(idle, "_wait_for_change", "event.key == keys.pause", "False"),),
    ),
    Mutant(
        "paused_worker_follows_new_jobs",
        "Each job that is added during a pause wakes the workers.",
        queue_timing.check_paused_workers_ignore_new_jobs,
        (Edit(idle, "_wait_for_change", "keys.pause if outlook.is_paused", "keys.pause if False"),),
    ),
    Mutant(
        "timed_pause_never_ends",
        "A worker waits for a write, although a timed pause ends without one.",
        queue_timing.check_paused_workers_ignore_new_jobs,
        (Edit(JobSource, "describe_pause", "if has_end", "if False"),),
    ),
    Mutant(
        "fast_clock_ends_a_pause",
        "A worker whose clock is far ahead takes jobs during a timed pause.",
        queue_timing.check_wrong_clock_does_not_move_the_end_of_a_pause,
        (Edit(JobSource, "build_takes", "self._pause_end_ms", "0"),),
    ),
    Mutant(
        "slow_clock_prolongs_a_pause",
        "A paused worker holds the idle lock, although nothing has checked its clock.",
        queue_timing.check_wrong_clock_does_not_move_the_end_of_a_pause,
        (Edit(idle, "_may_hold_lock", "not source.is_paused", "True"),),
    ),
    Mutant(
        "fast_clock_takes_delayed_jobs",
        "A take trusts the worker's clock.",
        queue_timing.check_clock_far_ahead_takes_no_delayed_job,
        (Edit(JobSource, "build_takes", "now_ms - MAX_SKEW_MS", "0"),),
    ),
    Mutant(
        "fast_clock_is_not_reported",
        "A worker takes no delayed jobs, and does not say why.",
        queue_timing.check_clock_far_ahead_takes_no_delayed_job,
        (Edit(QueueClock, "compare", "logger.warning", "logger.debug"),),
    ),
    Mutant(
        "fast_clock_polls",
        "A worker keeps asking for jobs that are due only by its own clock.",
        queue_timing.check_clock_far_ahead_takes_no_delayed_job,
        (Edit(idle, "_wait_for_change", "if is_ahead", "if False"),),
    ),
    Mutant(
        "wrong_clock_holds_the_idle_lock",
        "A worker whose clock is wrong keeps due jobs from the others.",
        queue_timing.check_wrong_clock_blocks_no_other_worker,
        (Edit(idle, "_may_hold_lock", "not source.context.clock.skew_ms", "True"),),
    ),
    Mutant(
        "wrong_clock_shifts_a_retry",
        "A retry's due time is by a worker's clock that is far ahead.",
        queue_timing.check_wrong_clock_does_not_postpone_a_retry,
        (Edit(QueueClock, "now_ms", "self.skew_ms", "0"),),
    ),
    Mutant(
        "leaders_clock_postpones_a_retry",
        "A retry's due time is by a leader's clock that is far ahead.",
        queue_timing.check_wrong_clock_does_not_postpone_a_retry,
        (Edit(QueueClock, "due_ms", "self.local_ms()", "self.now_ms()"),),
    ),
    Mutant(
        "corrected_clock_is_not_noticed",
        "A worker whose clock was ahead does not look again.",
        queue_timing.check_corrected_clock_takes_delayed_jobs_again,
        (Edit(idle, "_wait_for_change", "_CLOCK_CHECK_INTERVAL_S", "3_600"),),
    ),
    Mutant(
        "full_worker_keeps_the_idle_lock",
        "A worker without a free slot keeps new jobs from the others.",
        queue_timing.check_full_worker_lets_another_wait,
        (Edit(idle, "take_in_turn", "await permit.release()", "pass"),),
    ),
    Mutant(
        "unique_job_is_added_twice",
        "`put` does not look whether the name is taken.",
        queue_options.check_unique_job_is_added_once,
        (Edit(producer, "is_name_free", "== 0", "< 2"),),
    ),
    Mutant(
        "duplicate_gets_a_wrong_id",
        "`put` derives the id of the name's holder from the wrong change.",
        queue_options.check_transaction_gives_the_ids_of_its_jobs,
        (Edit(QueueKeys, "find_named_id", "+ 1", ""),),
    ),
    Mutant(
        "unique_job_jumps_the_queue",
        "A take does not merge the two lanes of waiting jobs.",
        queue_options.check_unique_and_plain_jobs_keep_their_order,
        (
            Edit(
                KeyChooser,
                "choose",
                "merge(*[",
                "(lambda *lanes: [job for lane in lanes for job in lane])(*[",
            ),
        ),
    ),
    Mutant(
        "retry_frees_the_name",
        "A unique job loses its name when it moves within its queue.",
        queue_options.check_unique_job_is_added_once,
        (Edit(Claim, "_move", "() if stays else leaving", "leaving"),),
    ),
    Mutant(
        "dead_letter_keeps_the_name",
        "A name stays taken after its job has become a dead letter.",
        queue_options.check_name_is_freed_with_its_job,
        (Edit(Claim, "_move", "() if stays else leaving", "()"),),
    ),
    Mutant(
        "exchange_keeps_the_name",
        "A name stays taken after a worker has acknowledged its job.",
        queue_options.check_name_is_freed_with_its_job,
        (Edit(JobExchange, "_send_some", "claim.keys.name", "None"),),
    ),
    Mutant(
        "cancel_keeps_the_name",
        "A name stays taken after its job was cancelled.",
        queue_options.check_name_is_freed_with_its_job,
        (Edit(JobKeys, "in_order_of_removal", "self.name", "None"),),
    ),
    Mutant(
        "successor_is_a_duplicate",
        "`ack` frees the name after its operations, which therefore add no successor.",
        queue_options.check_job_puts_its_successor_under_its_own_name,
        (
            Edit(
                Claim,
                "send_ack",
                "*self._free_name(repeats), *operations",
                "*operations, *self._free_name(repeats)",
            ),
        ),
    ),
    Mutant(
        "deleted_job_keeps_its_name",
        "Nothing frees the name of a job that was deleted by hand.",
        queue_options.check_cancel_frees_the_name_of_a_deleted_job,
        (Edit(cancel, "_free_name", "Do.delete(name)", ""),),
    ),
    Mutant(
        "cancel_frees_the_name_of_a_live_job",
        "A `cancel` that races with the retry of a dead letter frees that job's unique name.",
        queue_options.check_cancel_leaves_the_name_of_a_retried_letter,
        (Edit(cancel, "_free_name", ", If.mod_revision(name) < revision + 1", ""),),
    ),
    Mutant(
        "close_cuts_off_a_long_job",
        "A deployment stops a job after a few seconds, so it runs again.",
        queue_closing.check_close_lets_a_long_job_finish_under_its_claim,
        (Edit(AsyncDrainingRecipe, "_drain", "self._shutdown_timeout", "5"),),
    ),
    Mutant(
        "closing_worker_starts_a_suspect",
        "A job that has waited to run alone starts although its worker is closing.",
        queue_closing.check_closing_worker_starts_no_suspect,
        (Edit(AsyncWorker, "_process_alone", "not self._is_stopping", "True"),),
    ),
    Mutant(
        "cancel_removes_a_running_job",
        "`cancel` reports success for a job that a worker has taken.",
        queue_options.check_cancel_races_with_workers,
        (Edit(cancel, "build_cancel", "If.lease(job.claim) == 0", ""),),
    ),
    Mutant(
        "cancel_misses_a_retry",
        "`cancel` looks only at a job's first position.",
        queue_options.check_cancel_finds_a_job_in_every_state,
        (Edit(locate, "locate_jobs", "in queue.lanes", "in ()"),),
    ),
    Mutant(
        "cancel_leaves_the_attempts",
        "`cancel` leaves the key that counts a job's interruptions.",
        queue_options.check_cancel_finds_a_job_in_every_state,
        (Edit(JobKeys, "in_order_of_removal", ", self.attempts", ""),),
    ),
    Mutant(
        "cancel_misses_a_retry_of_1_4",
        "`cancel` takes a retry that waits under a claim for a running job.",
        queue_options.check_jobs_of_1_4_keep_their_ids_and_failures,
        (Edit(cancel, "build_cancel", "WAITING_CLAIM", "b'?'"),),
    ),
    Mutant(
        "reason_quotes_the_message",
        "A dead letter's reason includes text that may be secret.",
        queue_options.check_dead_letter_has_a_reason,
        (Edit(reason, "describe_failure", "type(error).__name__", "repr(error)"),),
    ),
    Mutant(
        "reason_outlasts_its_letter",
        "The acknowledgement of a dead letter leaves its reason.",
        queue_options.check_dead_letter_has_a_reason,
        (Edit(JobKeys, "in_order_of_ack", "self.reason", "None"),),
    ),
    Mutant(
        "crash_has_no_reason",
        "A job that has crashed its workers becomes a dead letter without a reason.",
        queue_options.check_reason_tells_how_the_last_attempt_ended,
        (Edit(Claim, "_give_up", "not self.crashes", "True"),),
    ),
    Mutant(
        "custom_dead_letters_are_not_registered",
        "Nothing tells the commands where a queue's dead letters are.",
        queue_options.check_dead_letter_has_a_reason,
        (Edit(dead_letters, "register_queue", "!=", "=="),),
    ),
    Mutant(
        "dead_letter_key_is_too_long",
        "A dead letter's position has no bound, although its queue's name may be the longest.",
        queue_options.check_longest_names_take_every_kind_of_job,
        (Edit(JobKeys, "as_dead_letter", "self.queue.origin", "hash_name(self.queue.name)"),),
    ),
    Mutant(
        "old_cluster_accepts_a_delayed_job",
        "A delayed job is stored although the cluster can go back to workers that never see it.",
        queue_options.check_old_cluster_is_named_as_the_cause,
        (Edit(producer, "build_put", "require_level(queue.delayed)", ""),),
    ),
    Mutant(
        "worker_starts_on_an_old_cluster",
        "Starting a worker succeeds although it cannot take a job.",
        queue_options.check_old_cluster_is_named_as_the_cause,
        (Edit(AsyncWorker, "_run", "require_level(keys.jobs)", ""),),
    ),
    Mutant(
        "old_cluster_stops_a_running_worker",
        "A worker gives up instead of waiting for the feature level.",
        queue_options.check_running_worker_waits_for_the_feature_level,
        (Edit(AsyncWorker, "_fill_slots", "_CURABLE_CODES", "()"),),
    ),
    Mutant(
        "first_claim_of_1_4_makes_a_suspect",
        "The mark that 1.4 writes for every claim counts as two interruptions.",
        queue_options.check_jobs_of_1_4_keep_their_ids_and_failures,
        (Edit(Claim, "__init__", "(None, _INTERRUPTED_ONCE)", "(None,)"),),
    ),
)
