"""Leases: their keys, their renewal and their end."""

import time

from dkv.cli.conformance.case import expect
from dkv.cli.conformance.raw_client import Caller, RawClient
from dkv.cli.conformance.server_case import (
    done,
    refused,
    same,
    server_case,
    txn,
    value_of,
)
from dkv.cli.conformance.server_cases.watches import next_events
from dkv.limits import LEASE_ID_MAX, LEASE_TTL_MS_MIN
from dkv.release import TXN_LEVEL
from dkv.wire.operations import operation

_TTL_MS = 120_000  # of a lease that must not expire during its test
_CLOCK_RATE_MIN = 0.9  # of this machine, compared with the leader


def _new_id() -> int:
    return 1 + time.time_ns() % LEASE_ID_MAX


@server_case("S40", level=TXN_LEVEL)
def a_lease_from_grant_to_revoke(client: RawClient, caller: Caller) -> None:
    lease, key = _new_id(), client.name + b"leased"
    grant, put = ("grant", lease, _TTL_MS), ("put", key, b"v", None, lease)
    same("grant", done(caller.send(grant)), _TTL_MS)
    refused(caller.send(grant), "lease_exists", place=0)
    done(caller.send(put))
    same("renew", done(caller.send(("renew", lease))), _TTL_MS)
    rows = [row[:2] + row[4:6] for row in done(caller.send(("leases", lease)))[0]]
    same("leases", rows, [[lease, _TTL_MS, 1, [key]]])
    same("revoke", done(caller.send(("revoke", lease))), 1)
    same("renew after the end", done(caller.send(("renew", lease))), 0)
    for late in (put, ("revoke", lease)):
        refused(caller.send(late), "no_such_lease", place=0)
    same("the key after the end", value_of(caller, key), None)


@server_case("S41", level=TXN_LEVEL)
def the_last_put_decides_about_the_lease(client: RawClient, caller: Caller) -> None:
    lease, key = _new_id(), client.name + b"detached"
    done(caller.send(txn(("grant", lease, _TTL_MS), ("put", key, b"1"))))
    for put, wanted in (
        (operation("put", key=key, value=b"", lease=lease, keep_value=True), [b"1", lease]),
        (operation("put", key=key, value=b"2", keep_lease=True), [b"2", lease]),
        (operation("put", key=key, value=b"3"), [b"3", 0]),
    ):
        done(caller.send(put))
        found = done(caller.send(("get", key)))
        same(f"value and lease after {put}", [found[0], found[6]], wanted)
    same("keys that the lease still had", done(caller.send(("revoke", lease))), 0)


@server_case("S42", level=TXN_LEVEL)
def a_lease_expires(client: RawClient, caller: Caller) -> None:
    lease, prefix, sent_s = _new_id(), client.name + b"expires/", time.monotonic()
    keys = [prefix + b"1", prefix + b"2"]
    puts = [("put", key, b"v", None, lease) for key in reversed(keys)]
    _succeeded, results, revision = done(caller.send(txn(("grant", lease, 1), *puts)))[:3]
    same("the shortest TTL", results[0], LEASE_TTL_MS_MIN)
    events = next_events(caller, prefix, revision=revision + 1)[0]
    took_ms = (time.monotonic() - sent_s) * 1_000
    expect(took_ms >= _CLOCK_RATE_MIN * LEASE_TTL_MS_MIN, f"it expired after {took_ms:.0f} ms")
    found = [[*event[:3], event[5], event[7]] for event in events]
    wanted = [[key, None, events[0][2], "", lease] for key in keys]
    same("key, value, revision, author and lease of the events", found, wanted)
