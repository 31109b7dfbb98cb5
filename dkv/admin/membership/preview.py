"""The preview of a membership change, for `--dry-run`. It computes only; nothing is changed.

For each step it gives the voters, the majority and how many more failures the cluster survives. It
also predicts whether the leader would refuse the change, as far as the survey of the members (the
answer to `member_list`) tells.
"""

from collections.abc import Iterable
from itertools import pairwise
from typing import Any, NamedTuple

from dkv.errors import Code, request_error
from dkv.formatting.json_values import JsonObject
from dkv.health import MemberHealth, quorum_problem
from dkv.limits import MAX_MEMBERS


class Step(NamedTuple):
    """A step of a change, in words, and the voters after it, with their health at the survey."""

    what: str
    voters: dict[str, MemberHealth]

    @property
    def alive(self) -> int:
        """How many voters can persist a write."""
        return sum(member.can_persist for member in self.voters.values())

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def spare(self) -> int:
        """How many more voters may fail; negative: writes are impossible."""
        return self.alive - self.majority

    def record(self) -> JsonObject:
        return {
            "step": self.what,
            "voters": len(self.voters),
            "majority": self.majority,
            "alive": self.alive,
            "survives": max(self.spare, 0),
            "writes": self.spare >= 0,
        }


def votes(survey: dict[str, Any]) -> dict[str, MemberHealth]:
    """Return the health of each voter, by name."""
    voting = ("leader", "voter")
    return {
        m["name"]: MemberHealth.from_response(m) for m in survey["members"] if m["role"] in voting
    }


def adding(survey: dict[str, Any], name: str, *, learner: bool) -> list[Step]:
    known = votes(survey)
    steps = [Step("now", known), Step(f"{name} is invited, joins and catches up", known)]
    return steps if learner else [*steps, Step(f"{name} votes", {**known, name: MemberHealth()})]


def promoting(survey: dict[str, Any], name: str) -> list[Step]:
    known = votes(survey)
    members = {m["name"]: MemberHealth.from_response(m) for m in survey["members"]}
    learner = members.get(name, MemberHealth(alive=False))
    return [Step("now", known), Step(f"{name} votes", {**known, name: learner})]


def removing(survey: dict[str, Any], name: str) -> list[Step]:
    known = votes(survey)
    left = {n: health for n, health in known.items() if n != name}
    return [Step("now", known), Step(f"{name} is removed", left)]


def replacing(survey: dict[str, Any], old: str, new: str) -> list[Step]:
    """The steps of a replacement. A member with a new name votes before the old one is removed.
    With the same name, an empty disk takes the place of a lost one."""
    known = votes(survey)
    left = {n: health for n, health in known.items() if n != old}
    now = Step("now", known)
    if old == new:
        return [
            now,
            Step(f"{new} starts with an empty disk and catches up", left),
            Step(f"{new} votes", {**left, new: MemberHealth()}),
        ]
    return [
        now,
        Step(f"{new} is invited, joins and catches up", known),
        Step(f"{new} votes", {**known, new: MemberHealth()}),
        Step(f"{old} is removed", {**left, new: MemberHealth()}),
    ]


def worst(steps: Iterable[Step]) -> Step:
    """The step at which the fewest failures are survived."""
    return min(steps, key=lambda s: s.spare)


# -- would it be refused? ------------------------------------------------------------------------
def objection(survey: dict[str, Any], steps: Iterable[Step], *, force: bool) -> str:
    """Why the leader would refuse these steps because of the number of voters, or because another
    change is under way; empty if it would not."""
    if survey["pending"]:
        return f"an earlier change, log entry {survey['index']}, is not committed yet"
    for before, after in pairwise(steps):
        if not after.voters:
            return f"at the step '{after.what}' there would be no voter left"
        if not force and (problem := quorum_problem(before.voters, after.voters)):
            return f"at the step '{after.what}' {problem}; --force allows it"
    return ""


def check_for_older_leader(survey: dict[str, Any], before: Step, after: Step) -> None:
    """Check the quorum in place of a leader of version 0.4, which counts only heartbeats.

    Raises:
        RequestError: With the code `quorum_at_risk`, if the change would stop writes.
    """
    is_older = "installing" not in survey["members"][0]
    if is_older and after.voters and (problem := quorum_problem(before.voters, after.voters)):
        raise request_error(Code.QUORUM_AT_RISK, f"afterwards {problem}", "no", survey["leader"])


def role_of(survey: dict[str, Any], name: str) -> str:
    """leader, voter, learner or invited; empty if there is no such member."""
    return next((str(m["role"]) for m in survey["members"] if m["name"] == name), "")


def votes_already(survey: dict[str, Any], name: str) -> bool:
    return role_of(survey, name) in ("leader", "voter")


def was_removed(survey: dict[str, Any], name: str) -> bool:
    """Whether a member of this name was removed. An older leader does not report it."""
    return name in survey.get("removed", ())


def objection_to_adding(survey: dict[str, Any], name: str) -> str:
    """Why this name cannot be invited. An invitation may be repeated until the node has joined."""
    role = role_of(survey, name)
    if role in ("leader", "voter"):
        return f"{name} is a member already"
    if not role and len(survey["members"]) >= MAX_MEMBERS:
        return f"a cluster has at most {MAX_MEMBERS} members, and this one is full"
    return growth_problem(survey)


def growth_problem(survey: dict[str, Any]) -> str:
    """Return why the leader accepts no second node, or "". A leader of 0.4 does not report it."""
    return str(survey.get("cannot_grow", ""))


def objection_to_promoting(survey: dict[str, Any], name: str) -> str:
    """Why this member cannot become a voter; empty if it can."""
    role = role_of(survey, name)
    if role == "learner":
        return ""
    return f"{name} {_NO_LEARNER[role]}" if role else _stranger(survey, name)


def objection_to_changing(survey: dict[str, Any], name: str) -> str:
    """Why this member cannot be removed, updated or replaced; empty if it can."""
    return "" if role_of(survey, name) else _stranger(survey, name)


_NO_LEARNER = {
    "leader": "votes already",
    "voter": "votes already",
    "invited": "has not joined yet",
}


def _stranger(survey: dict[str, Any], name: str) -> str:
    known = ", ".join(m["name"] for m in survey["members"])
    return f"{name} is not a member; the members are {known}"
