"""Plays a cluster to the counter program of a binding: can it tell a late step from a lost one?

    python -m tests.system.bindings.counter_check CMD ARG...

CMD is a binding's `dkv-counter`. A write with an unknown outcome may be carried out after the read
that looked for it: that is no step too many. A missing or repeated step must be found.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dkv.conformance.case import NO_REPLY
from dkv.conformance.credentials import TestCredentials
from dkv.conformance.fake_node import FakeReply, ReceivedOp
from dkv.conformance.harness import Harness

_STEP = b"3"
_ENDS_S = 60
_CALL_S = 5  # a call's deadline, if the program sets none

Act = Callable[[Harness, ReceivedOp], list[FakeReply] | None]


class Case(NamedTuple):
    name: str
    seconds: int
    is_exact: bool
    act: Callable[[], Act]


def _late() -> Act:
    """The third step gets no answer. It is carried out after the read that looks for it."""
    held: list[ReceivedOp] = []
    carried_out = False

    def act(harness: Harness, seen: ReceivedOp) -> list[FakeReply] | None:
        nonlocal carried_out
        if seen.name == "put" and seen.arguments["value"] == _STEP and not carried_out:
            held.append(seen)
            return NO_REPLY
        if seen.name == "get" and held and not carried_out:
            reply = harness.process(seen)
            harness.process(held[0])
            carried_out = True
            return [reply]
        return None

    return act


def _lost() -> Act:
    """The third step is acknowledged, and then lost."""

    def act(harness: Harness, seen: ReceivedOp) -> list[FakeReply] | None:
        if seen.name != "put" or seen.arguments["value"] != _STEP:
            return None
        before = harness.store.keys[seen.arguments["key"]]
        reply = harness.process(seen)
        harness.store.keys[seen.arguments["key"]] = before
        return [reply]

    return act


def _twice() -> Act:
    """Like `_late`, and one more step is carried out that no client asked for."""
    late = _late()

    def act(harness: Harness, seen: ReceivedOp) -> list[FakeReply] | None:
        told = late(harness, seen)
        key = seen.arguments.get("key")
        if seen.name == "get" and key is not None and told is not None:
            after = harness.store.keys[key]
            harness.store.keys[key] = after._replace(value=b"4", key_revision=99)
        return told

    return act


CASES = (
    Case("a late step", 2 * _CALL_S, True, _late),
    Case("a late step that is the last", _CALL_S - 1, True, _late),
    Case("a lost step", 2, False, _lost),
    Case("a step too many", 2 * _CALL_S, False, _twice),
)


def run(command: list[str], seconds: int, harness: Harness) -> tuple[int | None, str]:
    """Run the counter. Returns its exit code, or None if it did not end, and its output."""
    names = "DKV_TRUST", "DKV_CERTIFICATE", "DKV_KEY"
    files = dict(zip(names, map(str, harness.credentials.default_files), strict=True))
    counter = subprocess.Popen(
        [*command, "--counters", "1", "--seconds", str(seconds)],
        env={**os.environ, **files, "DKV_ENDPOINTS": ",".join(harness.endpoints)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    ended = harness.wait_for(lambda: counter.poll() is not None, _ENDS_S)
    counter.kill()
    return counter.wait() if ended else None, counter.communicate()[0].strip()


def fault(case: Case, command: list[str], credentials: TestCredentials) -> str:
    """A sentence about what went wrong; empty if nothing did."""
    with Harness((), credentials) as harness:
        act = case.act()
        harness.handler = lambda seen: act(harness, seen)
        code, said = run(command, case.seconds, harness)
    if code is None:
        return f"it did not end within {_ENDS_S} s: {said}"
    return "" if (code == 0) == case.is_exact else f"ended with {code}: {said}"


def main(command: list[str]) -> int:
    is_sound = True
    with tempfile.TemporaryDirectory() as directory:
        credentials = TestCredentials(Path(directory), time.time_ns() // 1_000_000)
        for case in CASES:
            words = fault(case, command, credentials)
            print(f"{case.name}: {words or 'passed'}", flush=True)
            is_sound = is_sound and not words
    return 0 if is_sound else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
