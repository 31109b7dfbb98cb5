"""Every mutant is detected by a seed that passes without the mutant.

If a change to the code has made the search slow, `make mutants` records new seeds to start from.
"""

import pytest

from tests.simulation.mutants.catalogue import BY_NAME, CATALOGUE
from tests.simulation.mutants.recorded_seeds import read_seeds
from tests.simulation.mutants.runner import detect
from tests.simulation.mutants.stale import stale_edits
from tests.simulation.recipes.matrix import FAULT_TESTS

CORE_MUTANTS = {
    "ack_before_fsync",
    "two_votes_per_term",
    "vote_for_a_shorter_log",
    "commit_of_old_terms",
    "half_is_a_majority",
    "stale_append_truncates",
    "two_changes_at_once",
    "disk_id_ignored",
    "read_without_heartbeat_round",
    "read_before_applied",
    "session_responses_not_durable",
    "corrupt_entry_accepted",
    "compare_sees_an_operation",
    "cursor_skips_the_rest",
    "ttl_counted_from_response",
}


def test_mutant_names_are_unique_and_include_the_core() -> None:
    assert len(BY_NAME) == len(CATALOGUE)
    assert set(BY_NAME) >= CORE_MUTANTS


def test_every_fault_test_of_a_recipe_has_a_mutant() -> None:
    assert set(FAULT_TESTS) <= {mutant.profile for mutant in CATALOGUE}


@pytest.mark.ci
def test_every_mutant_applies() -> None:
    problems = [
        f"{mutant.name}: {problem}" for mutant in CATALOGUE for problem in stale_edits(mutant)
    ]
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.ci if name in CORE_MUTANTS else pytest.mark.nightly)
        for name in BY_NAME
    ],
)
def test_mutant_is_detected(name: str) -> None:
    print(detect(BY_NAME[name], read_seeds()[name]))
