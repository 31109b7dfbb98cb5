"""The preview of a membership change, for `--dry-run`. It computes only; nothing is changed.

For each step it gives the voters, the majority and how many more failures the cluster survives. It
also predicts whether the leader would refuse the change, as far as the survey of the members (the
answer to `member_list`) tells.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from dkv.cli.output import Record
from dkv.limits import MEMBERS_MAX

_DISK_FULL = 2  # a member's `space_level`


class Step(NamedTuple):
    """A step of a change, in words, and the voters after it. `alive`: how many of them were up when
    the survey was made."""

    what: str
    voters: tuple[str, ...]
    alive: int

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def spare(self) -> int:
        """How many more voters may fail; negative: writes are impossible."""
        return self.alive - self.majority

    def record(self) -> Record:
        return {
            "step": self.what,
            "voters": len(self.voters),
            "majority": self.majority,
            "alive": self.alive,
            "survives": max(self.spare, 0),
            "writes": self.spare >= 0,
        }


def votes(survey: dict[str, Any]) -> dict[str, bool]:
    """For each voter, whether it is up."""
    voting = ("leader", "voter")
    return {m["name"]: bool(m["alive"]) for m in survey["members"] if m["role"] in voting}


def writers(survey: dict[str, Any]) -> dict[str, bool]:
    """For each voter, whether it is up and stores entries. One with a full disk only answers."""
    full = {m["name"] for m in survey["members"] if (m["space_level"] or 0) >= _DISK_FULL}
    return {name: is_up and name not in full for name, is_up in votes(survey).items()}


def step(what: str, known: dict[str, bool]) -> Step:
    return Step(what, tuple(sorted(known)), sum(known.values()))


def adding(survey: dict[str, Any], name: str, *, learner: bool) -> list[Step]:
    known = votes(survey)
    steps = [step("now", known), step(f"{name} is invited, joins and catches up", known)]
    return steps if learner else [*steps, step(f"{name} votes", {**known, name: True})]


def promoting(survey: dict[str, Any], name: str) -> list[Step]:
    known = votes(survey)
    alive = any(m["alive"] for m in survey["members"] if m["name"] == name)
    return [step("now", known), step(f"{name} votes", {**known, name: alive})]


def removing(survey: dict[str, Any], name: str) -> list[Step]:
    known = votes(survey)
    left = {n: up for n, up in known.items() if n != name}
    return [step("now", known), step(f"{name} is removed", left)]


def replacing(survey: dict[str, Any], old: str, new: str) -> list[Step]:
    """The steps of a replacement. A member with a new name votes before the old one is removed.
    With the same name, an empty disk takes the place of a lost one."""
    known = votes(survey)
    left = {n: up for n, up in known.items() if n != old}
    now = step("now", known)
    if old == new:
        return [
            now,
            step(f"{new} starts with an empty disk and catches up", left),
            step(f"{new} votes", {**left, new: True}),
        ]
    return [
        now,
        step(f"{new} is invited, joins and catches up", known),
        step(f"{new} votes", {**known, new: True}),
        step(f"{old} is removed", {**left, new: True}),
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
    least = worst(steps)
    if not least.voters:
        return f"at the step '{least.what}' there would be no voter left"
    if least.spare < 0 and not force:
        up = f"only {least.alive} voters would be up, and {least.majority} are needed"
        return f"at the step '{least.what}' {up}; --force allows it"
    return ""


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
    if not role and len(survey["members"]) >= MEMBERS_MAX:
        return f"a cluster has at most {MEMBERS_MAX} members, and this one is full"
    return objection_to_growing(survey)


def objection_to_growing(survey: dict[str, Any]) -> str:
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
