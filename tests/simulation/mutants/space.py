"""Mutants that break the limits on disk space and memory, or the handling of overload."""

from dkv_actors.consensus.write_admission import WriteAdmission
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.raft import log_retention, turn
from dkv_actors.core.raft.state_machine_tracker import StateMachineTracker
from dkv_actors.gateway.intake import Intake
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_overload

SPACE = (
    Mutant(
        "log_bounded_by_count",
        "The log keeps its newest entries whatever their size, so it exceeds its limit in bytes.",
        test_overload.log_obeys_its_limit,
        (
            Edit(
                log_retention,
                "trim",
                "retention.bytes), durable_index",
                # The log may be trimmed up to `durable_index`, which the state machine has on disk.
                # The mutant always spares a fixed number of entries before that.
                "retention.bytes), durable_index - retention.catch_up_entries",
            ),
        ),
    ),
    Mutant(
        "unapplied_entries_stay_in_memory",
        "Consensus keeps every entry in memory until the state machine has taken it.",
        test_overload.slow_follower_has_bounded_memory,
        (
            Edit(
                turn,
                "finish",
                # WINDOW_BYTES limits the entries that are cached in memory. Eviction may go up to
                # `ready_index`, the last committed and persisted entry. The mutant stops at
                # `dispatched_index`, the last entry that was sent to the state machine.
                "WINDOW_BYTES, ready_index",
                "WINDOW_BYTES, raft.state_machine.dispatched_index",
            ),
        ),
    ),
    Mutant(
        "unbounded_apply_dispatch",
        "Consensus hands entries to a slow state machine without a limit.",
        test_overload.slow_follower_has_bounded_memory,
        (
            Edit(
                StateMachineTracker,
                "dispatch",
                "self.durable_index, self.dispatched_index",
                "0, 0",
            ),
        ),
    ),
    Mutant(
        "apply_backlog_undercounted",
        "The leader's apply backlog counts only dispatched entries, so backpressure never starts.",
        test_overload.slow_leader_refuses_puts,
        (
            Edit(
                WriteAdmission,
                "rejection_reason",
                # The backlog should extend to the last index of the Raft log.
                "raft.log.last.index",
                "raft.state_machine.dispatched_index",
            ),
        ),
    ),
    Mutant(
        "renewals_wait_behind_a_flood",
        "A renewal of a lease waits behind the other messages of its connection.",
        test_overload.lease_survives_request_flood,
        (Edit(Intake, "receive", "first_op_name in _RENEWALS", "False"),),
    ),
    Mutant(
        "renewals_exempt_from_limits",
        "Lease renewals are admitted without a limit, so one user can fill a node with them.",
        test_overload.renewals_respect_principal_limit,
        # Renewals may use a bounded reserve beyond the user's normal request limit.
        (Edit(ClientLimiter, "fits_reserve", "2 * cost <= available", "True"),),
    ),
    Mutant(
        "overload_rejects_renewals",
        "An overloaded leader rejects lease renewals at the same threshold as puts.",
        test_overload.slow_leader_refuses_puts,
        # Renewals need no disk space, so they are normally accepted up to twice the backlog limit.
        (Edit(WriteAdmission, "rejection_reason", "(1 if needs_space else 2)", "1"),),
    ),
)
