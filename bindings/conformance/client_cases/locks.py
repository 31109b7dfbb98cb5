"""Conformance cases for locks (rules C120 to C125 in docs/protocol.md).

As in etcd, each contender creates the key NAME/LEASE_ID attached to its lease, and the oldest such
key holds the lock. The cases simulate other contenders by writing to the store directly.

The holder can guard a write, by sending it in a transaction whose compares check that the lock is
still held.

`harness.call` starts a call in the client under test, and `harness.handler` intercepts its requests
at the fake node.
"""

import time
from collections.abc import Callable

from bindings.conformance.case import (
    NO_REPLY,
    client_case,
    expect,
    expect_ok,
    is_held,
    is_lost_within,
    on_every,
    reject,
)
from bindings.conformance.client_cases.leases import TIMER_SLACK_S, VALID_TTL_FRACTION
from bindings.conformance.fake_keys import KeyVersion
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import Harness

_NAME = b"lock"
# The lease ids of two other contenders. They are large so that their keys sort after the client's.
_HOLDER = 16**15 - 1
_WAITER = 16**15 - 2
_LONG_TIMEOUT_MS = 30_000
_SHORT_TIMEOUT_MS = 700
_OUTAGE_TIMEOUT_MS = 2_000
_REACTION_TIMEOUT_S = 5.0


def _key(lease: int) -> bytes:
    return b"%b/%x" % (_NAME, lease)


def _enqueue(harness: Harness, *leases: int) -> None:
    """Add a contender for each lease id."""
    for lease in leases:
        harness.store.execute("lease_grant", lease, _LONG_TIMEOUT_MS)
        # A put takes the key, the value, the expected mod revision (None for any) and the lease.
        harness.store.execute("put", _key(lease), b"", None, lease)


def _start_lock(
    harness: Harness, wait_ms: int = _LONG_TIMEOUT_MS, ttl_ms: int = _LONG_TIMEOUT_MS
) -> int:
    # The put establishes the connection first, so that connecting does not use up `wait_ms`.
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
    return harness.call("lock", key=_NAME, ttl_ms=ttl_ms, wait_ms=wait_ms)


def _find_client_key(harness: Harness) -> KeyVersion:
    """Return the client's newest key as it was created."""
    versions = [
        version
        for key, version, _sub_revision in harness.store.history
        if key == _key(version.lease)
        and version.version == 1
        and version.lease not in (_HOLDER, _WAITER)
    ]
    expect(versions, "the client did not create a lock key (NAME/LEASE_ID) attached to its lease")
    return versions[-1]


def _expect_acquired(harness: Harness, call_id: int) -> KeyVersion:
    """Check that the call acquired the lock with the right fencing token, and return its key."""
    token = expect_ok(harness, call_id, "a request for a free lock").get("token")
    client_key = _find_client_key(harness)
    expect(
        token == client_key.create_revision,
        f"the fencing token is {token}, expected {client_key.create_revision} "
        "(the lock key's create revision)",
    )
    return client_key


def _expect_waiting(harness: Harness, call_id: int, failure_message: str) -> None:
    """Run until the client starts watching another contender, and check that it is still blocked.

    A watch on the client's own key does not count, because a holder also watches its key.
    """
    since_s = time.monotonic()
    others = (_key(_HOLDER), _key(_WAITER))

    def is_waiting() -> bool:
        return any(
            poll.at_s > since_s and poll.arguments["start"] in others
            for poll in harness.nodes["n1"].polls
        )

    harness.wait_for(lambda: call_id in harness.outcomes or is_waiting(), _REACTION_TIMEOUT_S)
    expect(call_id not in harness.outcomes, f"{failure_message}: {harness.outcomes.get(call_id)}")


def _expect_key_deleted(harness: Harness, client_key: KeyVersion, after: str) -> None:
    is_gone = harness.wait_for(
        lambda: _key(client_key.lease) not in harness.store.keys, _REACTION_TIMEOUT_S
    )
    expect(is_gone, f"the client did not delete its lock key after {after}")


# -- Ways to remove a key from the queue ---------------------------------------------------------
def _delete(harness: Harness, client_key: KeyVersion) -> None:
    harness.store.execute("delete", _key(client_key.lease))


def _recreate(harness: Harness, client_key: KeyVersion) -> None:
    _delete(harness, client_key)
    harness.store.execute("put", _key(client_key.lease), b"", None, client_key.lease)


def _detach_lease(harness: Harness, client_key: KeyVersion) -> None:
    harness.store.execute("put", _key(client_key.lease), b"")


def _reattach_lease(harness: Harness, client_key: KeyVersion) -> None:
    _detach_lease(harness, client_key)
    harness.store.execute("put", _key(client_key.lease), b"", None, client_key.lease)


Dequeue = Callable[[Harness, KeyVersion], None]


# -- Queueing ------------------------------------------------------------------------------------
@client_case("C120", needs="lock")
def free_lock(harness: Harness) -> None:
    """Check that the client acquires a free lock, with the right fencing token."""
    _expect_acquired(harness, _start_lock(harness, wait_ms=int(_REACTION_TIMEOUT_S * 1_000)))
    expect(is_held(harness), "the client does not report a newly acquired lock as held")


@client_case("C120", needs="lock")
def waits_for_holder(harness: Harness) -> None:
    """Check that the client acquires the lock only after its holder has left."""
    _enqueue(harness, _HOLDER)
    call_id = _start_lock(harness)
    _expect_waiting(harness, call_id, "the client did not wait for the current lock holder")
    harness.store.execute("lease_revoke", _HOLDER)
    _expect_acquired(harness, call_id)


@client_case("C121", needs="lock")
def earlier_waiter_gives_up(harness: Harness) -> None:
    """Check that the client keeps waiting for the holder after its predecessor leaves."""
    _enqueue(harness, _HOLDER, _WAITER)
    call_id = _start_lock(harness)
    _expect_waiting(
        harness, call_id, "the client did not wait for the lock holder and an earlier waiter"
    )
    harness.store.execute("lease_revoke", _WAITER)
    _expect_waiting(
        harness,
        call_id,
        "the client stopped waiting when an earlier waiter gave up, "
        "although the lock is still held",
    )
    harness.store.execute("lease_revoke", _HOLDER)
    _expect_acquired(harness, call_id)


@client_case("C122", needs="lock")
def waiter_key_deleted(harness: Harness) -> None:
    """Check that a waiter starts over after its key is deleted."""
    _expect_requeue_with_new_lease(harness, _delete)


@client_case("C122", needs="lock")
def waiter_lease_reattached(harness: Harness) -> None:
    """Check that a waiter starts over after its key was briefly detached from its lease."""
    _expect_requeue_with_new_lease(harness, _reattach_lease)


def _expect_requeue_with_new_lease(harness: Harness, dequeue: Dequeue) -> None:
    _enqueue(harness, _HOLDER)
    call_id = _start_lock(harness)
    _expect_waiting(harness, call_id, "the client did not wait for the current lock holder")
    old = _find_client_key(harness)
    dequeue(harness, old)
    harness.store.execute("lease_revoke", _HOLDER)
    message = "the client reused its old lease after losing its place in the lock queue"
    expect(_expect_acquired(harness, call_id).lease != old.lease, message)


# -- Fencing -------------------------------------------------------------------------------------
@client_case("C123", needs="lock")
def write_after_key_recreated(harness: Harness) -> None:
    """Check that a guarded write compares the lock key's creation revision."""
    _expect_write_fenced(harness, _recreate)


@client_case("C123", needs="lock")
def write_after_lease_detached(harness: Harness) -> None:
    """Check that a guarded write compares the lock key's lease."""
    _expect_write_fenced(harness, _detach_lease)


@client_case("C123", needs="lock")
def write_after_lease_reattached(harness: Harness) -> None:
    """Check that a guarded write compares the lock key's version."""
    _expect_write_fenced(harness, _reattach_lease)


def _expect_write_fenced(harness: Harness, dequeue: Dequeue) -> None:
    """Take the lock away while a guarded write is in flight, so only its compares can stop it."""
    client_key = _expect_acquired(harness, _start_lock(harness))
    call_id = harness.call("txn", key=b"k", value=b"in time", guard=True)
    expect(
        expect_ok(harness, call_id).get("succeeded"),
        "a transaction guarded by a lock failed, although the lock is still held",
    )

    def handler(request: ReceivedOp) -> None:
        if request.name == "txn" and b"too late" in request.arguments["body"]:
            dequeue(harness, client_key)
            harness.handler = lambda _request: None

    harness.handler = handler
    harness.wait_for_outcome(harness.call("txn", key=b"k", value=b"too late", guard=True))
    message = "a transaction guarded by a lock was applied after the lock was lost"
    expect(harness.store.keys[b"k"].value == b"in time", message)


# -- Releasing and losing the lock ---------------------------------------------------------------
@client_case("C124", needs="lock")
def acquire_times_out(harness: Harness) -> None:
    """Check that a waiter removes its key after a timeout."""
    _enqueue(harness, _HOLDER)
    token = expect_ok(
        harness, _start_lock(harness, _SHORT_TIMEOUT_MS), "a lock request with a timeout"
    ).get("token")
    expect(
        token == 0, f"expected fencing token 0 because another client holds the lock, got {token}"
    )
    _expect_key_deleted(harness, _find_client_key(harness), "timing out while waiting for the lock")


@client_case("C124", needs="lock")
def release_after_lease_detached(harness: Harness) -> None:
    """Check that releasing deletes the key even if revoking the lease would not."""
    client_key = _expect_acquired(harness, _start_lock(harness))
    _detach_lease(harness, client_key)
    harness.wait_for_outcome(harness.call("release"))
    _expect_key_deleted(harness, client_key, "releasing the lock")


@client_case("C124", needs="lock")
def enqueue_with_unknown_outcome(harness: Harness) -> None:
    """Create the client's key but report an unknown outcome, and check that it cleans up."""
    queued: list[KeyVersion] = []

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if not queued:
            harness.process(request)
            queued.append(_find_client_key(harness))
            return reject("timeout", "unknown")
        return reject("stale_sequence") if request.op == harness.received("txn")[0].op else None

    harness.handler = on_every("txn", handler)
    harness.wait_for_outcome(_start_lock(harness, _SHORT_TIMEOUT_MS))
    expect(queued, "the client never sent a transaction to join the lock queue")
    _expect_key_deleted(harness, queued[0], "a lock request with an unknown outcome")


@client_case("C125", needs="lock")
def holder_renewals_time_out(harness: Harness) -> None:
    """Check that the lock is lost when its lease cannot be renewed."""
    ttl_s = 3
    harness.handler = on_every("lease_renew", lambda _request: NO_REPLY)
    harness.wait_for_outcome(_start_lock(harness, _SHORT_TIMEOUT_MS, ttl_s * 1_000))
    # Without a renewal, a client may rely on its lease for only this fraction of the TTL.
    harness.run_for(VALID_TTL_FRACTION * ttl_s + TIMER_SLACK_S)
    expect(
        not is_held(harness),
        "the client still reports the lock as held, although its lease "
        "has not been renewed for 90% of the TTL",
    )


@client_case("C125", needs="lock")
def holder_key_deleted(harness: Harness) -> None:
    """Check that the holder notices the deletion of its key."""
    _delete(harness, _expect_acquired(harness, _start_lock(harness)))
    expect(
        is_lost_within(harness, _REACTION_TIMEOUT_S),
        "the client still reports the lock as held after its key was deleted",
    )


@client_case("C125", needs="lock")
def holder_lease_detached(harness: Harness) -> None:
    """Check that the holder notices when its key is detached from its lease."""
    _detach_lease(harness, _expect_acquired(harness, _start_lock(harness)))
    message = "the client still reports the lock as held after its key was detached from its lease"
    expect(is_lost_within(harness, _REACTION_TIMEOUT_S), message)


@client_case("C125", needs="lock")
def previous_holder_restored_from_backup(harness: Harness) -> None:
    """Check that the holder rechecks the queue when a restore invalidates its watch."""
    store = harness.store
    _enqueue(harness, _HOLDER)
    call_id = _start_lock(harness)
    _expect_waiting(harness, call_id, "the client did not wait for the current lock holder")
    predecessor = store.keys[_key(_HOLDER)]
    store.execute("lease_revoke", _HOLDER)
    _expect_acquired(harness, call_id)

    # Simulate the restore: the old key is back, the revision jumps, and the history is gone.
    store.execute("lease_grant", _HOLDER, _LONG_TIMEOUT_MS)
    store.keys[_key(_HOLDER)] = predecessor
    store.revision += 1_000
    store.compacted = store.revision
    message = (
        "the client still reports the lock as held, although the cluster was "
        "restored to a state in which another client holds it"
    )
    expect(is_lost_within(harness, _REACTION_TIMEOUT_S), message)


@client_case("C125", needs="lock")
def rollback_before_the_first_cursor(harness: Harness) -> None:
    """Check that a holder does not resume its watch from a bare revision after an outage.

    Only a cursor lets a node detect a rollback. Watches recover before reads here, so the client
    must not skip the read just because that has failed too.
    """
    store = harness.store
    harness.timeout_ms = _OUTAGE_TIMEOUT_MS
    _enqueue(harness, _HOLDER)
    call_id = _start_lock(harness)
    _expect_waiting(harness, call_id, "the client did not wait for the current lock holder")
    keys, revision, history = dict(store.keys), store.revision, list(store.history)
    failing = {"watch"}

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        is_waiting = request.name == "watch" and request.arguments["start"] == _key(_HOLDER)
        return reject("no_leader") if request.name in failing and not is_waiting else None

    harness.handler = handler
    store.execute("lease_revoke", _HOLDER)
    _expect_acquired(harness, call_id)

    store.keys, store.revision, store.history = keys, revision, history
    store.leases[_HOLDER] = _LONG_TIMEOUT_MS
    failing.add("read_txn")
    read_count = len(harness.received("read_txn"))
    harness.wait_for(
        lambda: len(harness.received("read_txn")) > read_count, 2 * _REACTION_TIMEOUT_S
    )
    failing.remove("watch")
    harness.run_for(_OUTAGE_TIMEOUT_MS / 1_000 + TIMER_SLACK_S)
    failing.clear()
    message = (
        "the client still reports the lock as held, although the cluster was rolled back to a "
        "state in which another client holds it, before the lock's watch had a cursor"
    )
    expect(is_lost_within(harness, _REACTION_TIMEOUT_S), message)
