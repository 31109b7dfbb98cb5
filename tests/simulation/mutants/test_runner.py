"""Tests of mutation testing itself: how edits apply, and what counts as a detection."""

import pytest

from dkv_actors.core.raft import quorum, roles
from tests.simulation.mutants import Edit, Mutant, Simulation, StaleEditError, apply_mutant
from tests.simulation.mutants.matching import replace_fragment
from tests.simulation.mutants.runner import FalseAlarmError, SurvivedError, detect
from tests.simulation.mutants.stale import stale_edits
from tests.support.simulator.fault_profiles import GENERAL

pytestmark = pytest.mark.nightly


def check_majority(seed: int) -> None:
    """Stand in for a simulation. The seed is the number of voters."""
    assert 2 * quorum.majority(seed) > seed


def mutate_majority(expression: str, profile: Simulation = check_majority) -> Mutant:
    return Mutant("majority", "", profile, (Edit(quorum, "majority", "size // 2 + 1", expression),))


@pytest.mark.parametrize(("first_seed", "detecting_seed"), [(1, 6), (9, 9)])
def test_search_continues_from_the_first_seed(first_seed: int, detecting_seed: int) -> None:
    assert detect(mutate_majority("3"), first_seed).seed == detecting_seed


@pytest.mark.parametrize("expression", ["size", "{}[size]", "size // 0"])
def test_mutant_survives_unless_a_check_fails(expression: str) -> None:
    with pytest.raises(SurvivedError):
        detect(mutate_majority(expression), 1)


@pytest.mark.parametrize("expression", ["old_size", "size.old_half", "len(size)"])
def test_broken_mutant_is_not_detected(expression: str) -> None:
    with pytest.raises(StaleEditError):
        detect(mutate_majority(expression, GENERAL), 1, max_seeds=1)


def test_broken_mutant_is_not_detected_if_a_check_wraps_its_error() -> None:
    def check(seed: int) -> None:
        try:
            check_majority(seed)
        except NameError as error:
            raise AssertionError("the node has crashed") from error

    with pytest.raises(StaleEditError):
        detect(mutate_majority("old_size", check), 1)


def test_seed_must_pass_without_the_mutant() -> None:
    def check(seed: int) -> None:
        assert seed < 4

    with pytest.raises(FalseAlarmError, match="seed 4"):
        detect(mutate_majority("3", check), 1)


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
    with apply_mutant(mutate_majority("size")):
        assert (quorum.majority(3), roles.majority(3)) == (3, 3)
    assert (quorum.majority(3), roles.majority(3)) == (2, 2)
