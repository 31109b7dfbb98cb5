"""The preview of a membership change: what it would mean for majorities, before it is made."""

from typing import Any

import pytest

from dkv.admin.membership import preview
from dkv.monitoring.member_list import unknown_member_problem
from dkv_cli.ctl.commands.member import _step_to_json, format_start_instructions

THREE = {"n1": "leader", "n2": "voter", "n3": "voter"}


def survey(roles: dict[str, str], silent: tuple[str, ...] = (), **more: Any) -> Any:
    members = [{"name": n, "role": r, "alive": n not in silent} for n, r in roles.items()]
    return {"members": members, "pending": False, "index": 7, **more}


def numbers(steps: list[preview.Step]) -> list[tuple[int, int, int, int]]:
    """For each step: voters, majority, voters alive, and how many more may fail."""
    return [
        (len(s.voters), s.quorum.majority, s.quorum.healthy_count, s.quorum.margin) for s in steps
    ]


def test_a_learner_changes_no_majority_until_it_votes() -> None:
    steps = preview.plan_addition(survey(THREE), "n4", learner=False)
    assert numbers(steps) == [(3, 2, 3, 1), (3, 2, 3, 1), (4, 3, 4, 1)]
    assert numbers(preview.plan_addition(survey(THREE), "n4", learner=True)) == [(3, 2, 3, 1)] * 2


def test_promoting_a_silent_learner_costs_one_tolerated_failure() -> None:
    known = survey({**THREE, "n4": "learner"}, ("n4",))
    assert numbers(preview.plan_promotion(known, "n4")) == [(3, 2, 3, 1), (4, 3, 3, 0)]


@pytest.mark.parametrize(
    ("silent", "gone", "expected"),
    [
        ((), "n3", (2, 2, 2, 0)),
        (("n3",), "n3", (2, 2, 2, 0)),
        (("n3",), "n2", (2, 2, 1, -1)),
    ],
)
def test_removing_is_safe_as_long_as_a_majority_of_the_rest_is_up(
    silent: tuple[str, ...], gone: str, expected: tuple[int, int, int, int]
) -> None:
    assert numbers(preview.plan_removal(survey(THREE, silent), gone))[-1] == expected


def test_a_replacement_votes_before_the_old_member_goes_unless_the_name_is_the_same() -> None:
    known = survey(THREE, ("n3",))
    expected = [(3, 2, 2, 0), (3, 2, 2, 0), (4, 3, 3, 0), (3, 2, 3, 1)]
    assert numbers(preview.plan_replacement(known, "n3", "n4")) == expected
    expected = [(3, 2, 2, 0), (2, 2, 2, 0), (3, 2, 3, 1)]
    assert numbers(preview.plan_replacement(known, "n3", "n3")) == expected


def test_writes_end_where_fewer_than_a_majority_are_up() -> None:
    last = _step_to_json(preview.plan_removal(survey(THREE, ("n3",)), "n2")[-1])
    assert (last["writes"], last["survives"]) == (False, 0)


# -- refusals ------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("silent", "force", "words"),
    [(("n3",), False, "--force allows it"), (("n3",), True, ""), ((), False, "")],
)
def test_a_step_without_a_majority_needs_force(
    silent: tuple[str, ...], force: bool, words: str
) -> None:
    known = survey(THREE, silent)
    found = preview.plan_problem(known, preview.plan_removal(known, "n2"), force=force)
    assert words in found
    assert bool(words) == bool(found)


@pytest.mark.parametrize("force", [False, True])
def test_the_last_voter_stays_also_with_force(force: bool) -> None:
    known = survey({"n1": "leader", "n2": "learner"})
    found = preview.plan_problem(known, preview.plan_removal(known, "n1"), force=force)
    assert "there would be no voter left" in found


def test_a_change_waits_for_the_one_before_it() -> None:
    known = survey(THREE, pending=True)
    found = preview.plan_problem(known, preview.plan_removal(known, "n3"), force=True)
    assert "entry 7, is not committed" in found


@pytest.mark.parametrize(
    ("role", "adding", "promoting", "changing"),
    [
        ("leader", "is a member already", "votes already", ""),
        ("voter", "is a member already", "votes already", ""),
        ("learner", "", "", ""),
        ("invited", "", "has not joined yet", ""),
        ("", "", "is not a member; the members are n1, n2, n3", "is not a member"),
    ],
)
def test_the_role_of_a_member_decides_which_changes_are_possible(
    role: str, adding: str, promoting: str, changing: str
) -> None:
    known = survey({**THREE, **({"n4": role} if role else {})})
    for words, found in (
        (adding, preview.addition_problem(known, "n4")),
        (promoting, preview.promotion_problem(known, "n4")),
        (changing, unknown_member_problem(known, "n4")),
    ):
        assert words in found
        assert bool(words) == bool(found)


def test_a_tenth_member_is_one_too_many() -> None:
    nine = survey({f"n{i}": "voter" for i in range(1, 10)})
    assert "at most 9" in preview.addition_problem(nine, "n10")


# -- the command to type -------------------------------------------------------------------------
def test_the_hint_for_a_new_member_has_its_name_its_host_and_the_members() -> None:
    words = format_start_instructions("n4", ["a:1", "b:2"], "h:5")
    for option in ("--name n4", "--host h\n", "--join a:1,b:2"):
        assert option in words
