"""Predict the effect of a membership change, without making it.

The `plan_*` functions list the voters at each step of a change, starting with the current state and
assuming that new members will be healthy. The `*_problem` functions return the reason why the
leader would reject a change, or "" if the member list shows none.
"""

from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from dkv._limits import MAX_MEMBERS
from dkv._protocol.status import MemberList
from dkv_actors.core.health import MemberHealth, quorum_problem
from dkv_services.admin.monitoring.member_list import (
    Quorum,
    find_member,
    get_voters,
    is_voter,
    unknown_member_problem,
)


class Step(NamedTuple):
    """One step of a membership change.

    Attributes:
        description: What happens, such as "n4 becomes a voter".
        voters: The health of each voter after the step, by name.
    """

    description: str
    voters: dict[str, MemberHealth]

    @property
    def quorum(self) -> Quorum:
        """The voter counts after the step."""
        return Quorum.from_voters(self.voters)


def current_step(member_list: MemberList) -> Step:
    """Return the state before any change."""
    return Step("now", get_voters(member_list))


def plan_addition(member_list: MemberList, name: str, *, learner: bool) -> list[Step]:
    """Return the steps of adding a member. With `learner`, the member is not promoted."""
    current = current_step(member_list)
    steps = [current, Step(f"{name} is invited, joins and catches up", current.voters)]
    if not learner:
        steps.append(Step(f"{name} becomes a voter", {**current.voters, name: MemberHealth()}))
    return steps


def plan_promotion(member_list: MemberList, name: str) -> list[Step]:
    """Return the steps of promoting a learner."""
    current = current_step(member_list)
    member = find_member(member_list, name)
    health = MemberHealth.from_report(member) if member else MemberHealth(alive=False)
    return [current, Step(f"{name} becomes a voter", {**current.voters, name: health})]


def plan_removal(member_list: MemberList, name: str) -> list[Step]:
    """Return the steps of removing a member."""
    other_voters = get_voters(member_list)
    other_voters.pop(name, None)
    return [current_step(member_list), Step(f"{name} is removed", other_voters)]


def plan_replacement(member_list: MemberList, old: str, new: str) -> list[Step]:
    """Return the steps of replacing the member named `old` by the member named `new`.

    The new member becomes a voter before the old member is removed. If both names are the same,
    the member has lost its disk and rejoins with an empty one.
    """
    current, removal = plan_removal(member_list, old)
    final_voters = {**removal.voters, new: MemberHealth()}
    if old == new:
        return [
            current,
            Step(f"{new} starts with an empty disk and catches up", removal.voters),
            Step(f"{new} becomes a voter", final_voters),
        ]
    return [
        *plan_addition(member_list, new, learner=False),
        Step(removal.description, final_voters),
    ]


def plan_problem(member_list: MemberList, steps: Iterable[Step], *, force: bool) -> str:
    """Check that no change is pending, and that each step keeps a voter and a quorum.

    `force` skips the quorum check.
    """
    if member_list.change_pending:
        return (
            f"an earlier membership change (log entry {member_list.config_index}) "
            "is not committed yet"
        )
    for before, after in pairwise(steps):
        if not after.voters:
            return f"after {after.description}, there would be no voters left"
        if not force and (problem := quorum_problem(before.voters, after.voters)):
            return f"after {after.description}, {problem}; use --force to override this check"
    return ""


def addition_problem(member_list: MemberList, name: str) -> str:
    """Check that a member can be added. Repeating an unfinished addition is allowed."""
    if is_voter(member_list, name):
        return f"{name} is already a member"
    if find_member(member_list, name) is None and len(member_list.members) >= MAX_MEMBERS:
        return f"the cluster already has the maximum of {MAX_MEMBERS} members"
    return growth_problem(member_list)


def growth_problem(member_list: MemberList) -> str:
    """Return why a single-node cluster's settings rule out a second node, or ""."""
    return member_list.member_add_error


def promotion_problem(member_list: MemberList, name: str) -> str:
    """Check that the member is a learner whose node has joined."""
    member = find_member(member_list, name)
    if member is None:
        return unknown_member_problem(member_list, name)
    if member.role == "invited":  # The member was added, but its node has not joined yet.
        return f"{name} has not joined yet"
    return "" if member.role == "learner" else f"{name} is already a voter"
