"""Asks the leader which members can persist a write now, for commands that decide by it."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dkv.admin.identity import load_caller_identity
from dkv.client import Client, RequestError
from dkv.health import REPLICATION, MemberHealth

_POLL_S = 0.05  # between two questions to the leader


def send_probe_write(kv: Client, options: dict[str, Any]) -> None:
    """Make every member write to its log, because an idle member does not notice a hung disk.

    Opening and closing a session changes no key and no revision. Errors are ignored: the survey
    that follows explains them.

    Args:
        kv: The client. If its role is reader, nothing is sent: it would be logged as denied.
        options: The options with which the client was created.
    """
    identity = load_caller_identity(options)
    if identity is not None and identity.certificate.role == "reader":
        return
    with suppress(RequestError):
        session = kv.execute("open_session")[0]
        kv.execute("close_session", session=session)


def probe_members(kv: Client, options: dict[str, Any]) -> dict[str, Any]:
    """Return a `poll_member_list` that shows which members have stored the write of `send_probe_write`.

    Raises:
        RequestError: No leader answered.
    """
    kv.execute("member_list")  # without a leader, fail after one timeout instead of two
    send_probe_write(kv, options)
    return poll_member_list(lambda: kv.execute("member_list"), options["timeout"])


def poll_member_list(
    ask: Callable[[], dict[str, Any]],
    timeout_s: float,
    now_s: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], object] = time.sleep,
) -> dict[str, Any]:
    """The answer to `member_list`, in which only members that the leader has heard during this call
    are alive.

    A leader calls a member alive for a second after its last message, and a new leader begins as if
    it had just heard everybody. So the leader is asked until it has heard each member again, which
    takes a heartbeat, or has given it up, or `timeout_s` have passed. Likewise, a stall takes
    seconds to show, so each member must store what is committed now, or be found unhealthy.
    `now_s` and `sleep` are the clock."""
    survey = ask()
    commit = survey["commit"]
    since_s = asked_s = now_s()
    give_up_s = since_s + timeout_s
    while True:
        passed_ms = int((asked_s - since_s) * 1_000)
        others = (m for m in survey["members"] if m["alive"] and m["heard_ms"] is not None)
        unheard = [m for m in others if m["heard_ms"] >= passed_ms]
        healthy = (m for m in survey["members"] if MemberHealth.from_response(m).can_persist)
        behind = [m for m in healthy if m["match"] is not None and m["match"] < commit]
        if not (unheard or behind) or asked_s > give_up_s:
            break
        sleep(_POLL_S)
        before = survey
        asked_s = now_s()
        survey = ask()
        if (survey["leader"], survey["term"]) != (before["leader"], before["term"]):
            since_s = asked_s = now_s()
    for member in unheard:
        member["alive"] = False
    for member in behind:
        member["stalled"] = REPLICATION
    return survey
