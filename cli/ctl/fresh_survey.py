"""Asks the leader which members are up now, for commands that decide by it."""

import time
from collections.abc import Callable
from typing import Any

_POLL_S = 0.05  # between two questions to the leader


def fresh_survey(
    ask: Callable[[], dict[str, Any]],
    timeout_s: float,
    now_s: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], object] = time.sleep,
) -> dict[str, Any]:
    """The answer to `member_list`, in which only members that the leader has heard during this call
    are alive.

    A leader calls a member alive for a second after its last message, and a new leader begins as if
    it had just heard everybody. So the leader is asked until it has heard each member again, which
    takes a heartbeat, or has given it up, or `timeout_s` have passed. `now_s` and `sleep` are the
    clock."""
    survey = ask()
    since_s = asked_s = now_s()
    give_up_s = since_s + timeout_s
    while True:
        passed_ms = int((asked_s - since_s) * 1_000)
        others = (m for m in survey["members"] if m["alive"] and m["heard_ms"] is not None)
        unheard = [m for m in others if m["heard_ms"] >= passed_ms]
        if not unheard or asked_s > give_up_s:
            break
        sleep(_POLL_S)
        before, asked_s = survey, now_s()
        survey = ask()
        if (survey["leader"], survey["term"]) != (before["leader"], before["term"]):
            since_s = asked_s = now_s()
    for member in unheard:
        member["alive"] = False
    return survey
