"""Every mutant is detected with its recorded seed, and that seed passes without the mutant.

If a change to the code invalidates the seeds, `make mutants` searches for new ones.

A mutant is a deliberate bug, made of edits to the source, that a simulation must detect. Its
profile selects the workload and faults of that simulation.
"""

import builtins
from collections.abc import Iterable
from typing import Any

import pytest

from dkv.raft import quorum, roles
from tests.simulation.mutants import Edit, Mutant, apply_mutant
from tests.simulation.mutants.catalogue import BY_NAME, CATALOGUE
from tests.simulation.mutants.detections import PATH, as_text, read_detections
from tests.simulation.mutants.matching import replace_fragment
from tests.simulation.mutants.recipes import RECIPES
from tests.simulation.mutants.runner import run_mutant, run_profile
from tests.simulation.mutants.stale import project_identifiers, stale_edits
from tests.simulation.recipes.matrix import FAULT_TESTS
from tests.support.simulator.fault_profiles import GENERAL

DETECTIONS = read_detections()
# `make test` runs these mutants of the core guarantees, and `make test-system` runs the rest.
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
RECIPE_MUTANTS = [mutant.name for mutant in RECIPES]
MAX_RECIPE_SEEDS = 50


def cases(names: Iterable[str]) -> list[Any]:
    return [
        pytest.param(name, marks=() if name in CORE_MUTANTS else pytest.mark.slow) for name in names
    ]


def test_every_mutant_has_a_unique_name_and_a_recorded_seed() -> None:
    assert len(BY_NAME) == len(CATALOGUE) >= 20
    assert set(DETECTIONS) == set(BY_NAME) >= CORE_MUTANTS


def test_every_fault_test_of_a_recipe_has_a_mutant() -> None:
    assert set(FAULT_TESTS) <= {mutant.profile for mutant in CATALOGUE}


def test_detections_file_is_sorted_and_has_no_duplicates() -> None:
    assert PATH.read_text() == as_text(DETECTIONS)


@pytest.mark.parametrize("name", cases(name for name in BY_NAME if name not in RECIPE_MUTANTS))
def test_mutant_is_detected(name: str) -> None:
    expected = DETECTIONS[name]
    failure = run_mutant(BY_NAME[name], expected.seed)
    assert failure, f"seed {expected.seed} no longer fails: run `make mutants NAMES={name}`"
    assert failure.matches(expected.reason), f"expected {expected.reason}, got {failure}"


@pytest.mark.parametrize("name", cases(RECIPE_MUTANTS))
def test_recipe_mutant_is_detected(name: str) -> None:
    """Any change to the client or the nodes alters these runs, so other seeds may stand in."""
    mutant = BY_NAME[name]
    expected = DETECTIONS[name]
    failures = []
    for seed in range(expected.seed, expected.seed + MAX_RECIPE_SEEDS):
        if failure := run_mutant(mutant, seed):
            if failure.matches(expected.reason):
                # `test_seed_passes_without_the_mutant` covers the recorded seed.
                assert seed == expected.seed or run_profile(mutant, seed) is None
                return
            failures.append(failure.reason)
    pytest.fail(f"expected {expected.reason}, got {set(failures) or 'no failure'}")


def test_every_mutant_applies() -> None:
    problems = [
        f"{mutant.name}: {problem}" for mutant in CATALOGUE for problem in stale_edits(mutant)
    ]
    for name, expected in DETECTIONS.items():
        exception, _, function = expected.reason.partition(" in ")
        if not {exception, *function.split(".")} <= project_identifiers() | set(dir(builtins)):
            problems.append(f"{name}: detections.json has an outdated name in {expected.reason!r}")
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


SEEDS = {
    (mutant.profile, DETECTIONS[name].seed): name
    for name, mutant in BY_NAME.items()
    if name in DETECTIONS
}


@pytest.mark.parametrize("name", cases(SEEDS.values()))
def test_seed_passes_without_the_mutant(name: str) -> None:
    assert run_profile(BY_NAME[name], DETECTIONS[name].seed) is None


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (Edit(quorum, "minority", "size", "0"), "no longer has minority"),
        (Edit(quorum, "majority", "size // 3", "size"), "no longer contains"),
        (Edit(quorum, "majority", "size // 2", "(size"), "does not compile"),
        (Edit(quorum, "majority", "size // 2", "old_size"), "undefined name old_size"),
        (Edit(quorum, "majority", "size // 2", "size.old_half"), "undefined name old_half"),
    ],
)
def test_a_stale_edit_is_reported(edit: Edit, expected: str) -> None:
    [problem] = stale_edits(Mutant("stale", "", GENERAL, (edit,)))
    assert expected in problem


def test_a_type_error_does_not_count_as_detection() -> None:
    edit = Edit(quorum, "majority", "size // 2", "len(size)")
    failure = run_mutant(Mutant("stale", "", GENERAL, (edit,)), seed=1)
    assert failure is not None
    assert failure.reason == "TypeError in majority"
    assert not failure.matches(failure.reason)


@pytest.mark.parametrize(
    "body",
    [
        "return min(a, b) + 1",
        "return min(\n        a,  # A comment.\n        b,\n    ) + 1",
        "return (\n        min(a, b)\n        # A comment.\n        + 1\n    )",
        '"""A docstring: return min(a, b) + 1."""\n    return min(a, b) + 1',
    ],
)
def test_an_edit_ignores_formatting(body: str) -> None:
    changed = replace_fragment(f"def f(a, b):\n    {body}\n", "return min(a, b) + 1", "return a")
    assert changed == "def f(a, b):\n    return a\n"


def test_an_edit_matches_neither_comments_nor_parts_of_names() -> None:
    assert replace_fragment("def f():\n    return max_size  # size\n", "size", "0") is None


def test_mutant_is_reverted_after_its_block() -> None:
    mutant = Mutant("all", "", GENERAL, (Edit(quorum, "majority", "size // 2 + 1", "size"),))
    with apply_mutant(mutant):
        assert (quorum.majority(3), roles.majority(3)) == (3, 3)
    assert (quorum.majority(3), roles.majority(3)) == (2, 2)
