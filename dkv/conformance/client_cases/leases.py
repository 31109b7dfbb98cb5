"""Test cases about leases (rules C100 to C103): renewals, the holder's clock, and the end."""

from dkv.conformance.case import (
    NO_REPLY,
    on_every,
    client_case,
    expect_ok,
    expect,
    on_first,
    is_held,
    is_lost_within,
    reject,
    drop_reply,
)
from dkv.conformance.fake_node import FakeReply, ReceivedOp
from dkv.conformance.harness import Harness

VALID_TTL_FRACTION = 0.9  # of a TTL
TIMER_SLACK_S = 0.1  # by which the timer that ends this trust may be late
_SLOW_REPLY_S = 1.0  # an answer that takes so long is still waited for


def _grant(harness: Harness, ttl_s: int) -> float:
    """Let the client hold a lease. Returns when its grant arrived."""
    expect_ok(harness, harness.call("lease", ttl_ms=ttl_s * 1_000), "a lease")
    expect(harness.store.leases, "no lease was granted")
    return harness.received("grant", "txn")[0].at_s


@client_case("C100", size=2, needs="lease")
def renewal_fails_over(harness: Harness) -> None:
    ttl_s = 9
    harness.handler = on_every(
        "renew", lambda request: NO_REPLY if request.node == harness.received("renew")[0].node else None
    )
    harness.run_until(_grant(harness, ttl_s) + VALID_TTL_FRACTION * ttl_s)
    nodes = {request.node for request in harness.received("renew")}
    expect(nodes, f"a lease of {ttl_s} s was not renewed in time")
    expect(len(nodes) == 2, "no renewal went to the node that would have answered")
    expect(is_held(harness), "the lease counts as lost although a node answered its renewals")


@client_case("C101", needs="lease")
def expiry_after_slow_grant(harness: Harness) -> None:
    _expect_expiry_from_send_time(harness, "grant", "txn")


@client_case("C101", needs="lease")
def expiry_after_slow_renewal(harness: Harness) -> None:
    _expect_expiry_from_send_time(harness, "renew")


@client_case("C101", needs="lease")
def expiry_after_retried_grant(harness: Harness) -> None:
    """The second attempt gets the answer of the first, and does not start the TTL again."""
    _expect_expiry_from_send_time(harness, "grant", "txn", send_reply=False)


def _expect_expiry_from_send_time(harness: Harness, *names: str, send_reply: bool = True) -> None:
    """The first of these operations is answered late or never, and no renewal after it. A request
    is sent before it arrives, so no delay on this machine can make a correct client fail."""
    ttl_s = 3 if send_reply else 4  # a repetition then comes within half of it

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name in names and request is harness.received(*names)[0]:
            if not send_reply:
                return drop_reply(harness, request)
            return [harness.process(request)._replace(delay_s=_SLOW_REPLY_S)]
        return NO_REPLY if request.name == "renew" else None

    harness.handler = handler
    if "ok" not in harness.wait_for_outcome(harness.call("lease", ttl_ms=ttl_s * 1_000)):
        return  # it does not claim to hold it
    harness.wait_for(lambda: bool(harness.received(*names)), ttl_s)
    attempts = harness.received(*names) or harness.received("grant", "txn")
    expect(attempts, "no lease was granted")
    attempts = [request for request in attempts if request.op == attempts[-1].op]  # it may have drawn another id
    harness.run_until(attempts[0].at_s + VALID_TTL_FRACTION * ttl_s + TIMER_SLACK_S)
    message = f"the lease counts as held after 90% of its TTL since `{attempts[0].name}` was sent"
    expect(not is_held(harness), message)


@client_case("C102", needs="lease")
def revoked_lease_is_lost(harness: Harness) -> None:
    ttl_s = 6
    _grant(harness, ttl_s)
    harness.store.execute("revoke", *harness.store.leases)
    before = len(harness.received("renew"))
    is_renewed = harness.wait_for(lambda: len(harness.received("renew")) > before, ttl_s)
    expect(is_renewed, "the lease was not renewed")
    expect(is_lost_within(harness, ttl_s / 3), "the lease counts as held after `renew` returned 0")
    harness.wait_for(lambda: False, _SLOW_REPLY_S)  # for an attempt that was on its way
    before = len(harness.received("renew"))
    is_renewed = harness.wait_for(lambda: len(harness.received("renew")) > before, ttl_s / 3)
    expect(not is_renewed, "a lost lease was renewed")


@client_case("C103", needs="lease")
def lease_is_revoked_on_exit(harness: Harness) -> None:
    """The first `revoke` is refused, so a client that does not wait for the answer fails."""
    _grant(harness, 60)
    harness.handler = on_first("revoke", 1, lambda _request: reject("not_leader"))
    harness.stop_driver()
    expect(not harness.store.leases, "the program has ended, and its lease was not revoked")
