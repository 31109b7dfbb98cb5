"""Previewing the effect of a membership change on the quorum."""

from typing import Any

import pytest

from dkv._protocol.status import MemberList, MemberReport
from dkv_cli.ctl.commands.member import _step_to_json, format_start_instructions
from dkv_services.admin.membership import preview
from dkv_services.admin.monitoring.member_list import unknown_member_problem

THREE_VOTERS = {"n1": "leader", "n2": "voter", "n3": "voter"}


def make_member_list(
    roles: dict[str, str], down: tuple[str, ...] = (), **overrides: Any
) -> MemberList:
    members = [MemberReport(n, role=r, alive=n not in down) for n, r in roles.items()]
    return MemberList(members=members, config_index=7, **overrides)


def summarize(steps: list[preview.Step]) -> list[tuple[int, int, int, int]]:
    """Return (voters, majority, healthy voters, tolerated failures) for each step."""
    return [
        (len(s.voters), s.quorum.majority, s.quorum.healthy_count, s.quorum.margin) for s in steps
    ]


def test_learner_does_not_affect_the_quorum_until_promoted() -> None:
    steps = preview.plan_addition(make_member_list(THREE_VOTERS), "n4", learner=False)
    assert summarize(steps) == [(3, 2, 3, 1), (3, 2, 3, 1), (4, 3, 4, 1)]
    assert (
        summarize(preview.plan_addition(make_member_list(THREE_VOTERS), "n4", learner=True))
        == [(3, 2, 3, 1)] * 2
    )


def test_promoting_an_unreachable_learner_reduces_fault_tolerance() -> None:
    member_list = make_member_list({**THREE_VOTERS, "n4": "learner"}, ("n4",))
    assert summarize(preview.plan_promotion(member_list, "n4")) == [(3, 2, 3, 1), (4, 3, 3, 0)]


@pytest.mark.parametrize(
    ("down", "target", "expected"),
    [
        ((), "n3", (2, 2, 2, 0)),
        (("n3",), "n3", (2, 2, 2, 0)),
        (("n3",), "n2", (2, 2, 1, -1)),
    ],
)
def test_removing_is_safe_as_long_as_a_majority_of_the_rest_is_up(
    down: tuple[str, ...], target: str, expected: tuple[int, int, int, int]
) -> None:
    assert (
        summarize(preview.plan_removal(make_member_list(THREE_VOTERS, down), target))[-1]
        == expected
    )


def test_replacement_is_promoted_before_removal_unless_it_reuses_the_name() -> None:
    member_list = make_member_list(THREE_VOTERS, ("n3",))
    expected = [(3, 2, 2, 0), (3, 2, 2, 0), (4, 3, 3, 0), (3, 2, 3, 1)]
    assert summarize(preview.plan_replacement(member_list, "n3", "n4")) == expected
    expected = [(3, 2, 2, 0), (2, 2, 2, 0), (3, 2, 3, 1)]
    assert summarize(preview.plan_replacement(member_list, "n3", "n3")) == expected


def test_writes_stop_without_a_quorum() -> None:
    last = _step_to_json(preview.plan_removal(make_member_list(THREE_VOTERS, ("n3",)), "n2")[-1])
    # The JSON fields state whether writes are possible, and how many failures are tolerated.
    assert (last["writable"], last["fault_tolerance"]) == (False, 0)


# Rejected changes


@pytest.mark.parametrize(
    ("down", "force", "message"),
    [(("n3",), False, "use --force to override"), (("n3",), True, ""), ((), False, "")],
)
def test_step_without_a_majority_needs_force(
    down: tuple[str, ...], force: bool, message: str
) -> None:
    member_list = make_member_list(THREE_VOTERS, down)
    problem = preview.plan_problem(
        member_list, preview.plan_removal(member_list, "n2"), force=force
    )
    assert message in problem
    assert bool(message) == bool(problem)


@pytest.mark.parametrize("force", [False, True])
def test_last_voter_cannot_be_removed_even_with_force(force: bool) -> None:
    member_list = make_member_list({"n1": "leader", "n2": "learner"})
    problem = preview.plan_problem(
        member_list, preview.plan_removal(member_list, "n1"), force=force
    )
    assert "there would be no voters left" in problem


def test_change_is_rejected_while_another_is_pending() -> None:
    member_list = make_member_list(THREE_VOTERS, change_pending=True)
    problem = preview.plan_problem(member_list, preview.plan_removal(member_list, "n3"), force=True)
    assert "entry 7) is not committed" in problem


@pytest.mark.parametrize(
    ("role", "add_error", "promote_error", "lookup_error"),
    [
        ("leader", "is already a member", "is already a voter", ""),
        ("voter", "is already a member", "is already a voter", ""),
        ("learner", "", "", ""),
        # An invited member has been added by an operator, but its node has not joined yet.
        ("invited", "", "has not joined yet", ""),
        ("", "", "is not a member; the members are n1, n2, n3", "is not a member"),
    ],
)
def test_role_of_a_member_decides_which_changes_are_possible(
    role: str, add_error: str, promote_error: str, lookup_error: str
) -> None:
    member_list = make_member_list({**THREE_VOTERS, **({"n4": role} if role else {})})
    for message, problem in (
        (add_error, preview.addition_problem(member_list, "n4")),
        (promote_error, preview.promotion_problem(member_list, "n4")),
        (lookup_error, unknown_member_problem(member_list, "n4")),
    ):
        assert message in problem
        assert bool(message) == bool(problem)


def test_tenth_member_is_rejected() -> None:
    member_list = make_member_list({f"n{i}": "voter" for i in range(1, 10)})
    assert "maximum of 9" in preview.addition_problem(member_list, "n10")


# Start instructions


def test_start_instructions_include_name_and_host() -> None:
    message = format_start_instructions("n4", "h:5")
    for option in ("--name n4", "--host h\n", "--initial-cluster"):
        assert option in message
