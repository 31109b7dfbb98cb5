"""Find out which members can persist a write right now.

The leader's member list can be a few seconds out of date, which is too stale for deciding whether
a member may be stopped or removed.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from dkv._protocol import ops
from dkv._protocol.results import OpenSessionResult
from dkv._protocol.status import MemberList
from dkv.client import Client, RequestError
from dkv_actors.core.health import REPLICATION, MemberHealth
from dkv_services.admin.access_rules import caller_permissions
from dkv_services.admin.monitoring.member_list import fetch_member_list

_POLL_INTERVAL_S = 0.05


def send_probe_write(client: Client) -> None:
    """Make every member write to its log, because an idle member does not notice a hung disk.

    The probe opens and closes a client session (Raft thesis §6.3). Both steps append a log entry,
    but change no key and no revision. Errors are ignored, because the member list that the caller
    fetches next explains them.

    Args:
        client: The client. If it may not write, no probe is sent, because the node would deny the
            write and log the denial.
    """
    with suppress(RequestError):
        rules = client.access.rules(consistency="serializable")
        if not any(permission.write for permission in caller_permissions(rules)):
            return
        session = OpenSessionResult.from_wire(client.execute(ops.OpenSession()).result).session
        client.execute(ops.CloseSession(session=session))


def probe_members(client: Client, client_options: dict[str, Any]) -> MemberList:
    """Send a probe write, and return a member list that shows which members have persisted it.

    Args:
        client: The client.
        client_options: The keyword arguments with which the client was created.

    Raises:
        RequestError: No leader responded.
    """
    # This first call makes the function fail after one timeout if there is no leader. Starting with
    # the probe would take two timeouts, because the probe ignores errors.
    fetch_member_list(client)
    send_probe_write(client)
    return poll_member_list(lambda: fetch_member_list(client), client_options["timeout"])


def poll_member_list(
    fetch: Callable[[], MemberList],
    timeout_s: float,
    now_s: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], object] = time.sleep,
) -> MemberList:
    """Poll the leader until the health of every member has been confirmed during this call.

    A leader reports a member as alive for a second after its last message, and a new leader
    initially assumes that all members are alive. A stalled disk also takes seconds to show. So each
    member must either be reported as unhealthy, or both respond to a new heartbeat and reach the
    current commit index.

    Args:
        fetch: Requests the member list. Its exceptions propagate.
        timeout_s: How long to poll. Members that are unconfirmed by then are marked as unhealthy.
        now_s: The monotonic clock.
        sleep: Waits for a number of seconds.

    Returns:
        The last member list.
    """
    member_list = fetch()
    commit_index = member_list.commit_index
    started_s = now_s()
    requested_s = started_s
    deadline_s = started_s + timeout_s
    while True:
        elapsed_ms = int((requested_s - started_s) * 1_000)
        silent_members = [
            member
            for member in member_list.members
            if member.alive
            and member.last_contact_ms is not None
            and member.last_contact_ms >= elapsed_ms
        ]
        lagging_members = [
            member
            for member in member_list.members
            if MemberHealth.from_report(member).can_persist
            and member.match_index is not None
            and member.match_index < commit_index
        ]
        if not (silent_members or lagging_members) or requested_s > deadline_s:
            break
        sleep(_POLL_INTERVAL_S)
        previous = member_list
        requested_s = now_s()
        member_list = fetch()
        if member_list.leader != previous.leader or member_list.term != previous.term:
            started_s = now_s()
            requested_s = started_s
    members = []
    for member in member_list.members:
        alive = member.alive and member not in silent_members
        stalled = REPLICATION if member in lagging_members else member.stalled
        members.append(replace(member, alive=alive, stalled=stalled))
    return replace(member_list, members=members)
