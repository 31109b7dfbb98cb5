"""Test cases about transactions (rule C90)."""

from dkv.conformance.case import client_case, done, expect, first, unheard
from dkv.conformance.harness import Harness


@client_case("C90", size=2, needs="txn")
def a_transaction_whose_answer_is_lost(harness: Harness) -> None:
    """A second execution would find that its compare fails."""
    before = harness.store.execute("put", b"k", b"before")
    harness.react = first("txn", 1, lambda seen: unheard(harness, seen))
    number = harness.call("txn", key=b"k", value=b"once", expected=before)
    outcome = done(harness, number, "a transaction whose first answer was lost")
    places = {(seen.message.session, seen.sequence) for seen in harness.asked("txn")}
    expect(len(places) == 1, "session or sequence changed with the retry")
    told = outcome.get("succeeded"), outcome.get("revision")
    expect(told == (True, before + 1), f"it succeeded at revision {before + 1}, not as {outcome}")


@client_case("C90", needs="txn")
def a_compare_that_fails(harness: Harness) -> None:
    before = harness.store.execute("put", b"k", b"before")
    number = harness.call("txn", key=b"k", value=b"never", expected=before + 1)
    outcome = done(harness, number, "a transaction whose compare fails")
    expect(harness.store.revision == before, "it wrote although the key has another revision")
    told = outcome.get("succeeded"), outcome.get("value")
    expect(told == (False, b"before".hex()), f"the outcome of its `else` became {outcome}")
