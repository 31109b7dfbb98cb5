"""Makes the members of a cluster equal to a list, for `dkvctl member set`.

Nothing is remembered between two changes. The whole way is planned from the leader's present view,
its first change is made, and the way is planned again. So a lost answer, a new leader and a second
run after an interruption all need no code of their own.

The order keeps as many voters up as possible:

1. Remove unwanted members that do not vote or store no entries. That never costs the
   majority.
2. Invite the missing nodes, as far as there is room, and wait until they vote.
3. Remove the other unwanted voters, those with low disks first. Among equals the leader comes last,
   and hands over first.
"""

import time
from collections.abc import Callable, Iterator, Set
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple, TypeVar

from dkv.admin.membership import preview
from dkv.admin.membership.preview import Step
from dkv.errors import Denied, Invalid, RequestError
from dkv.health import MemberHealth, quorum_problem
from dkv.limits import MAX_MEMBERS
from dkv.monitoring import health_rules
from dkv.monitoring.member_probe import poll_member_list
from dkv_cli.exit_codes import CommandError, Exit

_POLL_S = 0.3
_HEARD_S = 5.0  # how long the leader may take to hear each member again, or to give it up
_RESULT = {"member_add": "is invited", "member_promote": "votes", "member_remove": "is removed"}
T = TypeVar("T")


class Change(NamedTuple):
    """The request `op` for the member `name`, and the voters after it."""

    op: str
    name: str
    votes: dict[str, MemberHealth]

    @property
    def step(self) -> Step:
        return Step(f"{self.name} {_RESULT[self.op]}", self.votes)


class Plan(NamedTuple):
    """The changes that lead from `survey`, an answer to `member_list`, to the wanted members."""

    survey: dict[str, Any]
    changes: list[Change]

    @property
    def steps(self) -> list[Step]:
        now = Step("now", preview.votes(self.survey))
        return [now, *(change.step for change in self.changes)]

    @property
    def leaving(self) -> list[str]:
        return sorted(change.name for change in self.changes if change.op == "member_remove")

    @property
    def objection(self) -> str:
        """Why the plan would be refused or lose the quorum; empty if it would not."""
        cannot_grow = preview.growth_problem(self.survey)
        for change, (before, step) in zip(self.changes, pairwise(self.steps), strict=True):
            if cannot_grow and change.op != "member_remove":
                return cannot_grow
            if not step.voters:
                return (
                    f"after {step.what}, no voter would be left. Keep a present voter in the list, "
                    "or leave out --no-wait"
                )
            if problem := quorum_problem(before.voters, step.voters):
                unhealthy = [name for name, voter in step.voters.items() if not voter.can_persist]
                return (
                    f"the quorum would be lost: after {step.what}, {problem}. "
                    f"Bring {', '.join(unhealthy)} back first"
                )
        return ""


def _changes(survey: dict[str, Any], wanted: Set[str], *, waits: bool) -> Iterator[Change]:
    """Yield the changes in their order, assuming that each new member comes up."""
    members = {member["name"] for member in survey["members"]}
    votes = preview.votes(survey)
    while True:
        unwanted = sorted(members - wanted, reverse=True)
        healthy = {name for name, voter in votes.items() if voter.can_persist}
        useful = {name for name, voter in votes.items() if voter.stores_entries}
        unwanted.sort(key=lambda name: (name in useful, name in healthy, name == survey["leader"]))
        is_first_useless = unwanted and unwanted[0] not in useful
        if not is_first_useless and wanted - members and len(members) < MAX_MEMBERS:
            op = "member_add"
            name = min(wanted - members)
            members.add(name)
        elif not is_first_useless and waits and members & wanted - votes.keys():
            op = "member_promote"
            name = min(members & wanted - votes.keys())
            votes[name] = MemberHealth()
        elif unwanted:
            op = "member_remove"
            name = unwanted[0]
            members.remove(name)
            votes.pop(name, None)
        else:
            return
        yield Change(op, name, dict(votes))


def _attempt(do: Callable[..., T], *arguments: Any) -> T | RequestError:
    """Return the result of `do`, or an error that may pass. Other errors are raised."""
    try:
        return do(*arguments)
    except (Denied, Invalid):
        raise
    except RequestError as error:
        return error


class MemberSetter:
    """`ask` is `Client.execute`. `timeout_s` holds for `plan`, and again for `carry_out`. `waits`:
    whether the wanted members must vote, or only be invited. `say` gets a line for each change, and
    for each new reason to wait. `now_s` and `sleep` are the clock."""

    def __init__(
        self,
        ask: Callable[..., Any],
        wanted: Set[str],
        timeout_s: float,
        *,
        waits: bool,
        say: Callable[[str], object],
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        self._ask = ask
        self._wanted = wanted
        self._waits = waits
        self._say = say
        self._timeout_s = timeout_s
        self._now_s = now_s
        self._sleep = sleep
        self._give_up_s = now_s() + timeout_s
        self._reason = ""

    def plan(self) -> Plan:
        """Wait for a leader, and return the plan. Raises `Ended` after the timeout, and `Denied` or
        `Invalid` at once."""
        ask = partial(self._ask, "member_list")
        while True:
            survey = _attempt(poll_member_list, ask, _HEARD_S, self._now_s, self._sleep)
            if isinstance(survey, RequestError):
                self._wait(f"no leader answers ({survey})", Exit.UNAVAILABLE)
            elif survey["pending"]:
                self._wait("a change of the members is not committed yet", Exit.UNAVAILABLE)
            else:
                return Plan(survey, list(_changes(survey, self._wanted, waits=self._waits)))

    def carry_out(self) -> None:
        """Make changes until none is left. While the rest of the way would lose the quorum, wait.
        Raises like `plan`."""
        self._give_up_s = self._now_s() + self._timeout_s
        while (plan := self.plan()).changes:
            reason = plan.objection or _attempt(self._make, plan.changes[0], plan.survey)
            self._wait(str(reason), Exit.UNMET)
        members = plan.survey["members"]
        self._say(f"the members are {', '.join(member['name'] for member in members)}")
        for member in members:
            if member["role"] != "invited" and (
                problem := health_rules.problem_seen_by_leader(member)
            ):
                self._say(f"{member['name']} {problem}")

    def _make(self, change: Change, survey: dict[str, Any]) -> str:
        """Make a change, or prepare it. Returns what it waits for; empty if it has done either."""
        op, name, _votes = change
        if op == "member_remove" and name == survey["leader"]:
            self._say(f"{name} hands leadership to {self._ask('leader_transfer')['leader']}")
            return ""
        found = {member["name"]: member for member in survey["members"]}.get(name, {})
        if op == "member_promote" and found["role"] == "invited":
            return f"{name} has not joined yet: is it started? Its log says what it waits for"
        if op == "member_promote" and found["promote"]:  # the leader promotes it by itself
            return f"{name} has joined, and {'catches up' if found['alive'] else 'is silent'}"
        self._ask(op, name=name)
        self._say(change.step.what)
        return ""

    def _wait(self, reason: str, code: Exit) -> None:
        """Pause, if there is a reason to. Raises `Ended` after the timeout."""
        if self._now_s() >= self._give_up_s:
            message = f"not done after {self._timeout_s:g} s; the same command continues"
            raise CommandError(f"{message}: {reason}" if reason else message, code)
        if reason not in ("", self._reason):
            self._say(f"waiting: {reason}")
        self._reason = reason
        self._sleep(_POLL_S if reason else 0)
