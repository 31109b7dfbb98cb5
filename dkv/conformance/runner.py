"""Judges a client: runs the test cases, several at a time, and checks every message they caused."""

import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from dkv.conformance.case import CLIENT_CASES, Case
from dkv.conformance.client_cases import (
    answers,
    leases,
    locks,
    nodes,
    retries,
    rotation,
    security,
    shared,
    transactions,
    watches,
    writes,
)
from dkv.conformance.credentials import TestCredentials
from dkv.conformance.driver import ConformanceError
from dkv.conformance.fake_node import Violation
from dkv.conformance.harness import Harness
from dkv.conformance.rules import ADVISORY_RULES, WIRE_RULES
from dkv.protocol.schema import RawOp

# Importing these declares their cases.
_CASE_MODULES = (
    answers,
    leases,
    locks,
    nodes,
    retries,
    rotation,
    security,
    shared,
    transactions,
    watches,
    writes,
)
_MAX_TRACE_LINES = 80  # lines shown for a broken rule
PASSED = "passed"
BROKEN = "BROKEN"
ADVICE = "advice"
SKIPPED = "skipped"


class Verdict(NamedTuple):
    """How a rule was kept: `outcome` is one of the four above, `message` says why if that is not
    obvious. `case` names the test case. `trace` has the messages of the nodes, `stderr` what the
    driver printed."""

    rule: str
    outcome: str
    case: str = ""
    message: str = ""
    trace: tuple[str, ...] = ()
    stderr: str = ""


def check_client(
    command: Sequence[str], rules: Iterable[str] = (), jobs: int = 1
) -> Iterator[Verdict]:
    """Run the test cases of these rules (all if `rules` is empty), `jobs` at a time. Yields a
    verdict per test case, then one per rule of the wire. If only rules without a test case are
    wanted, all test cases run, because nothing else shows whether these rules are kept."""
    selected_rules = set(rules)
    cases = [case for case in CLIENT_CASES if case.rule in selected_rules] or list(CLIENT_CASES)
    cases.sort(key=lambda case: int(case.rule[1:]))
    violations: list[Violation] = []
    messages = 0
    with tempfile.TemporaryDirectory(prefix="dkv-conformance-") as directory:
        credentials = TestCredentials(Path(directory), time.time_ns() // 1_000_000)
        with ThreadPoolExecutor(max(jobs, 1)) as pool:
            for verdict, case_violations, message_count in pool.map(
                lambda case: _run_case(case, command, credentials), cases
            ):
                violations += case_violations
                messages += message_count
                if not selected_rules or verdict.rule in selected_rules:
                    yield verdict
    yield from _wire_rule_verdicts(violations, selected_rules, messages)


def _wire_rule_verdicts(violations: list[Violation], rules: set[str], messages: int) -> Iterator[Verdict]:
    """Yield verdicts on the rules of the wire. A client that sent nothing has kept none of them."""
    for rule in WIRE_RULES:
        reasons = [violation.message for violation in violations if violation.rule == rule]
        is_selected = not rules or rule in rules
        if is_selected and not messages:
            reasons.append("no request came by which it could be judged")
        if reasons or is_selected:
            yield (
                Verdict(rule, BROKEN, "the wire", reasons[0]) if reasons else Verdict(rule, PASSED)
            )


def _run_case(
    case: Case, command: Sequence[str], credentials: TestCredentials
) -> tuple[Verdict, list[Violation], int]:
    """Run one test case. Returns its verdict, the broken rules of the wire, and how many messages
    arrived."""
    with Harness(command, credentials, size=case.size) as harness:
        try:
            skip_reason = _skip_reason(case, harness)
            if skip_reason:
                return Verdict(case.rule, SKIPPED, case.name, skip_reason), [], 0
            case.run(harness)
            verdict = Verdict(case.rule, PASSED, case.name)
        except ConformanceError as error:
            outcome = ADVICE if case.rule in ADVISORY_RULES else BROKEN
            stderr = harness.driver.stderr if harness.driver is not None else ""
            message = f"{error}{_describe_cause(harness, str(error))}"
            verdict = Verdict(case.rule, outcome, case.name, message, _format_trace(harness), stderr)
        messages = sum(len(node.messages) for node in harness.nodes.values())
        return verdict, [*_find_violations(harness)], messages


def _describe_cause(harness: Harness, reason: str) -> str:
    """Name a rule of the wire that was broken meanwhile: usually it is why the test case failed."""
    violation = next(_find_violations(harness), None)
    if violation is None:
        return ""
    what = (
        f": {violation.message}" if violation.message not in reason else ""
    )  # the driver may have said it
    return f"; on the way {violation.rule} was broken{what}"


def _format_trace(harness: Harness) -> tuple[str, ...]:
    """Return what the nodes received and sent, as lines for people."""
    trace = sorted((n for node in harness.nodes.values() for n in node.trace), key=lambda n: n.at_s)
    lines = [f"{n.at_s - trace[0].at_s:7.3f} s  {n.node} {n.message}" for n in trace]
    omitted = len(lines) - _MAX_TRACE_LINES
    if omitted <= 0:
        return tuple(lines)
    return (f"({omitted} lines before)", *lines[-_MAX_TRACE_LINES:])


def _skip_reason(case: Case, harness: Harness) -> str:
    """Return what the test case needs and the driver cannot do, or an empty text."""
    if case.outstanding > 1 or case.sessionless or case.bundle or case.needs:
        harness.start()
    if case.needs and case.needs not in (harness.capabilities.get("offers") or ()):
        return f"the driver does not offer `{case.needs}`"
    if harness.outstanding < case.outstanding:
        comparison = f"{case.outstanding:,} lines at once, the driver on {harness.outstanding:,}"
        return f"the test works on {comparison}"
    if case.sessionless and "sessionless" in harness.capabilities.get("lacks", ()):
        return "the driver knows no writes without a session"
    if case.bundle and harness.capabilities.get("bundle") is not True:
        return "the driver does not say that it reads bundles"
    return ""


def _find_violations(harness: Harness) -> Iterator[Violation]:
    """Yield the messages that broke a rule of the wire."""
    for name, node in harness.nodes.items():
        yield from node.violations
        ids: set[tuple[bytes, int]] = set()
        for place in node.messages:
            if place in ids:
                yield Violation("C2", f"{name} got the id {place[1]} twice")
            ids.add(place)
    known: dict[tuple[int, int], tuple[RawOp, int, int]] = {}
    for request in harness.requests:
        message = request.message
        if not message.session:
            continue
        now = request.op, message.first, len(message.ops)
        before = known.setdefault((message.session, request.sequence), now)
        which = f"sequence {request.sequence} of session {message.session}"
        if before[0] != now[0]:
            yield Violation("C5", f"{which} came with two operations")
        elif before != now:
            yield Violation("C7", f"{which} came in two messages that are not the same")
