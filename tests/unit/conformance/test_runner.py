"""What the conformance kit reports about unfinished drivers."""

import sys

import pytest

from bindings.conformance.runner import BROKEN, SKIPPED, check_client

_STUB_DRIVER = """
import json, sys
print('{"ready": "stub"}', flush=True)
for line in sys.stdin:
    print(json.dumps({"n": json.loads(line)["n"], "ok": {"mod_revision": 1}}), flush=True)
"""


def test_driver_that_fakes_success_fails() -> None:
    """An unfinished driver might report success without contacting a node."""
    (dead, hung) = check_client((sys.executable, "-c", _STUB_DRIVER), ("C40",))
    message = (
        "the client reported success for a put request, but no node received a `put` operation"
    )
    assert {(verdict.outcome, verdict.message) for verdict in (dead, hung)} == {(BROKEN, message)}


@pytest.mark.ci
def test_unsupported_features_are_skipped() -> None:
    verdicts = check_client((sys.executable, "-c", _STUB_DRIVER), ("C90", "C100", "C111", "C121"))
    assert {(verdict.outcome, verdict.message) for verdict in verdicts} == {
        (SKIPPED, f"the driver does not offer the optional `{feature}` feature")
        for feature in ("txn", "lease", "watch", "lock")
    }


@pytest.mark.ci
def test_driver_that_exits_at_once_fails_its_case_and_the_wire_rules() -> None:
    verdicts = check_client((sys.executable, "-c", ""), ("C1", "C5", "C11"))
    no_requests = "cannot check this rule because the client sent no requests"
    assert [(verdict.rule, verdict.outcome, verdict.message) for verdict in verdicts] == [
        ("C11", BROKEN, "the driver exited before printing its `ready` line"),
        ("C1", BROKEN, no_requests),
        ("C5", BROKEN, no_requests),
    ]


@pytest.mark.ci
def test_wire_rule_can_be_checked_on_its_own() -> None:
    (verdict,) = check_client((sys.executable, "-Sc", ""), ("C1",), jobs=4)
    assert (verdict.rule, verdict.outcome) == ("C1", BROKEN)
