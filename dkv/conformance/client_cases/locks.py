"""Test cases about locks (rules C120 to C125). The test cases play the other contenders."""

import time
from collections.abc import Callable

from dkv.conformance.case import (
    SILENCE,
    always,
    client_case,
    done,
    expect,
    is_held,
    is_lost_within,
    refuse,
)
from dkv.conformance.client_cases.leases import LATE_S, TRUSTED
from dkv.conformance.fake_keys import Key
from dkv.conformance.fake_node import FakeReply, Seen
from dkv.conformance.harness import Harness

_NAME = b"lock"
# their keys sort after the client's
_HOLDER = 16**15 - 1
_WAITER = 16**15 - 2
_LONG_MS = 30_000
_SHORT_MS = 700
_SOON_S = 5.0  # for what a client does at once


def _key(lease: int) -> bytes:
    return b"%b/%x" % (_NAME, lease)


def _queue(harness: Harness, *leases: int) -> None:
    """Let other contenders queue."""
    for lease in leases:
        harness.store.execute("grant", lease, _LONG_MS)
        harness.store.execute("put", _key(lease), b"", None, lease)


def _lock(harness: Harness, wait_ms: int = _LONG_MS, ttl_ms: int = _LONG_MS) -> int:
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put")  # now it is connected
    return harness.call("lock", key=_NAME, ttl_ms=ttl_ms, wait_ms=wait_ms)


def _own(harness: Harness) -> Key:
    """Return the client's newest key as it was created."""
    found = [
        now
        for key, now, _sub in harness.store.history
        if key == _key(now.lease) and now.version == 1 and now.lease not in (_HOLDER, _WAITER)
    ]
    expect(found, "the client has put no key NAME/ID with the lease ID")
    return found[-1]


def _acquired(harness: Harness, number: int) -> Key:
    """Return the key with which this line must have taken the lock."""
    token = done(harness, number, "a lock that is free").get("token")
    own = _own(harness)
    expect(token == own.created, f"the token is {token}, its key was created at {own.created}")
    return own


def _let_it_wait(harness: Harness, number: int, why_not: str) -> None:
    """Let time pass until the client waits for another contender in a new poll. It must not take
    the lock. A poll of its own key says nothing, because a holder has one too."""
    since_s = time.monotonic()
    others = (_key(_HOLDER), _key(_WAITER))

    def waits() -> bool:
        return any(p.at_s > since_s and p.op[1] in others for p in harness.nodes["n1"].polls)

    harness.run(lambda: number in harness.answers or waits(), _SOON_S)
    expect(number not in harness.answers, f"{why_not}: {harness.answers.get(number)}")


def _expect_gone(harness: Harness, own: Key, after: str) -> None:
    is_gone = harness.run(lambda: _key(own.lease) not in harness.store.keys, _SOON_S)
    expect(is_gone, f"its key stays in the queue after {after}")


# -- how a key leaves the queue ------------------------------------------------------------------
def _delete(harness: Harness, own: Key) -> None:
    harness.store.execute("delete", _key(own.lease))


def _create_again(harness: Harness, own: Key) -> None:
    _delete(harness, own)
    harness.store.execute("put", _key(own.lease), b"", None, own.lease)


def _take_from_lease(harness: Harness, own: Key) -> None:
    harness.store.execute("put", _key(own.lease), b"")


def _leave_and_return(harness: Harness, own: Key) -> None:
    _take_from_lease(harness, own)
    harness.store.execute("put", _key(own.lease), b"", None, own.lease)


Leave = Callable[[Harness, Key], None]


# -- the queue -----------------------------------------------------------------------------------
@client_case("C120", needs="lock")
def keys_that_are_no_contenders(harness: Harness) -> None:
    harness.store.execute("grant", _HOLDER, _LONG_MS)
    harness.store.execute("put", _key(_WAITER), b"without a lease")
    harness.store.execute("put", _key(7), b"with another lease", None, _HOLDER)
    harness.store.execute("put", b"%b/inner/%x" % (_NAME, _HOLDER), b"", None, _HOLDER)
    _acquired(harness, _lock(harness, wait_ms=int(_SOON_S * 1_000)))
    expect(is_held(harness), "a lock that was just taken does not count as held")


@client_case("C120", needs="lock")
def a_holder_on_the_last_page(harness: Harness) -> None:
    harness.store.page_max = 1
    _queue(harness, _HOLDER)
    number = _lock(harness)
    _let_it_wait(harness, number, "it did not wait for an older contender")
    harness.store.execute("revoke", _HOLDER)
    _acquired(harness, number)


@client_case("C121", needs="lock")
def a_waiter_that_gives_up(harness: Harness) -> None:
    _queue(harness, _HOLDER, _WAITER)
    number = _lock(harness)
    _let_it_wait(harness, number, "it did not wait for two older contenders")
    harness.store.execute("revoke", _WAITER)
    _let_it_wait(harness, number, "only a waiter has gone, but it did not wait for the holder")
    harness.store.execute("revoke", _HOLDER)
    _acquired(harness, number)


@client_case("C122", needs="lock")
def a_waiter_whose_key_is_deleted(harness: Harness) -> None:
    _lose_the_place(harness, _delete)


@client_case("C122", needs="lock")
def a_waiter_whose_key_leaves_and_returns(harness: Harness) -> None:
    _lose_the_place(harness, _leave_and_return)


def _lose_the_place(harness: Harness, leave: Leave) -> None:
    _queue(harness, _HOLDER)
    number = _lock(harness)
    _let_it_wait(harness, number, "it did not wait for an older contender")
    old = _own(harness)
    leave(harness, old)
    harness.store.execute("revoke", _HOLDER)
    message = "it took the lock with the lease of a key that had left the queue"
    expect(_acquired(harness, number).lease != old.lease, message)


# -- the fence -----------------------------------------------------------------------------------
@client_case("C123", needs="lock")
def a_write_after_the_key_was_created_again(harness: Harness) -> None:
    _write_too_late(harness, _create_again)


@client_case("C123", needs="lock")
def a_write_after_the_key_lost_its_lease(harness: Harness) -> None:
    _write_too_late(harness, _take_from_lease)


@client_case("C123", needs="lock")
def a_write_after_the_key_left_and_returned(harness: Harness) -> None:
    _write_too_late(harness, _leave_and_return)


def _write_too_late(harness: Harness, leave: Leave) -> None:
    """The key leaves the queue while a guarded write is on its way, so only the fence stops it."""
    own = _acquired(harness, _lock(harness))
    number = harness.call("txn", key=b"k", value=b"in time", guard=True)
    expect(done(harness, number).get("succeeded"), "the guard of a lock that is held failed")

    def react(seen: Seen) -> None:
        if seen.name == "txn" and b"too late" in seen.op[1]:
            leave(harness, own)
            harness.react = lambda _seen: None

    harness.react = react
    harness.answer(harness.call("txn", key=b"k", value=b"too late", guard=True))
    message = "a guarded transaction wrote after the holder's key had left the queue"
    expect(harness.store.keys[b"k"].value == b"in time", message)


# -- the end -------------------------------------------------------------------------------------
@client_case("C124", needs="lock")
def a_wait_that_times_out(harness: Harness) -> None:
    _queue(harness, _HOLDER)
    token = done(harness, _lock(harness, _SHORT_MS), "a wait with a timeout").get("token")
    expect(token == 0, f"another contender holds the lock, and the token is {token}")
    _expect_gone(harness, _own(harness), "a timeout")


@client_case("C124", needs="lock")
def a_release_of_a_key_without_its_lease(harness: Harness) -> None:
    own = _acquired(harness, _lock(harness))
    _take_from_lease(harness, own)
    harness.answer(harness.call("release"))
    _expect_gone(harness, own, "a release")


@client_case("C124", needs="lock")
def a_first_transaction_with_an_unknown_outcome(harness: Harness) -> None:
    """It is executed, but the client is told `unknown`, and `stale` when it asks again."""
    queued: list[Key] = []

    def react(seen: Seen) -> list[FakeReply] | None:
        if not queued:
            harness.carry_out(seen)
            queued.append(_own(harness))
            return refuse("timeout", "unknown")
        return refuse("stale") if seen.op == harness.asked("txn")[0].op else None

    harness.react = always("txn", react)
    harness.answer(_lock(harness, _SHORT_MS))
    expect(queued, "no transaction arrived")
    _expect_gone(harness, queued[0], "an unknown outcome")


@client_case("C125", needs="lock")
def a_holder_whose_renewals_get_no_answer(harness: Harness) -> None:
    ttl_s = 3
    harness.react = always("renew", lambda _seen: SILENCE)
    harness.answer(_lock(harness, _SHORT_MS, ttl_s * 1_000))
    harness.run(lambda: False, TRUSTED * ttl_s + LATE_S)
    expect(not is_held(harness), "the lock counts as held after 90% of its TTL without a renewal")


@client_case("C125", needs="lock")
def a_holder_whose_key_is_deleted(harness: Harness) -> None:
    _delete(harness, _acquired(harness, _lock(harness)))
    expect(is_lost_within(harness, _SOON_S), "the lock counts as held after its key was deleted")


@client_case("C125", needs="lock")
def a_holder_whose_key_loses_its_lease(harness: Harness) -> None:
    _take_from_lease(harness, _acquired(harness, _lock(harness)))
    message = "the lock counts as held after its key was put without its lease"
    expect(is_lost_within(harness, _SOON_S), message)


@client_case("C125", needs="lock")
def a_holder_whose_predecessor_returns_with_a_restore(harness: Harness) -> None:
    store = harness.store
    store.page_max = 1  # the predecessor is on the last page
    _queue(harness, _HOLDER)
    number = _lock(harness)
    _let_it_wait(harness, number, "it did not wait for an older contender")
    predecessor = store.keys[_key(_HOLDER)]
    store.execute("revoke", _HOLDER)
    _acquired(harness, number)

    store.execute("grant", _HOLDER, _LONG_MS)
    store.keys[_key(_HOLDER)] = predecessor
    store.revision += 1_000
    store.compacted = store.revision
    message = "the lock counts as held after `compacted`, although an older contender is back"
    expect(is_lost_within(harness, _SOON_S), message)
