"""Tests that the conformance kit passes correct clients and detects every injected fault.

The kit runs a client against fake nodes, through a small "driver" program, and checks the numbered
rules of docs/protocol.md. The outcome is `BROKEN` for a violated safety rule, and `ADVICE` for
skipped advice. Several rules concern real deadlines and TTLs, so the kit runs alone.
"""

import sys
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from bindings.conformance.__main__ import main
from bindings.conformance.rules import RULES
from bindings.conformance.runner import ADVICE, BROKEN, PASSED, SKIPPED, Verdict, check_client

JOBS = 4  # The cases mostly wait.


class Fault(NamedTuple):
    """A deliberate bug in the reference client.

    Attributes:
        flag: The command-line argument that enables the bug.
        rule: The id of the rule that must be reported as violated (see `RULES`).
        trigger_rule: The rule whose test cases trigger the bug, if different from `rule`.
    """

    flag: str
    rule: str
    trigger_rule: str = ""

    @property
    def name(self) -> str:
        return f"{self.flag} {self.rule}"


FAULTS = (
    Fault("wrong_protocol_version", "C1", "C10"),
    Fault("reuses_ids", "C2", "C57"),
    Fault("sends_float_ttl", "C3", "C10"),
    Fault("ignores_batch_limits", "C3"),
    Fault("never_authenticates", "C4", "C10"),
    Fault("reuses_sequences", "C5", "C10"),
    Fault("sends_lowest_zero", "C6", "C10"),
    Fault("ignores_sequence_window", "C6"),
    Fault("splits_messages", "C7", "C20"),
    Fault("rounds_ints_to_doubles", "C10"),
    Fault("reads_only_first_page", "C11"),
    Fault("limits_reply_size", "C12"),
    Fault("rejects_unknown_fields", "C13"),
    Fault("never_retries_unknown_codes", "C14"),
    Fault("crashes_on_garbage", "C15"),
    Fault("ignores_reply_id", "C17"),
    Fault("ignores_reply_index", "C18"),
    Fault("ignores_batch_errors", "C20"),
    Fault("times_out_early", "C21"),
    Fault("reads_one_reply", "C22"),
    Fault("fails_entire_batch", "C23"),
    Fault("fails_entire_batch", "C24"),
    Fault("treats_denied_as_revoked", "C24"),
    Fault("never_reauthenticates", "C30"),
    Fault("retries_rejected_certificate", "C31"),
    Fault("fails_after_one_node", "C31"),
    Fault("ignores_revocation", "C31"),
    Fault("accepts_forged_certificates", "C32"),
    Fault("trusts_any_authority", "C32"),
    Fault("ignores_server_role", "C32"),
    Fault("accepts_unknown_versions", "C32"),
    Fault("sends_before_verifying", "C32"),
    Fault("ignores_presented_key", "C32"),
    Fault("checks_dates_of_pins", "C33"),
    Fault("ignores_expiry", "C33"),
    Fault("accepts_expired_authority", "C33"),
    Fault("never_recreates_socket", "C34"),
    Fault("never_recreates_socket", "C35"),
    Fault("generic_error_message", "C36"),
    Fault("blames_only_the_key", "C36"),
    Fault("accepts_readable_key", "C37"),
    Fault("accepts_readable_bundle", "C37"),
    Fault("sends_secret_key", "C38"),
    Fault("prefers_bundle_endpoints", "C39"),
    Fault("never_fails_over", "C40"),
    Fault("never_fails_over", "C41"),
    Fault("retries_nothing", "C42"),
    Fault("never_requests_members", "C43"),
    Fault("ignores_discovered_members", "C44"),
    Fault("waits_for_deposed_leader", "C45"),
    Fault("ignores_terms", "C45"),
    Fault("reads_from_deposed_leader", "C45"),
    Fault("counts_notices_as_replies", "C45"),
    Fault("ignores_notices", "C46"),
    Fault("accepts_notices_of_earlier_attempts", "C46"),
    Fault("extends_deadline_after_notice", "C46"),
    Fault("ignores_bytes_in_flight", "C47"),
    Fault("retries_permanent_errors", "C50"),
    Fault("no_backoff", "C51"),
    Fault("constant_backoff", "C51"),
    Fault("no_jitter", "C52"),
    Fault("excessive_backoff", "C53"),
    Fault("retries_same_node", "C54"),
    Fault("retries_nothing", "C55"),
    Fault("forgets_the_deadline", "C56"),
    Fault("uses_shortest_deadline", "C56"),
    Fault("reports_rejection_as_unknown", "C57"),
    Fault("retries_nothing", "C60"),
    Fault("changes_operations", "C60"),
    Fault("retries_sessionless", "C61"),
    Fault("never_retries_sessionless", "C62"),
    Fault("considers_only_last_attempt", "C63"),
    Fault("ignores_unknown", "C64"),
    Fault("reports_definite_error_as_unknown", "C65"),
    Fault("considers_only_last_attempt", "C66"),
    Fault("retries_in_new_session", "C67"),
    Fault("keeps_lost_session", "C68"),
    Fault("advances_lowest_early", "C70"),
    Fault("never_advances_lowest", "C71"),
    Fault("trusts_idle_sessions", "C72"),
    Fault("ignores_unknown", "C73"),
    Fault("resends_rejected_calls", "C74"),
    Fault("lingers", "C80"),
    Fault("never_closes_session", "C81"),
    Fault("retries_with_new_sequence", "C90"),
    Fault("ignores_failed_compare", "C90"),
    Fault("renews_late", "C100"),
    Fault("starts_ttl_at_renewal_reply", "C101"),
    Fault("starts_ttl_at_grant_reply", "C101"),
    Fault("ignores_zero_ttl", "C102"),
    Fault("renews_lost_lease", "C102"),
    Fault("never_revokes", "C103"),
    Fault("resumes_at_a_revision", "C110"),
    Fault("resumes_after_its_last_event", "C110"),
    Fault("skips_compacted_events", "C111"),
    Fault("ignores_predecessor", "C120"),
    Fault("uses_lease_id_as_token", "C120"),
    Fault("skips_queue_recheck", "C121"),
    Fault("reads_queue_without_a_fence", "C122"),
    Fault("requeues_with_same_lease", "C122"),
    Fault("fences_without_created", "C123"),
    Fault("fences_without_lease", "C123"),
    Fault("fences_without_version", "C123"),
    Fault("stays_in_the_queue", "C124"),
    Fault("only_revokes", "C124"),
    Fault("skips_cleanup_after_error", "C124"),
    Fault("ignores_local_lease_expiry", "C125"),
    Fault("ignores_loss_of_own_key", "C125"),
    Fault("sees_only_deletes", "C125"),
    Fault("reloads_only_after_expiry", "C130"),
    Fault("keeps_its_trust_file", "C130"),
    Fault("keeps_connections_of_the_old_key", "C130"),
    Fault("drops_credentials_on_a_failed_reload", "C131"),
    Fault("treats_bundle_text_as_path", "C132"),
    Fault("quotes_unreadable_paths", "C133"),
    Fault("reloads_only_after_errors", "C134"),
    Fault("keeps_unpinned_connections", "C134"),
    Fault("takes_empty_bundle_for_insecure", "C135"),
    Fault("prefers_insecure_to_credentials", "C135"),
)


# `module` is the driver: "library" for dkv's Python client, or "reference" for an independent
# client into which faults can be injected.
def run_kit(module: str, *flags: str, rules: tuple[str, ...] = ()) -> list[Verdict]:
    command = (sys.executable, "-m", f"tests.system.conformance.{module}", *flags)
    return list(check_client(command, rules, JOBS))


@pytest.mark.nightly
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_reference_client_conforms() -> None:
    verdicts = run_kit("reference")
    assert [v for v in verdicts if v.outcome != PASSED] == []
    assert {v.rule for v in verdicts} == set(RULES)


@pytest.mark.alone
@pytest.mark.timeout(600)
def test_python_client_conforms() -> None:
    verdicts = run_kit("library")
    broken = [v for v in verdicts if v.outcome not in (PASSED, SKIPPED)]
    assert not broken, str(broken)  # pytest would truncate the transcripts.
    # These rules cover writes without a session, and are skipped for this client.
    assert {v.rule for v in verdicts if v.outcome == SKIPPED} == {"C61", "C62"}


@pytest.mark.nightly
@pytest.mark.alone
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_fault_is_detected_by_its_rule(fault: Fault) -> None:
    verdicts = run_kit("reference", fault.flag, rules=(fault.trigger_rule or fault.rule,))
    violated = {v.rule for v in verdicts if v.outcome in (BROKEN, ADVICE)}
    assert fault.rule in violated, verdicts


@pytest.mark.nightly
@pytest.mark.alone
@pytest.mark.timeout(600)
def test_client_that_skips_all_advice_is_told_so() -> None:
    flags = [fault.flag for fault in FAULTS if RULES[fault.rule].is_advice]
    driver = (sys.executable, "-m", "tests.system.conformance.reference", *flags)
    report = CliRunner().invoke(main, ["--jobs", str(JOBS), "--", *driver])
    assert report.exit_code == 0, [line for line in report.output.splitlines() if BROKEN in line]
    assert "no safety rule failed, but this advice is not followed: C36, C43" in report.stdout


def test_wording_of_each_rule_matches_its_level() -> None:
    for rule in RULES.values():
        assert ("should" in rule.description) == rule.is_advice, rule
        assert not (rule.is_advice and "must" in rule.description), rule


def test_every_rule_has_a_fault() -> None:
    assert {fault.rule for fault in FAULTS} == set(RULES)
