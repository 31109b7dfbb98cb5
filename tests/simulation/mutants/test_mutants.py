"""The simulator still finds every mutant with the recorded seed, and that seed passes without it.
If a change has moved the seeds, `make mutants` searches new ones."""

from collections.abc import Iterable
from typing import Any

import pytest

from tests.simulation.mutants import Edit, Mutant, with_bug
from tests.simulation.mutants.catalogue import BY_NAME, CATALOGUE
from tests.simulation.mutants.found import PATH, as_text, read_found
from tests.simulation.mutants.hunt import hunt, objection
from tests.simulation.mutants.profiles import WIDE

FOUND = read_found()
# `make test` plays these bugs against the main promises, `make test-system` all others.
MAIN = {
    "ack_before_fsync",
    "two_votes_a_term",
    "vote_for_a_shorter_log",
    "commit_of_old_terms",
    "half_is_a_majority",
    "stale_append_truncates",
    "two_changes_at_once",
    "disk_id_ignored",
    "read_without_a_round",
    "read_before_applied",
    "answers_not_durable",
    "damaged_row_accepted",
    "compare_sees_an_operation",
    "cursor_skips_the_rest",
    "left_counted_from_the_answer",
}


def cases(names: Iterable[str]) -> list[Any]:
    return [pytest.param(name, marks=() if name in MAIN else pytest.mark.slow) for name in names]


def test_every_mutant_has_a_name_of_its_own_and_was_found() -> None:
    assert len(BY_NAME) == len(CATALOGUE) >= 20
    assert set(FOUND) == set(BY_NAME) >= MAIN


def test_no_merge_has_left_a_mutant_with_two_seeds() -> None:
    assert PATH.read_text() == as_text(FOUND)


@pytest.mark.parametrize("name", cases(BY_NAME))
def test_the_bug_is_found(name: str) -> None:
    words = hunt(BY_NAME[name], FOUND[name])
    assert words, f"make mutants: seed {FOUND[name]} is quiet now"
    assert not words.startswith(("NameError", "AttributeError")), "its edit has an old name"


SEEDS = {(BY_NAME[name].profile, seed): name for name, seed in FOUND.items() if name in BY_NAME}


@pytest.mark.parametrize("name", cases(SEEDS.values()))
def test_without_the_bug_the_same_seed_is_quiet(name: str) -> None:
    assert objection(BY_NAME[name], FOUND[name]) is None


def test_an_edit_that_no_longer_fits_says_so() -> None:
    from dkv.raft import quorum

    stale = Mutant("stale", "", WIDE, (Edit(quorum, "majority", "size // 3", "size"),))
    with pytest.raises(AssertionError, match="renew the mutant"), with_bug(stale):
        pass


def test_a_bug_leaves_with_its_block() -> None:
    from dkv.raft import leader, quorum

    bug = Mutant("all", "", WIDE, (Edit(quorum, "majority", "size // 2 + 1", "size"),))
    with with_bug(bug):
        assert (quorum.majority(3), leader.majority(3)) == (3, 3)
    assert (quorum.majority(3), leader.majority(3)) == (2, 2)
