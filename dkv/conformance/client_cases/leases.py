"""Test cases about leases (rules C100 to C103): renewals, the holder's clock, and the end."""

from dkv.conformance.case import (
    SILENCE,
    always,
    client_case,
    done,
    expect,
    first,
    is_held,
    is_lost_within,
    refuse,
    unheard,
)
from dkv.conformance.fake_node import FakeReply, Seen
from dkv.conformance.harness import Harness

TRUSTED = 0.9  # of a TTL
LATE_S = 0.1  # by which the timer that ends this trust may be late
_SLOW_S = 1.0  # an answer that takes so long is still waited for


def _grant(harness: Harness, ttl_s: int) -> float:
    """Let the client hold a lease. Returns when its grant arrived."""
    done(harness, harness.call("lease", ttl_ms=ttl_s * 1_000), "a lease")
    expect(harness.store.leases, "no lease was granted")
    return harness.asked("grant", "txn")[0].at_s


@client_case("C100", size=2, needs="lease")
def a_node_that_answers_no_renewal(harness: Harness) -> None:
    ttl_s = 9
    harness.react = always(
        "renew", lambda seen: SILENCE if seen.node == harness.asked("renew")[0].node else None
    )
    harness.run_until(_grant(harness, ttl_s) + TRUSTED * ttl_s)
    nodes = {seen.node for seen in harness.asked("renew")}
    expect(nodes, f"a lease of {ttl_s} s was not renewed in time")
    expect(len(nodes) == 2, "no renewal went to the node that would have answered")
    expect(is_held(harness), "the lease counts as lost although a node answered its renewals")


@client_case("C101", needs="lease")
def a_slow_grant_and_then_silence(harness: Harness) -> None:
    _slow_and_then_silent(harness, "grant", "txn")


@client_case("C101", needs="lease")
def a_slow_renewal_and_then_silence(harness: Harness) -> None:
    _slow_and_then_silent(harness, "renew")


@client_case("C101", needs="lease")
def a_repeated_grant_and_then_silence(harness: Harness) -> None:
    """The second attempt gets the answer of the first, and does not start the TTL again."""
    _slow_and_then_silent(harness, "grant", "txn", is_heard=False)


def _slow_and_then_silent(harness: Harness, *names: str, is_heard: bool = True) -> None:
    """The first of these operations is answered late or never, and no renewal after it. A request
    is sent before it arrives, so no delay on this machine can make a correct client fail."""
    ttl_s = 3 if is_heard else 4  # a repetition then comes within half of it

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name in names and seen is harness.asked(*names)[0]:
            if not is_heard:
                return unheard(harness, seen)
            return [harness.carry_out(seen)._replace(after_s=_SLOW_S)]
        return SILENCE if seen.name == "renew" else None

    harness.react = react
    if "ok" not in harness.answer(harness.call("lease", ttl_ms=ttl_s * 1_000)):
        return  # it does not claim to hold it
    harness.run(lambda: bool(harness.asked(*names)), ttl_s)
    last = harness.asked(*names) or harness.asked("grant", "txn")
    expect(last, "no lease was granted")
    last = [seen for seen in last if seen.op == last[-1].op]  # it may have drawn another id
    harness.run_until(last[0].at_s + TRUSTED * ttl_s + LATE_S)
    message = f"the lease counts as held after 90% of its TTL since `{last[0].name}` was sent"
    expect(not is_held(harness), message)


@client_case("C102", needs="lease")
def a_lease_that_has_ended(harness: Harness) -> None:
    ttl_s = 6
    _grant(harness, ttl_s)
    harness.store.execute("revoke", *harness.store.leases)
    before = len(harness.asked("renew"))
    is_renewed = harness.run(lambda: len(harness.asked("renew")) > before, ttl_s)
    expect(is_renewed, "the lease was not renewed")
    expect(is_lost_within(harness, ttl_s / 3), "the lease counts as held after `renew` returned 0")
    harness.run(lambda: False, _SLOW_S)  # for an attempt that was on its way
    before = len(harness.asked("renew"))
    is_renewed = harness.run(lambda: len(harness.asked("renew")) > before, ttl_s / 3)
    expect(not is_renewed, "a lost lease was renewed")


@client_case("C103", needs="lease")
def a_program_that_ends_with_a_lease(harness: Harness) -> None:
    """The first `revoke` is refused, so a client that does not wait for the answer fails."""
    _grant(harness, 60)
    harness.react = first("revoke", 1, lambda _seen: refuse("not_leader"))
    harness.end()
    expect(not harness.store.leases, "the program has ended, and its lease was not revoked")
