"""Perform single membership changes, and wait for them to take effect.

The `member_list` arguments are a recent response from the leader. Every function also raises
`RequestError` if the leader rejects a request.

A member that has lost its data has a new disk id, and can rejoin only after `replace_disk`.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum, auto

from dkv._errors import Code, after_change
from dkv._protocol import ops
from dkv._protocol.results import LeaderTransferResult
from dkv._protocol.status import MemberList, MemberReport
from dkv.client import Client, RequestError
from dkv_services.admin.membership import preview
from dkv_services.admin.monitoring.member_list import VOTING_ROLES, fetch_member_list, find_member
from dkv_services.tool_errors import OutcomeUnknownError, PreconditionError

NO_LEADER_CODES = (Code.NO_LEADER, Code.NOT_LEADER, Code.TIMEOUT, Code.BOOTSTRAPPING)

_POLL_INTERVAL_S = 0.3
_TRANSFER_POLL_INTERVAL_S = 0.05
# The leader normally knows within a second whether a member's old disk is still in use.
_REPLACEMENT_TIMEOUT_S = 30.0


class DiskReplacement(Enum):
    """The state of a member after `replace_disk`.

    Attributes:
        NOT_NEEDED: The member is up with its old disk, so nothing changes.
        AWAITING_NODE: The member still has to rejoin or catch up.
        JOINED: A node that was waiting with an empty disk has already joined.
    """

    NOT_NEEDED = auto()
    AWAITING_NODE = auto()
    JOINED = auto()


def require_member(member_list: MemberList, name: str) -> MemberReport:
    """Return a member that was known to exist.

    Raises:
        PreconditionError: The member has been removed in the meantime.
    """
    member = find_member(member_list, name)
    if member is None:
        raise PreconditionError(f"member {name} was removed while this command was running")
    return member


def invite_member(
    client: Client,
    member_list: MemberList,
    name: str,
    *,
    peer_address: str,
    client_address: str,
    learner: bool,
) -> MemberList:
    """Add a member, unless an earlier attempt did. Its role is "invited" until its node joins.

    Args:
        client: A client with the admin role.
        member_list: The current members.
        name: The new member's name.
        peer_address: Its address for other nodes. If empty, the node reports it when it joins.
        client_address: Its address for clients. It may be empty too.
        learner: Keep the member a learner, instead of promoting it once it has caught up.

    Returns:
        A member list that includes the member.

    Raises:
        PreconditionError: The cluster is a single node that is not configured to accept others.
    """
    if problem := preview.growth_problem(member_list):
        raise PreconditionError(problem)
    member = find_member(member_list, name)
    if member is None or member.role not in ("learner", "invited"):
        result = client.execute(
            ops.MemberAdd(
                name=name, learner=learner, peer_address=peer_address, client_address=client_address
            )
        ).result
        return MemberList.from_wire(result)
    return member_list


def replace_disk(
    client: Client, member_list: MemberList, name: str
) -> tuple[DiskReplacement, MemberList]:
    """Allow a member to rejoin with an empty disk, and wait to learn whether it needs to.

    The wait is necessary because a member that has only just died is still reported as alive.

    Returns:
        The member's state, and the member list that showed it.

    Raises:
        OutcomeUnknownError: No leader reported the member's state in time.
    """
    old_disk_id = require_member(member_list, name).disk_id
    client.execute(ops.MemberReplace(name=name))
    with after_change(f"allowing {name} to rejoin"):
        for latest in _poll_members(client, _REPLACEMENT_TIMEOUT_S):
            member = require_member(latest, name)
            if member.disk_id != old_disk_id:
                return DiskReplacement.JOINED, latest
            # The leader clears `replaceable` if the member responds with its old disk.
            if member.role in VOTING_ROLES and not member.replaceable:
                return DiskReplacement.NOT_NEEDED, latest
            if member.role in ("invited", "learner") or not member.alive:
                return DiskReplacement.AWAITING_NODE, latest
    raise OutcomeUnknownError(
        f"timed out after {_REPLACEMENT_TIMEOUT_S:g}s waiting for the leader to report the state "
        f"of {name}; rerun the command"
    )


def wait_for_role(
    client: Client,
    name: str,
    role: str,
    timeout_s: float,
    on_progress: Callable[[MemberReport, int], None],
) -> None:
    """Wait until a member has a role, with no promotion or disk replacement outstanding.

    Args:
        client: The client.
        name: The member's name.
        role: "learner" or "voter".
        timeout_s: How long to wait.
        on_progress: Called after each poll with the member and the leader's commit index.

    Raises:
        PreconditionError: The timeout expired, or the member was removed.
    """
    for member_list in _poll_members(client, timeout_s):
        member = require_member(member_list, name)
        if member.role in (role, "leader") and not (member.auto_promote or member.replaceable):
            return
        on_progress(member, member_list.commit_index)
    raise PreconditionError(
        f"timed out after {timeout_s:g}s waiting for {name} to become a {role}. Rerun the command "
        "to keep waiting, check progress with `dkvctl member list`, or cancel with "
        f"`dkvctl member remove {name}`"
    )


def transfer_leadership(client: Client, name: str, timeout_s: float) -> MemberList:
    """Transfer leadership, and wait for the election.

    Args:
        client: A client with the admin role.
        name: The new leader, or "" for the most up-to-date voter.
        timeout_s: How long to wait for a new term.

    Returns:
        The new leader's member list.

    Raises:
        PreconditionError: A different member is the leader afterwards.
    """
    before = fetch_member_list(client)
    response = client.execute(ops.LeaderTransfer(name=name))
    transferee = LeaderTransferResult.from_wire(response.result).leader
    if transferee != before.leader:
        _wait_for_later_term(client, before.term, timeout_s)
    with after_change(f"transferring leadership to {transferee}"):
        after = fetch_member_list(client)
    if after.leader != transferee:
        raise PreconditionError(
            f"leader transfer to {transferee} did not take effect; the leader is {after.leader}"
        )
    return after


def _wait_for_later_term(client: Client, term: int, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with suppress(RequestError):
            if fetch_member_list(client).term > term:
                return
        time.sleep(_TRANSFER_POLL_INTERVAL_S)


def _poll_members(client: Client, timeout_s: float) -> Iterator[MemberList]:
    """Yield the member list repeatedly until the timeout, skipping periods without a leader."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        try:
            member_list = fetch_member_list(client)
        except RequestError as error:
            if error.code not in NO_LEADER_CODES:
                raise
        else:
            yield member_list
        time.sleep(_POLL_INTERVAL_S)
