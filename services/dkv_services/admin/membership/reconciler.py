"""Converge a cluster's membership to a list of names, for `dkvctl member set`.

The reconciler keeps no state between changes. It plans all remaining changes from the leader's
current member list, applies the first one, and plans again. Lost responses, leader changes and
reruns after an interruption therefore need no special handling.

The order of changes keeps as many voters available as possible:

1. Remove unwanted members that do not vote or cannot store entries. This never risks the quorum.
2. Add the missing members, up to the member limit, and wait until they are voters.
3. Remove the remaining unwanted voters, starting with those that are low on disk space. Among
   equals the leader goes last, after transferring its leadership.
"""

import time
from collections.abc import Callable, Iterator, Set
from itertools import pairwise
from typing import NamedTuple

from dkv._errors import Denied, Invalid, RequestError, after_change
from dkv._limits import MAX_MEMBERS
from dkv._protocol import ops
from dkv._protocol.results import LeaderTransferResult
from dkv._protocol.status import MemberList
from dkv.client._results import Response
from dkv_actors.core.health import MemberHealth, quorum_problem
from dkv_services.admin.membership import preview
from dkv_services.admin.membership.preview import Step
from dkv_services.admin.monitoring import health_rules
from dkv_services.admin.monitoring.member_list import find_member, get_voters
from dkv_services.admin.monitoring.member_probe import poll_member_list
from dkv_services.tool_errors import PreconditionError, ToolError, UnreachableError

_POLL_INTERVAL_S = 0.3
# How long the leader may take to confirm that each member is either up or down.
_PROBE_TIMEOUT_S = 5.0
_DESCRIPTION_BY_OP = {
    "member_add": "is invited",
    "member_promote": "becomes a voter",
    "member_remove": "is removed",
}


class PlannedChange(NamedTuple):
    """One membership request.

    Attributes:
        op: "member_add", "member_promote" or "member_remove".
        name: The member's name.
        voters: The health of each voter after the change, by name.
    """

    op: str
    name: str
    voters: dict[str, MemberHealth]

    @property
    def step(self) -> Step:
        """The change as a step of a preview."""
        return Step(f"{self.name} {_DESCRIPTION_BY_OP[self.op]}", self.voters)


class Plan(NamedTuple):
    """The changes that lead to the desired membership.

    Attributes:
        member_list: The state that the plan starts from.
        changes: The changes, in order.
    """

    member_list: MemberList
    changes: list[PlannedChange]

    @property
    def steps(self) -> list[Step]:
        """The current state, followed by one step per change."""
        return [preview.current_step(self.member_list), *(change.step for change in self.changes)]

    @property
    def names_to_remove(self) -> list[str]:
        """The sorted names of the members that the plan removes."""
        return sorted(change.name for change in self.changes if change.op == "member_remove")

    @property
    def problem(self) -> str:
        """Why the plan would be rejected or lose the quorum, or "" if it is safe."""
        # A single-node cluster may be configured in a way that rules out adding members.
        growth_problem = preview.growth_problem(self.member_list)
        for change, (before, step) in zip(self.changes, pairwise(self.steps), strict=True):
            if growth_problem and change.op != "member_remove":
                return growth_problem
            if not step.voters:
                return (
                    f"after {step.description}, there would be no voters left. "
                    "Keep at least one current voter in the list, or omit --no-wait"
                )
            if problem := quorum_problem(before.voters, step.voters):
                unhealthy = [name for name, voter in step.voters.items() if not voter.can_persist]
                return (
                    f"the cluster would lose quorum: after {step.description}, {problem}. "
                    f"Fix {', '.join(unhealthy)} first"
                )
        return ""


def _plan_changes(
    member_list: MemberList, desired_names: Set[str], wait_for_voters: bool
) -> Iterator[PlannedChange]:
    """Yield the changes in order, assuming that each new member will be healthy."""
    names = {member.name for member in member_list.members}
    voters = get_voters(member_list)
    leader = member_list.leader
    while True:
        # Low disk space makes a voter unfit for writes that add data (`can_persist` is false). It
        # still replicates other entries, such as membership changes (`stores_entries` is true).
        healthy = {name for name, voter in voters.items() if voter.can_persist}
        replicating = {name for name, voter in voters.items() if voter.stores_entries}
        to_add = desired_names - names
        to_promote = (names & desired_names) - voters.keys()
        to_remove = sorted(names - desired_names, reverse=True)
        to_remove.sort(key=lambda name: (name in replicating, name in healthy, name == leader))
        has_safe_removal = to_remove and to_remove[0] not in replicating
        if not has_safe_removal and to_add and len(names) < MAX_MEMBERS:
            op = "member_add"
            name = min(to_add)
            names.add(name)
        elif not has_safe_removal and wait_for_voters and to_promote:
            op = "member_promote"
            name = min(to_promote)
            voters[name] = MemberHealth()
        elif to_remove:
            op = "member_remove"
            name = to_remove[0]
            names.remove(name)
            voters.pop(name, None)
        else:
            return
        yield PlannedChange(op, name, dict(voters))


class MembershipReconciler:
    """Plans and applies membership changes until the cluster has the desired members.

    Failed requests are retried, except that `Denied` and `Invalid` are raised immediately.
    After a change, they are raised as `Uncertain`.

    Args:
        execute: Sends a request, like `Client.execute`.
        desired_names: The names that the members should have.
        timeout_s: The time limit for `plan`, and separately for `reconcile`.
        wait_for_voters: Whether new members must become voters, rather than just be added.
        log: Receives a message for each change and for each new reason to wait.
        now_s: The monotonic clock.
        sleep: Waits for a number of seconds.
    """

    def __init__(
        self,
        execute: Callable[[ops.Operation], Response],
        desired_names: Set[str],
        timeout_s: float,
        *,
        wait_for_voters: bool,
        log: Callable[[str], object],
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        self._execute = execute
        self._desired_names = desired_names
        self._wait_for_voters = wait_for_voters
        self._log = log
        self._timeout_s = timeout_s
        self._now_s = now_s
        self._sleep = sleep
        self._deadline_s = now_s() + timeout_s
        self._last_wait_reason = ""
        self._progress = ""  # The last change that was made.

    def plan(self) -> Plan:
        """Wait for a leader with no uncommitted membership change, and return the plan.

        Raises:
            UnreachableError: There was no such leader before the timeout.
        """
        while True:
            try:
                member_list = poll_member_list(
                    lambda: MemberList.from_wire(self._execute(ops.MemberList()).result),
                    _PROBE_TIMEOUT_S,
                    self._now_s,
                    self._sleep,
                )
            except Denied, Invalid:
                with after_change(self._progress):
                    raise
            except RequestError as error:
                self._wait(f"cannot reach a leader ({error})", UnreachableError)
                continue
            if not member_list.change_pending:
                changes = _plan_changes(member_list, self._desired_names, self._wait_for_voters)
                return Plan(member_list, list(changes))
            self._wait("an earlier membership change is not committed yet", UnreachableError)

    def reconcile(self) -> None:
        """Apply changes until none remain, pausing while the plan would lose the quorum.

        Raises:
            UnreachableError: The timeout expired while waiting for a leader, before any change.
            PreconditionError: The timeout expired with changes remaining.
        """
        self._deadline_s = self._now_s() + self._timeout_s
        while (plan := self.plan()).changes:
            try:
                wait_reason = plan.problem or self._apply(plan.changes[0], plan.member_list)
            except Denied, Invalid:
                with after_change(self._progress):
                    raise
            except RequestError as error:
                wait_reason = str(error)
            self._wait(wait_reason, PreconditionError)
        members = plan.member_list.members
        self._log(f"current members: {', '.join(member.name for member in members)}")
        for member in members:
            problem = health_rules.problem_seen_by_leader(member)
            if problem and member.role != "invited":
                self._log(f"{member.name} {problem}")

    def _apply(self, change: PlannedChange, member_list: MemberList) -> str:
        """Apply or prepare a change. Return the reason to wait, or "" if progress was made."""
        name = change.name
        if change.op == "member_remove" and name == member_list.leader:
            response = self._execute(ops.LeaderTransfer())
            new_leader = LeaderTransferResult.from_wire(response.result).leader
            self._log(f"transferring leadership from {name} to {new_leader}")
            return ""
        if change.op == "member_promote" and (member := find_member(member_list, name)):
            if member.role == "invited":
                return f"{name} has not joined yet; check that it is running, and read its log"
            if member.auto_promote:
                state = "and is catching up" if member.alive else "but is not responding"
                return f"{name} has joined {state}"
        self._execute(ops.CLASSES[change.op].from_wire((change.op, name)))
        self._progress = f"changing member {name}"
        self._log(change.step.description)
        return ""

    def _wait(self, reason: str, timeout_error: type[ToolError]) -> None:
        """Raise `timeout_error` after the deadline. Otherwise pause, unless `reason` is empty."""
        if self._now_s() >= self._deadline_s:
            message = f"timed out after {self._timeout_s:g}s (rerun the command to resume)"
            if self._progress:
                timeout_error = PreconditionError  # `UnreachableError` says that nothing was done.
            raise timeout_error(f"{message}: {reason}" if reason else message)
        if reason not in ("", self._last_wait_reason):
            self._log(f"waiting: {reason}")
        self._last_wait_reason = reason
        self._sleep(_POLL_INTERVAL_S if reason else 0)
