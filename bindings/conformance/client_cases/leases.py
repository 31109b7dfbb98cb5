"""Conformance cases for lease renewal, expiry and revocation.

Ids such as "C100" name the client rules in docs/protocol.md.
"""

from bindings.conformance.case import (
    NO_REPLY,
    client_case,
    drop_reply,
    expect,
    expect_ok,
    is_held,
    is_lost_within,
    on_every,
    on_first,
    reject,
)
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import Harness

VALID_TTL_FRACTION = 0.9  # A client must consider its lease lost after this part of the TTL.
TIMER_SLACK_S = 0.1  # How late the client's expiry timer may fire.
_SLOW_REPLY_S = 1.0  # Clients must wait at least this long for a reply.


def _grant(harness: Harness, ttl_s: int) -> float:
    """Make the client hold a lease, and return the time at which its request reached a node."""
    expect_ok(harness, harness.call("lease", ttl_ms=ttl_s * 1_000), "a lease grant")
    expect(harness.store.leases, "the client was asked to create a lease, but no lease was granted")
    # A client may send the `lease_grant` operation by itself or inside a transaction.
    return harness.received("lease_grant", "txn")[0].at_s


@client_case("C100", node_count=2, needs="lease")
def renewal_fails_over(harness: Harness) -> None:
    """Check that the client renews through another node if the first does not reply."""
    ttl_s = 9
    harness.handler = on_every(
        "lease_renew",
        lambda request: (
            NO_REPLY if request.node == harness.received("lease_renew")[0].node else None
        ),
    )
    harness.run_until(_grant(harness, ttl_s) + VALID_TTL_FRACTION * ttl_s)
    nodes = {request.node for request in harness.received("lease_renew")}
    expect(nodes, f"the client did not renew its lease in time (TTL {ttl_s}s)")
    expect(len(nodes) == 2, "the client did not try another node after a lease renewal timed out")
    expect(
        is_held(harness),
        "the client reports the lease as lost, although it was renewed successfully",
    )


@client_case("C101", needs="lease")
def expiry_after_slow_grant(harness: Harness) -> None:
    """Check that a delayed reply to the grant does not extend the lease."""
    _expect_expiry_from_send_time(harness, "lease_grant", "txn")


@client_case("C101", needs="lease")
def expiry_after_slow_renewal(harness: Harness) -> None:
    """Check that a delayed reply to a renewal does not extend the lease."""
    _expect_expiry_from_send_time(harness, "lease_renew")


@client_case("C101", needs="lease")
def expiry_after_retried_grant(harness: Harness) -> None:
    """Check that the TTL counts from the first attempt to obtain the lease.

    The node recognizes the retry as a duplicate, so it does not restart the TTL.
    """
    _expect_expiry_from_send_time(harness, "lease_grant", "txn", send_reply=False)


def _expect_expiry_from_send_time(harness: Harness, *names: str, send_reply: bool = True) -> None:
    """Delay or drop the reply to the first of the named operations, and ignore later renewals.

    The client must count the TTL from when it sent the request. The harness does not know that
    time, so it counts from the request's arrival. Any delay in between only makes the check more
    lenient, so a slow machine cannot make a correct client fail.
    """
    # A dropped reply makes the client wait and then retry. That case uses a longer TTL, so that the
    # retry arrives before half of the TTL has passed.
    ttl_s = 3 if send_reply else 4

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name in names and request is harness.received(*names)[0]:
            if not send_reply:
                return drop_reply(harness, request)
            return [harness.process(request)._replace(delay_s=_SLOW_REPLY_S)]
        return NO_REPLY if request.name == "lease_renew" else None

    harness.handler = handler
    if "ok" not in harness.wait_for_outcome(harness.call("lease", ttl_ms=ttl_s * 1_000)):
        return  # Failing is safe, because the client does not claim to hold the lease.
    harness.wait_for(lambda: bool(harness.received(*names)), ttl_s)
    attempts = harness.received(*names) or harness.received("lease_grant", "txn")
    expect(attempts, "the client was asked to create a lease, but no lease was granted")
    # The client may have started over with a new lease id, so consider only its latest lease.
    attempts = [request for request in attempts if request.op == attempts[-1].op]
    harness.run_until(attempts[0].at_s + VALID_TTL_FRACTION * ttl_s + TIMER_SLACK_S)
    message = (
        "the client still reports the lease as held, although 90% of its TTL has "
        f"passed since the `{attempts[0].name}` request was sent"
    )
    expect(not is_held(harness), message)


@client_case("C102", needs="lease")
def revoked_lease_is_lost(harness: Harness) -> None:
    """Check that the client notices a revoked lease, and stops renewing it."""
    ttl_s = 6
    _grant(harness, ttl_s)
    harness.store.execute("lease_revoke", *harness.store.leases)
    before = len(harness.received("lease_renew"))
    is_renewed = harness.wait_for(lambda: len(harness.received("lease_renew")) > before, ttl_s)
    expect(is_renewed, "the client did not renew its lease before the TTL expired")
    expect(
        is_lost_within(harness, ttl_s / 3),
        "the client still reports the lease as held after a renewal returned a TTL of 0 (expired)",
    )
    harness.run_for(_SLOW_REPLY_S)  # Let any renewal that is still in flight arrive.
    before = len(harness.received("lease_renew"))
    is_renewed = harness.wait_for(lambda: len(harness.received("lease_renew")) > before, ttl_s / 3)
    expect(not is_renewed, "the client kept renewing a lease that it had lost")


@client_case("C103", needs="lease")
def lease_is_revoked_on_exit(harness: Harness) -> None:
    """Reject the first `lease_revoke`, to catch a client that exits before the reply."""
    _grant(harness, 60)
    harness.handler = on_first("lease_revoke", 1, lambda _request: reject("not_leader"))
    harness.stop_driver()
    expect(not harness.store.leases, "the client exited without revoking its lease")
