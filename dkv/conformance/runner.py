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
from dkv.conformance.driver import Broken
from dkv.conformance.fake_node import Breach
from dkv.conformance.harness import Harness
from dkv.conformance.rules import ADVISED, OF_MESSAGES
from dkv.protocol.schema import RawOp

# Importing these declares their cases.
SUBJECTS = (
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
_TRACE = 80  # lines shown for a broken rule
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


def judge_client(
    command: Sequence[str], rules: Iterable[str] = (), jobs: int = 1
) -> Iterator[Verdict]:
    """Run the test cases of these rules (all if `rules` is empty), `jobs` at a time. Yields a
    verdict per test case, then one per rule of the wire. If only rules without a test case are
    wanted, all test cases run, because nothing else shows whether these rules are kept."""
    wanted = set(rules)
    chosen = [case for case in CLIENT_CASES if case.rule in wanted] or list(CLIENT_CASES)
    chosen.sort(key=lambda case: int(case.rule[1:]))
    breaches: list[Breach] = []
    messages = 0
    with tempfile.TemporaryDirectory(prefix="dkv-conformance-") as directory:
        credentials = TestCredentials(Path(directory), time.time_ns() // 1_000_000)
        with ThreadPoolExecutor(max(jobs, 1)) as pool:
            for verdict, found, seen in pool.map(
                lambda case: _run_case(case, command, credentials), chosen
            ):
                breaches += found
                messages += seen
                if not wanted or verdict.rule in wanted:
                    yield verdict
    yield from _of_the_wire(breaches, wanted, messages)


def _of_the_wire(breaches: list[Breach], rules: set[str], messages: int) -> Iterator[Verdict]:
    """Yield verdicts on the rules of the wire. A client that sent nothing has kept none of them."""
    for rule in OF_MESSAGES:
        reasons = [breach.message for breach in breaches if breach.rule == rule]
        asked = not rules or rule in rules
        if asked and not messages:
            reasons.append("no request came by which it could be judged")
        if reasons or asked:
            yield (
                Verdict(rule, BROKEN, "the wire", reasons[0]) if reasons else Verdict(rule, PASSED)
            )


def _run_case(
    case: Case, command: Sequence[str], credentials: TestCredentials
) -> tuple[Verdict, list[Breach], int]:
    """Run one test case. Returns its verdict, the broken rules of the wire, and how many messages
    arrived."""
    with Harness(command, credentials, size=case.size) as harness:
        try:
            missing = _missing(case, harness)
            if missing:
                return Verdict(case.rule, SKIPPED, case.name, missing), [], 0
            case.go(harness)
            verdict = Verdict(case.rule, PASSED, case.name)
        except Broken as broken:
            outcome = ADVICE if case.rule in ADVISED else BROKEN
            stderr = harness.driver.stderr if harness.driver is not None else ""
            message = f"{broken}{_cause(harness, str(broken))}"
            verdict = Verdict(case.rule, outcome, case.name, message, _trace(harness), stderr)
        messages = sum(len(node.messages) for node in harness.nodes.values())
        return verdict, [*_breaches(harness)], messages


def _cause(harness: Harness, reason: str) -> str:
    """Name a rule of the wire that was broken meanwhile: usually it is why the test case failed."""
    breach = next(_breaches(harness), None)
    if breach is None:
        return ""
    what = (
        f": {breach.message}" if breach.message not in reason else ""
    )  # the driver may have said it
    return f"; on the way {breach.rule} was broken{what}"


def _trace(harness: Harness) -> tuple[str, ...]:
    """Return what the nodes received and sent, as lines for people."""
    notes = sorted((n for node in harness.nodes.values() for n in node.notes), key=lambda n: n.at_s)
    lines = [f"{n.at_s - notes[0].at_s:7.3f} s  {n.node} {n.message}" for n in notes]
    left_out = len(lines) - _TRACE
    if left_out <= 0:
        return tuple(lines)
    return (f"({left_out} lines before)", *lines[-_TRACE:])


def _missing(case: Case, harness: Harness) -> str:
    """Return what the test case needs and the driver cannot do, or an empty text."""
    if case.outstanding > 1 or case.sessionless or case.bundle or case.needs:
        harness.start()
    if case.needs and case.needs not in (harness.ready.get("offers") or ()):
        return f"the driver does not offer `{case.needs}`"
    if harness.outstanding < case.outstanding:
        many = f"{case.outstanding:,} lines at once, the driver on {harness.outstanding:,}"
        return f"the test works on {many}"
    if case.sessionless and "sessionless" in harness.ready.get("lacks", ()):
        return "the driver knows no writes without a session"
    if case.bundle and harness.ready.get("bundle") is not True:
        return "the driver does not say that it reads bundles"
    return ""


def _breaches(harness: Harness) -> Iterator[Breach]:
    """Yield the messages that broke a rule of the wire."""
    for name, node in harness.nodes.items():
        yield from node.breaches
        ids: set[tuple[bytes, int]] = set()
        for place in node.messages:
            if place in ids:
                yield Breach("C2", f"{name} got the id {place[1]} twice")
            ids.add(place)
    known: dict[tuple[int, int], tuple[RawOp, int, int]] = {}
    for seen in harness.seen:
        message = seen.message
        if not message.session:
            continue
        now = seen.op, message.first, len(message.ops)
        before = known.setdefault((message.session, seen.sequence), now)
        which = f"sequence {seen.sequence} of session {message.session}"
        if before[0] != now[0]:
            yield Breach("C5", f"{which} came with two operations")
        elif before != now:
            yield Breach("C7", f"{which} came in two messages that are not the same")
