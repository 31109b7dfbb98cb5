"""Conformance cases for transactions (rule C90 in docs/protocol.md).

`harness.call("txn", ...)` makes the client under test run "if the key's mod revision is `expected`,
put the value, else get the key". `needs="txn"` skips a case if the client has no transactions.
"""

from bindings.conformance.case import client_case, drop_reply, expect, expect_ok, on_first
from bindings.conformance.harness import Harness


@client_case("C90", node_count=2, needs="txn")
def transaction_reply_is_lost(harness: Harness) -> None:
    """Check that the retry is deduplicated. A second execution would fail its compare."""
    before = harness.store.execute("put", b"k", b"before")
    # The fake node executes the first transaction that arrives, but does not reply.
    harness.handler = on_first("txn", 1, lambda request: drop_reply(harness, request))
    call_id = harness.call("txn", key=b"k", value=b"once", expected=before)
    outcome = expect_ok(harness, call_id, "a transaction whose first reply was lost")
    dedup_keys = {
        (request.message.session, request.sequence) for request in harness.received("txn")
    }
    expect(len(dedup_keys) == 1, "the client retried with a different session or sequence number")
    actual = outcome.get("succeeded"), outcome.get("store_revision")
    expect(
        actual == (True, before + 1),
        f"the transaction succeeded at revision {before + 1}, but the client reported {outcome}",
    )


@client_case("C90", needs="txn")
def failed_compare_runs_else_branch(harness: Harness) -> None:
    """Check that the client reports a failed compare, with the results of the else branch."""
    before = harness.store.execute("put", b"k", b"before")
    call_id = harness.call("txn", key=b"k", value=b"never", expected=before + 1)
    outcome = expect_ok(harness, call_id, "a transaction whose comparison fails")
    expect(
        harness.store.revision == before,
        "the transaction wrote the key, although its revision comparison should have failed",
    )
    actual = outcome.get("succeeded"), outcome.get("value")
    expect(
        actual == (False, b"before".hex()),
        f"expected the result of the transaction's `else` branch, got {outcome}",
    )
