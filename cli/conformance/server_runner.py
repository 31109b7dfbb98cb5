"""Judges a node: runs the test cases that its cluster allows, one after the other."""

from collections.abc import Iterator

from dkv.cli.conformance.driver import Broken
from dkv.cli.conformance.raw_client import RawClient
from dkv.cli.conformance.server_case import (
    SERVER_CASES,
    ServerCase,
    Untestable,
    close_session,
    done,
    open_session,
)
from dkv.cli.conformance.server_cases import basics, leases, transactions, watches
from dkv.cli.conformance.verdicts import BROKEN, PASSED, SKIPPED, Verdict
from dkv.release import FIRST_LEVEL
from dkv.wire.operations import end_of_prefix

# Importing these declares their cases.
SUBJECTS = (basics, leases, transactions, watches)
ALL_CASES = sorted(SERVER_CASES, key=lambda case: int(case.rule[1:]))


def judge_server(client: RawClient, rules: tuple[str, ...] = ()) -> Iterator[Verdict]:
    """Run the test cases of these rules (all if `rules` is empty), and yield a verdict per case.
    Raises `Broken` if the node does not answer, or does not let this client write."""
    try:
        client.find_key()
        with client.caller() as caller:
            limits = done(caller.ask("members")).get("limits", {})
            known = {k: v for k, v in limits.items() if k in client.limits._fields}
            client.limits = client.limits._replace(**known)
            close_session(caller, open_session(caller))
            client.level = done(caller.ask("member_list")).get("level", FIRST_LEVEL)
        for case in ALL_CASES:
            if not rules or case.rule in rules:
                yield _try(client, case)
        with client.caller() as caller:
            caller.ask("delete_range", start=client.name, end=end_of_prefix(client.name))
    finally:
        client.close()


def _try(client: RawClient, case: ServerCase) -> Verdict:
    name = case.go.__name__
    if case.secured and client.identity is None:
        return Verdict(case.rule, SKIPPED, name, "the cluster runs without security")
    if case.level > client.level:
        words = f"it needs feature level {case.level}, and the cluster is at {client.level}"
        return Verdict(case.rule, SKIPPED, name, words)
    try:
        with client.caller() as caller:
            case.go(client, caller)
    except Untestable as reason:
        return Verdict(case.rule, SKIPPED, name, str(reason))
    except Broken as broken:
        return Verdict(case.rule, BROKEN, name, str(broken))
    except (LookupError, TypeError, ValueError) as error:
        return Verdict(case.rule, BROKEN, name, f"a result has another form: {error!r}")
    return Verdict(case.rule, PASSED, name)
