"""Checks that a binding's revocation cannot overtake the grant of a lock or lease that it gave up.

    python -m tests.system.bindings.cleanup_check CMD ARG...

CMD is a binding's conformance driver. A fake node delays the grant, and executes it right after
the revocation. Only the revocation's `lowest_sequence` can then stop the grant, and an earlier
write that is still in flight keeps that number too low.
"""

import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bindings.conformance.case import NO_REPLY, expect, expect_ok
from bindings.conformance.credentials import TestCredentials
from bindings.conformance.driver import ConformanceError
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import Harness
from tests.support.host.isolation import isolated

_CALL_TIMEOUT_MS = 1_000
_LONG_MS = 60_000
_CALLS: dict[str, dict[str, Any]] = {"lock": {"key": b"lock", "wait_ms": 100}, "lease": {}}


def check_cleanup(harness: Harness, call: str) -> None:
    """Let the call's grant time out behind a slow put. Raise `ConformanceError` if it survives."""
    harness.timeout_ms = _CALL_TIMEOUT_MS
    expect_ok(harness, harness.call("put", key=b"k", value=b"", timeout_ms=_LONG_MS))
    is_put_delayed = True

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        grants = harness.received("txn", "lease_grant")
        if request.name == "lease_revoke":
            reply = harness.process(request)
            harness.process(grants[0])
            return [reply]
        is_grant = bool(grants) and request.op == grants[0].op
        return NO_REPLY if is_grant or (request.name == "put" and is_put_delayed) else None

    harness.handler = handler
    put_count = len(harness.received("put"))
    harness.call("put", key=b"slow", value=b"", timeout_ms=_LONG_MS)
    harness.wait_for(lambda: len(harness.received("put")) > put_count, _LONG_MS / 1_000)
    # The caller must not wait for the put, but the revocation must outlast the client's timeout.
    harness.wait_for_outcome(harness.call(call, ttl_ms=_LONG_MS, **_CALLS[call]))
    harness.run_for(_CALL_TIMEOUT_MS / 1_000)
    is_put_delayed = False
    is_revoked = harness.wait_for(lambda: bool(harness.received("lease_revoke")), _LONG_MS / 1_000)
    expect(is_revoked, "the client did not revoke the lease")
    expect(not harness.store.leases, "the revocation overtook the grant, so the lease remains")


@isolated()
def main(command: list[str]) -> int:
    all_passed = True
    with tempfile.TemporaryDirectory() as directory:
        credentials = TestCredentials(Path(directory), time.time_ns() // 1_000_000)
        for call in _CALLS:
            result = "passed"
            with Harness(command, credentials) as harness:
                try:
                    check_cleanup(harness, call)
                except ConformanceError as error:
                    result = str(error)
                    all_passed = False
            print(f"a {call} whose grant is delayed: {result}", flush=True)
    return 0 if all_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
