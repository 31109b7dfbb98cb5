"""Checks that a binding's counter program distinguishes delayed increments from real errors.

    python -m tests.system.bindings.counter_check CMD ARG...

CMD is a binding's `dkv-counter`, which increments a counter and verifies the total. Here it runs
against a fake cluster. A write with an unknown outcome may be applied after the read that checks
for it, and the program must accept that. It must fail on a lost or extra increment.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bindings.conformance.case import NO_REPLY
from bindings.conformance.credentials import TestCredentials
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import Harness
from tests.support.host.isolation import isolated

_THIRD_VALUE = b"3"
_EXIT_TIMEOUT_S = 60
_CALL_TIMEOUT_S = 5  # the default timeout of the clients

# Returns the fake node's replies to a request, or None to let the node handle it normally.
Interceptor = Callable[[Harness, ReceivedOp], list[FakeReply] | None]


class Case(NamedTuple):
    name: str
    seconds: int  # How long the counter program runs.
    should_succeed: bool
    create_interceptor: Callable[[], Interceptor]


def _delay_increment() -> Interceptor:
    """Do not respond to the third increment, and apply it after the read that checks for it."""
    delayed_requests: list[ReceivedOp] = []
    is_applied = False

    def intercept(harness: Harness, request: ReceivedOp) -> list[FakeReply] | None:
        nonlocal is_applied
        if request.name == "put" and request.arguments["value"] == _THIRD_VALUE and not is_applied:
            delayed_requests.append(request)
            return NO_REPLY
        if request.name == "get" and delayed_requests and not is_applied:
            reply = harness.process(request)
            harness.process(delayed_requests[0])
            is_applied = True
            return [reply]
        return None

    return intercept


def _lose_increment() -> Interceptor:
    """Acknowledge the third increment, and then lose it."""

    def intercept(harness: Harness, request: ReceivedOp) -> list[FakeReply] | None:
        if request.name != "put" or request.arguments["value"] != _THIRD_VALUE:
            return None
        old_item = harness.store.keys[request.arguments["key"]]
        reply = harness.process(request)
        harness.store.keys[request.arguments["key"]] = old_item
        return [reply]

    return intercept


def _add_extra_increment() -> Interceptor:
    """Delay the third increment, and also apply an increment that no client requested."""
    delay = _delay_increment()

    def intercept(harness: Harness, request: ReceivedOp) -> list[FakeReply] | None:
        replies = delay(harness, request)
        key = request.arguments.get("key")
        if request.name == "get" and key is not None and replies is not None:
            item = harness.store.keys[key]
            harness.store.keys[key] = item._replace(value=b"4", mod_revision=99)
        return replies

    return intercept


CASES = (
    Case("a delayed increment", 2 * _CALL_TIMEOUT_S, True, _delay_increment),
    Case("a delayed last increment", _CALL_TIMEOUT_S - 1, True, _delay_increment),
    Case("a lost increment", 2, False, _lose_increment),
    Case("an extra increment", 2 * _CALL_TIMEOUT_S, False, _add_extra_increment),
)


def run_counter(command: list[str], seconds: int, harness: Harness) -> tuple[int | None, str]:
    """Run the counter, and return its exit code (None after a timeout) and its output."""
    names = "DKV_TRUST", "DKV_CERTIFICATE", "DKV_KEY"
    files = dict(zip(names, map(str, harness.credentials.default_files), strict=True))
    counter = subprocess.Popen(
        [*command, "--counters", "1", "--seconds", str(seconds)],
        env={**os.environ, **files, "DKV_ENDPOINTS": ",".join(harness.endpoints)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    has_exited = harness.wait_for(lambda: counter.poll() is not None, _EXIT_TIMEOUT_S)
    counter.kill()
    return counter.wait() if has_exited else None, counter.communicate()[0].strip()


def run_case(case: Case, command: list[str], credentials: TestCredentials) -> str:
    """Return a description of the failure, or "" if the case passes."""
    with Harness((), credentials) as harness:
        intercept = case.create_interceptor()
        harness.handler = lambda request: intercept(harness, request)
        code, output = run_counter(command, case.seconds, harness)
    if code is None:
        return f"did not exit within {_EXIT_TIMEOUT_S} s: {output}"
    return "" if (code == 0) == case.should_succeed else f"exited with code {code}: {output}"


@isolated()
def main(command: list[str]) -> int:
    all_passed = True
    with tempfile.TemporaryDirectory() as directory:
        credentials = TestCredentials(Path(directory), time.time_ns() // 1_000_000)
        for case in CASES:
            failure = run_case(case, command, credentials)
            print(f"{case.name}: {failure or 'passed'}", flush=True)
            all_passed = all_passed and not failure
    return 0 if all_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
