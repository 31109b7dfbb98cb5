"""Runs the conformance test cases in parallel, and checks all the traffic that they produce.

A test case runs a client library against fake nodes to check one of the numbered client rules in
docs/protocol.md. `WIRE_RULES` are the rules that apply to every message of every test case.
"""

import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from bindings.conformance.case import CLIENT_CASES, Case
from bindings.conformance.client_cases import (
    batching,
    leases,
    locks,
    nodes,
    replies,
    retries,
    rotation,
    security,
    transactions,
    watches,
    writes,
)
from bindings.conformance.credentials import TestCredentials
from bindings.conformance.driver import ConformanceError
from bindings.conformance.fake_node import ReceivedOp, Violation
from bindings.conformance.harness import Harness
from bindings.conformance.rules import RULES, WIRE_RULES

# Importing these modules registers their test cases.
_CASE_MODULES = (
    replies,
    leases,
    locks,
    nodes,
    retries,
    rotation,
    security,
    batching,
    transactions,
    watches,
    writes,
)
_MAX_TRACE_LINES = 80
PASSED = "passed"
BROKEN = "BROKEN"
ADVICE = "advice"
SKIPPED = "skipped"


class Verdict(NamedTuple):
    """The result of checking one rule.

    Attributes:
        rule: The rule id, such as "C10".
        outcome: `PASSED`, `BROKEN`, `SKIPPED`, or `ADVICE` for advice that is not followed.
        case: The name of the test case.
        message: Why the case failed or was skipped.
        trace: The nodes' traffic, if the case failed.
        stderr: The driver's diagnostic output, if the case failed.
    """

    rule: str
    outcome: str
    case: str = ""
    message: str = ""
    trace: tuple[str, ...] = ()
    stderr: str = ""


class _CaseResult(NamedTuple):
    verdict: Verdict
    violations: list[Violation]
    message_count: int


def check_client(
    command: Sequence[str], rules: Iterable[str] = (), jobs: int = 1
) -> Iterator[Verdict]:
    """Run the conformance tests against a client library.

    Args:
        command: The command line of the driver, the program that wraps the library.
        rules: The ids of the rules to check, or empty for all. If none of them has a dedicated
            test case, all cases run in order to produce traffic to check.
        jobs: The number of test cases to run in parallel.

    Yields:
        A verdict per test case, and then a verdict per rule in `WIRE_RULES`.
    """
    selected_rules = set(rules)
    cases = [case for case in CLIENT_CASES if case.rule in selected_rules] or list(CLIENT_CASES)
    cases.sort(key=lambda case: int(case.rule[1:]))
    violations: list[Violation] = []
    messages = 0
    with tempfile.TemporaryDirectory(prefix="dkv-conformance-") as directory:
        credentials = TestCredentials(Path(directory), time.time_ns() // 1_000_000)
        with ThreadPoolExecutor(max(jobs, 1)) as pool:
            for result in pool.map(lambda case: _run_case(case, command, credentials), cases):
                violations += result.violations
                messages += result.message_count
                if not selected_rules or result.verdict.rule in selected_rules:
                    yield result.verdict
    yield from _wire_rule_verdicts(violations, selected_rules, messages)


def _wire_rule_verdicts(
    violations: list[Violation], rules: set[str], messages: int
) -> Iterator[Verdict]:
    """Yield the verdicts for `WIRE_RULES`. A client that sent nothing fails them all."""
    for rule in WIRE_RULES:
        reasons = [violation.message for violation in violations if violation.rule == rule]
        is_selected = not rules or rule in rules
        if is_selected and not messages:
            reasons.append("cannot check this rule because the client sent no requests")
        if reasons:
            yield Verdict(rule, BROKEN, "the wire", reasons[0])
        elif is_selected:
            yield Verdict(rule, PASSED)


def _run_case(case: Case, command: Sequence[str], credentials: TestCredentials) -> _CaseResult:
    with Harness(command, credentials, node_count=case.node_count) as harness:
        try:
            skip_reason = _skip_reason(case, harness)
            if skip_reason:
                return _CaseResult(Verdict(case.rule, SKIPPED, case.name, skip_reason), [], 0)
            case.run(harness)
            verdict = Verdict(case.rule, PASSED, case.name)
        except ConformanceError as error:
            outcome = ADVICE if RULES[case.rule].is_advice else BROKEN
            stderr = harness.driver.stderr if harness.driver is not None else ""
            message = f"{error}{_describe_cause(harness, str(error))}"
            verdict = Verdict(
                case.rule, outcome, case.name, message, _format_trace(harness), stderr
            )
        messages = sum(len(node.messages) for node in harness.nodes.values())
        return _CaseResult(verdict, list(_find_violations(harness)), messages)


def _describe_cause(harness: Harness, reason: str) -> str:
    """Describe the first invalid message, if any, because it usually explains a failure."""
    violation = next(_find_violations(harness), None)
    if violation is None:
        return ""
    # The client's error may already quote the node's explanation.
    detail = "" if violation.message in reason else f": {violation.message}"
    return f"; the client also violated rule {violation.rule}{detail}"


def _format_trace(harness: Harness) -> tuple[str, ...]:
    """Return the most recent traffic of all nodes, in chronological order."""
    entries = [entry for node in harness.nodes.values() for entry in node.trace]
    entries.sort(key=lambda entry: entry.at_s)
    lines = [
        f"{entry.at_s - entries[0].at_s:7.3f} s  {entry.node} {entry.message}" for entry in entries
    ]
    omitted = len(lines) - _MAX_TRACE_LINES
    if omitted <= 0:
        return tuple(lines)
    return (f"({omitted} earlier lines omitted)", *lines[-_MAX_TRACE_LINES:])


def _skip_reason(case: Case, harness: Harness) -> str:
    """Return why the driver cannot run the test case, or "" if it can."""
    # A case may require a number of concurrent calls (`outstanding`), writes without a session,
    # single-file credentials (`bundle`) or an optional feature (`needs`). The driver reports its
    # capabilities when it starts.
    if case.bundle:
        harness.start({"DKV_BUNDLE": str(harness.credentials.bundle(harness.address("n1")))})
    elif case.outstanding > 1 or case.sessionless or case.needs:
        harness.start()
    if case.needs and case.needs not in (harness.capabilities.get("offers") or ()):
        return f"the driver does not offer the optional `{case.needs}` feature"
    if harness.outstanding < case.outstanding:
        return (
            f"this test needs {case.outstanding:,} concurrent commands, but the driver "
            f"supports only {harness.outstanding:,}"
        )
    if case.sessionless and "sessionless" in harness.capabilities.get("lacks", ()):
        return "the driver does not support writes without a session"
    if case.bundle and harness.capabilities.get("bundle") is not True:
        return "the driver does not declare support for bundles"
    return ""


def _find_violations(harness: Harness) -> Iterator[Violation]:
    """Yield all violations of `WIRE_RULES`, including those that span several messages."""
    for name, node in harness.nodes.items():
        yield from node.violations
        ids: set[tuple[bytes, int]] = set()
        for client, message_id in node.messages:
            if (client, message_id) in ids:
                yield Violation(
                    "C2", f"node {name} received message id {message_id} twice on one connection"
                )
            ids.add((client, message_id))
    # Nodes deduplicate writes by session and sequence number, so a repeated pair marks a retry.
    first_attempts: dict[tuple[int, int], ReceivedOp] = {}
    for request in harness.requests:
        message = request.message
        if not message.session:
            continue
        original = first_attempts.setdefault((message.session, request.sequence), request)
        subject = f"sequence number {request.sequence} of session {message.session}"
        # A retry must cover the same range of sequence numbers as the original message.
        same_start = original.message.first_sequence == message.first_sequence
        same_length = len(original.message.ops) == len(message.ops)
        if original.op != request.op:
            yield Violation("C5", f"{subject} was used for two different operations")
        elif not (same_start and same_length):
            yield Violation("C7", f"the write with {subject} was retried in a different batch")
