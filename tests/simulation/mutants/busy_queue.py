"""Mutants of the shortcuts that make the work queue fast."""

from dkv.client._lease import TxnLease
from dkv.recipes import AsyncJob, AsyncWorker
from dkv.recipes._work_queue import claim, claimer, search
from dkv.recipes._work_queue.claim import Claim
from dkv.recipes._work_queue.claimer import Claimer
from dkv.recipes._work_queue.search import AvailableJob
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.recipes import busy_queue
from tests.simulation.recipes.cancellation import cancel_clients
from tests.simulation.recipes.matrix import FaultTest
from tests.simulation.recipes.work_queue import WorkQueueWorkload

BUSY_QUEUE = (
    Mutant(
        "acknowledgement_leaves_its_lease",
        "An acknowledgement deletes the claim, but does not revoke its lease.",
        busy_queue.check_job_takes_two_writes,
        (
            Edit(
                AsyncJob, "_send_ack", "Do.lease_revoke(self._claim.lease)", "Do.delete(keys.claim)"
            ),
        ),
    ),
    Mutant(
        "acknowledged_claim_is_renewed",
        "A worker keeps renewing a lease that its acknowledgement has revoked.",
        busy_queue.check_job_takes_two_writes,
        (Edit(Claim, "mark_acknowledged", "self.lease.mark_revoked()", "pass"),),
    ),
    Mutant(
        "own_acknowledgement_is_a_loss",
        "A handler is cancelled because a renewal has overtaken the response to its `ack`.",
        busy_queue.check_own_acknowledgement_is_no_loss,
        (Edit(AsyncJob, "ack", "with self._claim.lease.revoking():", "if True:"),),
    ),
    Mutant(
        "expiry_is_an_acknowledgement",
        "A worker takes the expiry of its lease for the effect of an uncertain `ack`.",
        busy_queue.check_expiry_is_no_acknowledgement,
        (Edit(AsyncJob, "_was_deleted_at", "return False", "return True"),),
    ),
    Mutant(
        "worker_claims_one_job_at_a_time",
        "A worker needs several round trips for each of its free slots.",
        busy_queue.check_worker_fills_its_slots_at_once,
        (Edit(Claimer, "claim_available", "free_slots()", "1"),),
    ),
    Mutant(
        "worker_claims_without_a_slot",
        "A worker claims as many jobs as it has slots, including the occupied ones.",
        busy_queue.check_worker_fills_its_slots_at_once,
        (Edit(AsyncWorker, "_reserve", "self._count_free_slots", "lambda: self._concurrency"),),
    ),
    Mutant(
        "one_crash_pauses_the_queue",
        "Every job of a dead worker runs alone.",
        busy_queue.check_one_crash_does_not_pause_the_queue,
        (Edit(Claim, "__init__", " and job.attempts != _FIRST_CLAIM", ""),),
    ),
    Mutant(
        "crashing_job_is_never_suspected",
        "Each interruption looks like the first, so a job crashes workers forever.",
        busy_queue.check_crashes_count_from_the_third,
        (Edit(Claim, "acquire", "_SECOND_CLAIM", "_FIRST_CLAIM"),),
    ),
    Mutant(
        "second_interruption_uses_an_attempt",
        "A job is charged for a crash during its second run, which was not alone.",
        busy_queue.check_crashes_count_from_the_third,
        (Edit(Claim, "start_attempt", "self.is_suspect", "self.was_interrupted"),),
    ),
    Mutant(
        "release_clears_a_suspect",
        "A release restores the number of crashes, but forgets the second interruption.",
        busy_queue.check_crashes_count_from_the_third,
        (Edit(Claim, "_undo", "attempts, previous)", "attempts, b'%04d' % self.crashes)"),),
    ),
    Mutant(
        "suspect_joins_a_batch",
        "A job that may crash its process is claimed together with others.",
        busy_queue.check_suspect_is_claimed_alone,
        (Edit(claimer, "_may_share_a_batch", "not claim.is_suspect and ", ""),),
    ),
    Mutant(
        "cancelled_batch_keeps_its_jobs",
        "Jobs stay claimed if their worker is cancelled while it claims them.",
        FaultTest(WorkQueueWorkload, cancel_clients),
        (Edit(claim, "acquire_all", "await release_all(kv, claims)", "pass"),),
    ),
    Mutant(
        "uncertain_batch_interrupts_its_jobs",
        "Claims without a response are revoked instead of released, which interrupts their jobs.",
        busy_queue.check_uncertain_claims_interrupt_no_job,
        (Edit(Claim, "_undo", "self._has_lease", "self.held"),),
    ),
    Mutant(
        "claim_misses_an_interruption",
        "A claim trusts the attempts key that it has read earlier.",
        busy_queue.check_claim_notices_an_interruption_since_its_read,
        (Edit(AvailableJob, "is_unchanged", "If.absent(keys.attempts)", "If.exists(keys.job)"),),
    ),
    Mutant(
        "claim_misses_an_acknowledgement",
        "A worker claims a job that has been finished since it was read.",
        busy_queue.check_claim_notices_an_acknowledgement_since_its_read,
        (
            Edit(
                AvailableJob, "is_unchanged", "If.mod_revision(keys.job) == self.mod_revision,", ""
            ),
        ),
    ),
    Mutant(
        "claim_misses_a_rival",
        "Two workers claim a suspect that both have read.",
        busy_queue.check_claim_notices_a_rival_for_a_suspect,
        (Edit(AvailableJob, "is_unchanged", "_is_unclaimed(keys),", ""),),
    ),
    Mutant(
        "losers_collide_again",
        "All workers that have lost a race try the same job next.",
        busy_queue.check_competing_workers_share_the_jobs,
        (Edit(Claimer, "_claim_some", "sample(others,", "sample(others[:count],"),),
    ),
    Mutant(
        "oldest_job_is_passed_over",
        "A worker that has once lost a race no longer begins with the oldest job.",
        busy_queue.check_remaining_worker_is_in_order,
        (
            Edit(
                Claimer,
                "_claim_some",
                "self._claim_leading(oldest)",
                "self._claim_leading(jobs[-count:] if self._spread > 1 else oldest)",
            ),
        ),
    ),
    Mutant(
        "large_job_stops_its_queue",
        "Reading a batch exceeds a transaction's read limit, so a large job blocks the queue.",
        busy_queue.check_large_jobs_cross_a_slow_link,
        (
            Edit(
                search,
                "_build_read",
                "Do.get(keys.attempts), read_job",
                "Do.get(keys.attempts), Do.get(keys.job)",
            ),
            Edit(search, "_parse_read", "if not page.items", "if not page"),
            Edit(search, "_parse_read", "(job,) = page.items", "job = page"),
        ),
    ),
    Mutant(
        "long_names_clog_a_slow_link",
        "A batch of claims with a long queue name takes longer to send than their TTL.",
        busy_queue.check_long_names_cross_a_slow_link,
        (Edit(Claimer, "_claim_leading", "ordinary[: self._batch_jobs]", "ordinary"),),
    ),
    Mutant(
        "batch_exceeds_a_transaction",
        "A worker with many slots reads more jobs than a transaction has operations.",
        busy_queue.check_more_slots_than_a_transaction_has_operations,
        (Edit(Claimer, "claim_available", "min(free_slots(), self._batch_jobs)", "free_slots()"),),
    ),
    Mutant(
        "batch_times_out_forever",
        "A worker repeats a read that is too large for its link.",
        busy_queue.check_batch_shrinks_after_a_timeout,
        (Edit(Claimer, "claim_available", "self._batch_jobs = 1", "pass"),),
    ),
    Mutant(
        "batch_holds_up_renewals",
        "A worker's reads take so long that its jobs in progress expire.",
        busy_queue.check_batch_lets_renewals_through,
        (Edit(Claimer, "_adapt_batch_size", "_READ_SHARE_OF_TTL", "100"),),
    ),
    Mutant(
        "suspects_are_read_in_vain",
        "A worker reads a whole batch for each suspect.",
        busy_queue.check_suspects_are_not_read_repeatedly,
        (Edit(Claimer, "_claim_leading", "len(ordinary) < len(claims)", "False"),),
    ),
    Mutant(
        "exhausted_job_joins_a_batch",
        "A job without attempts left runs again.",
        busy_queue.check_exhausted_job_does_not_run_with_a_batch,
        (Edit(claimer, "_may_share_a_batch", " and not claim.is_exhausted", ""),),
    ),
    Mutant(
        "distant_worker_holds_its_batch",
        "A worker keeps renewing claims whose jobs it can never start.",
        busy_queue.check_distant_worker_blocks_no_job,
        (
            Edit(
                TxnLease,
                "_renew_until_timely",
                "await self._renew_once()",
                "await AsyncLease._renew_until_timely(self)",
            ),
        ),
    ),
)
