"""Mutants of how a client leaves a leader that is silent and has been replaced."""

from dkv.client._engine.leader_probe import LeaderProbe
from dkv.client._engine.retries import RetryEngine
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.test_silent_leader import check_frozen_leader

SILENT_LEADER = (
    Mutant(
        "silent_leader_not_probed",
        "The client never asks who leads, so its calls wait for the attempt timeout.",
        check_frozen_leader,
        (Edit(LeaderProbe, "check", "self._next_probe_us <= now_us", "False"),),
    ),
    Mutant(
        "moved_write_renumbered",
        "A write that leaves a silent leader gets a new sequence number, and is applied twice.",
        check_frozen_leader,
        (
            Edit(
                RetryEngine,
                "_run_probe",
                "self._handle_lost_attempt(group)",
                "self._release_sequences(group); self._make_ready(group)",
            ),
        ),
    ),
)
