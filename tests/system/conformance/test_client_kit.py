"""Tests of the kit that judges clients: a correct client passes, and each mistake breaks its rule.

Many cases run at a time, because they mostly wait. One fixture runs them all, so only one worker of
pytest should get this file (`--dist loadfile`).
"""

import sys
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor, wait
from multiprocessing import get_context
from typing import Any, NamedTuple

import pytest

from dkv.conformance.rules import RULES
from dkv.conformance.runner import ADVICE, BROKEN, PASSED, SKIPPED, Verdict, judge_client

JOBS = 5
JOBS_EACH = 4
pytestmark = pytest.mark.timeout(600)  # the first test waits for all cases, beside all mistakes


class Mistake(NamedTuple):
    """A switch of the reference client, and rules. The first rule must reveal it in the test cases
    of the last one."""

    switch: str
    rules: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.switch} {self.rules[0]}"


def mistake(switch: str, *rules: str) -> Mistake:
    return Mistake(switch, rules)


MISTAKES = (
    mistake("speaks_another_version", "C1", "C10"),
    mistake("reuses_ids", "C2", "C57"),
    mistake("mistypes", "C3", "C10"),
    mistake("fills_messages", "C3"),
    mistake("never_presents", "C4", "C10"),
    mistake("reuses_sequences", "C5", "C10"),
    mistake("begins_at_zero", "C6", "C10"),
    mistake("knows_no_window", "C6"),
    mistake("splits_messages", "C7", "C20"),
    mistake("counts_in_doubles", "C10"),
    mistake("stops_at_a_page", "C11"),
    mistake("takes_little", "C12"),
    mistake("knows_every_element", "C13"),
    mistake("knows_every_code", "C14"),
    mistake("expects_sense", "C15"),
    mistake("takes_any_reply", "C17"),
    mistake("ignores_places", "C18"),
    mistake("wants_places", "C20"),
    mistake("loses_patience", "C21"),
    mistake("reads_one_reply", "C22"),
    mistake("blames_all", "C23"),
    mistake("blames_all", "C24"),
    mistake("takes_denied_for_revoked", "C24"),
    mistake("never_presents_again", "C30"),
    mistake("hopes_for_another_answer", "C31"),
    mistake("knows_no_revocation", "C31"),
    mistake("trusts_anybody", "C32"),
    mistake("trusts_any_authority", "C32"),
    mistake("takes_any_role", "C32"),
    mistake("ignores_expiry", "C33"),
    mistake("trusts_old_authorities", "C33"),
    mistake("keeps_its_socket", "C34"),
    mistake("keeps_its_socket", "C35"),
    mistake("says_the_same", "C36"),
    mistake("takes_open_keys", "C37"),
    mistake("takes_open_bundles", "C37"),
    mistake("presents_its_key", "C38"),
    mistake("prefers_the_bundle", "C39"),
    mistake("stays_with_one", "C40"),
    mistake("stays_with_one", "C41"),
    mistake("retries_nothing", "C42"),
    mistake("stays_ignorant", "C43"),
    mistake("trusts_its_list", "C44"),
    mistake("goes_on_for_ever", "C50"),
    mistake("never_waits", "C51"),
    mistake("waits_equally", "C51"),
    mistake("waits_evenly", "C52"),
    mistake("waits_long", "C53"),
    mistake("returns_to_the_same", "C54"),
    mistake("retries_nothing", "C55"),
    mistake("forgets_the_deadline", "C56"),
    mistake("takes_the_first_deadline", "C56"),
    mistake("doubts_refusals", "C57"),
    mistake("retries_nothing", "C60"),
    mistake("changes_operations", "C60"),
    mistake("retries_sessionless", "C61"),
    mistake("gives_up_at_once", "C62"),
    mistake("believes_the_last_attempt", "C63"),
    mistake("ignores_unknown", "C64"),
    mistake("doubts_answers", "C65"),
    mistake("believes_the_last_attempt", "C66"),
    mistake("takes_a_second_session", "C67"),
    mistake("keeps_its_session", "C68"),
    mistake("forgets_what_is_open", "C70"),
    mistake("keeps_lowest", "C71"),
    mistake("trusts_idle_sessions", "C72"),
    mistake("ignores_unknown", "C73"),
    mistake("repeats_what_was_rejected", "C74"),
    mistake("lingers", "C80"),
    mistake("leaves_its_session", "C81"),
    mistake("numbers_retries_anew", "C90"),
    mistake("takes_an_answer_for_success", "C90"),
    mistake("renews_late", "C100"),
    mistake("counts_from_the_answer", "C101"),
    mistake("counts_from_the_grant", "C101"),
    mistake("takes_zero_for_a_ttl", "C102"),
    mistake("renews_what_is_lost", "C102"),
    mistake("lets_it_expire", "C103"),
    mistake("resumes_at_a_revision", "C110"),
    mistake("resumes_after_its_last_event", "C110"),
    mistake("skips_what_is_compacted", "C111"),
    mistake("counts_every_key", "C120"),
    mistake("queues_by_key", "C120"),
    mistake("reads_one_page_of_the_queue", "C120"),
    mistake("takes_the_lease_for_the_token", "C120"),
    mistake("trusts_its_predecessor", "C121"),
    mistake("lists_without_a_fence", "C122"),
    mistake("queues_again_with_its_lease", "C122"),
    mistake("fences_without_created", "C123"),
    mistake("fences_without_lease", "C123"),
    mistake("fences_without_version", "C123"),
    mistake("stays_in_the_queue", "C124"),
    mistake("only_revokes", "C124"),
    mistake("takes_unknown_for_no", "C124"),
    mistake("waits_for_a_verdict", "C125"),
    mistake("ignores_its_key", "C125"),
    mistake("sees_only_deletes", "C125"),
    mistake("reloads_only_after_expiry", "C130"),
    mistake("keeps_its_trust_file", "C130"),
    mistake("keeps_connections_of_the_old_key", "C130"),
    mistake("drops_credentials_on_a_failed_reload", "C131"),
    mistake("takes_text_for_a_path", "C132"),
    mistake("quotes_unreadable_paths", "C133"),
)


def judge(module: str, *switches: str, rules: tuple[str, ...] = ()) -> list[Verdict]:
    command = (sys.executable, "-m", f"tests.system.conformance.{module}", *switches)
    return list(judge_client(command, rules, JOBS_EACH))


def is_of_pauses(made: Mistake) -> bool:
    return made.rules == ("C52",)


def may_hide(made: Mistake) -> bool:
    """Whether a busy machine may hide it: equal pauses, or a lease that is trusted too long."""
    return is_of_pauses(made) or made.rules == ("C101",)


def find(made: Mistake) -> list[Verdict]:
    """The kit's verdicts on a mistake. One that may hide is looked for three times."""
    verdicts: list[Verdict] = []
    for _ in range(3 if may_hide(made) else 1):
        verdicts = judge("reference", made.switch, rules=made.rules[-1:])
        if any(verdict.outcome == BROKEN for verdict in verdicts):
            break
    return verdicts


@pytest.fixture(scope="module")
def under_way() -> Iterator[dict[str, Future[list[Verdict]]]]:
    """The verdicts on all clients, computed by several processes at a time, the longest first.

    A client whose pauses are measured runs before the others, alone. Processes are used because
    threads of one interpreter would read the clock late.
    """
    with ProcessPoolExecutor(JOBS, mp_context=get_context("forkserver")) as pool:
        found = {each.name: pool.submit(find, each) for each in MISTAKES if is_of_pauses(each)}
        wait(found.values())
        found |= {name: pool.submit(judge, name) for name in ("library", "reference")}
        others = (each for each in MISTAKES if not is_of_pauses(each))
        found |= {each.name: pool.submit(find, each) for each in others}
        yield found


def test_a_client_that_keeps_every_rule_passes(under_way: dict[str, Any]) -> None:
    verdicts = under_way["reference"].result()
    assert [v for v in verdicts if v.outcome != PASSED] == []
    assert {v.rule for v in verdicts} == set(RULES)


def test_the_library_keeps_every_rule(under_way: dict[str, Any]) -> None:
    verdicts = under_way["library"].result()
    assert [v for v in verdicts if v.outcome not in (PASSED, SKIPPED)] == []
    assert {v.rule for v in verdicts if v.outcome == SKIPPED} == {"C61", "C62"}


@pytest.mark.parametrize("made", MISTAKES, ids=lambda m: m.name)
def test_each_mistake_is_found_by_its_rule(made: Mistake, under_way: dict[str, Any]) -> None:
    verdicts = under_way[made.name].result()
    found = {v.rule for v in verdicts if v.outcome in (BROKEN, ADVICE)}
    assert made.rules[0] in found, verdicts


def test_each_rule_has_a_mistake() -> None:
    assert {made.rules[0] for made in MISTAKES} == set(RULES)


def test_a_driver_that_only_claims_success_is_found() -> None:
    """A driver that is not finished may answer every line alike."""
    (dead, mute) = judge_client((sys.executable, "-c", _SAYS_SO), ("C40",))
    words = "a put is said to have succeeded: no operation `put` arrived"
    assert {(verdict.outcome, verdict.message) for verdict in (dead, mute)} == {(BROKEN, words)}


def test_what_a_driver_does_not_offer_is_skipped() -> None:
    verdicts = judge_client((sys.executable, "-c", _SAYS_SO), ("C90", "C100", "C111", "C121"))
    assert {(verdict.outcome, verdict.message) for verdict in verdicts} == {
        (SKIPPED, f"the driver does not offer `{what}`")
        for what in ("txn", "lease", "watch", "lock")
    }


_SAYS_SO = """
import json, sys
print('{"ready": "stub"}', flush=True)
for line in sys.stdin:
    print(json.dumps({"n": json.loads(line)["n"], "ok": {"key_revision": 1}}), flush=True)
"""


@pytest.mark.parametrize("rule", ["C1", "C5"])
def test_a_client_that_sends_nothing_keeps_no_rule_about_messages(rule: str) -> None:
    (verdict,) = judge_client([sys.executable, "-c", ""], [rule], jobs=8)
    assert (verdict.rule, verdict.outcome) == (rule, BROKEN)
    assert verdict.message == "no request came by which it could be judged"
