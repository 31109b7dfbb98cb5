"""What a real node answers to hand-made frames (docs/protocol.md): watches, history, leases."""

import time
from typing import Any

import msgpack

from dkv.limits import (
    MAX_REQUEST_TTL_MS,
)
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.ops import operation
from dkv.protocol.ranges import end_of_prefix
from tests.support.raw_client import Caller, RawClient, done, refused
from tests.support.requests import txn
from tests.support.waiting import WAIT_TIMEOUT_S

_WAIT_MS = 200
_TTL_MS = 120_000  # of a lease that must not expire during its test


def _poll(prefix: bytes, **arguments: Any) -> Any:
    return operation("watch", start=prefix, end=end_of_prefix(prefix), **arguments)


def _next_events(caller: Caller, prefix: bytes, **arguments: Any) -> Any:
    """Poll until a result has events, and return it."""
    end_s = time.monotonic() + WAIT_TIMEOUT_S
    while time.monotonic() < end_s:
        result = done(caller.send(_poll(prefix, wait_ms=_WAIT_MS, **arguments)))
        if result[0]:
            return result
        arguments |= {"revision": None, "cursor": result[1]}
    raise TimeoutError(f"no event within {WAIT_TIMEOUT_S:g} s")


def _change(caller: Caller, key: bytes) -> list[int]:
    """Put a key twice and delete it. Returns the revisions."""
    return [
        done(caller.send(op)) for op in (("put", key, b"1"), ("put", key, b"2"), ("delete", key))
    ]


def test_a_watch_has_each_change_once_and_in_order_also_inside_a_revision(caller: Caller) -> None:
    prefix = b"watch/"
    keys = prefix + b"b", end_of_prefix(prefix), prefix + b"a"
    revision = done(caller.send(txn(*[("put", key, b"v") for key in keys])))[2]
    later = done(caller.send(("delete", keys[0])))
    place: dict[str, Any] = {"revision": revision}
    for wanted, is_whole in (
        ([keys[0], b"v", revision, 0], False),
        ([keys[2], b"v", revision, 2], True),
        ([keys[0], None, later, 0], True),
    ):
        events, cursor, through, whole = _next_events(caller, prefix, limit=1, **place)[:4]
        assert [[*event[:3], event[8]] for event in events] == [wanted]
        assert [whole, through >= wanted[2]] == [is_whole] * 2
        place = {"cursor": cursor}
    assert done(caller.send(_poll(prefix, **place)))[0] == []


def test_a_watch_of_the_present_has_no_earlier_write_and_waits_for_the_next(
    client: RawClient, caller: Caller
) -> None:
    key = b"present"
    before = done(caller.send(("put", key, b"before")))
    events, cursor, through = done(caller.send(_poll(key)))[:3]
    assert events == []
    assert through >= before
    with client.caller() as watcher:
        poll = _poll(key, cursor=cursor, wait_ms=60_000)
        watcher.send_frames(
            msgpack.packb((PROTOCOL_VERSION, 0, 0, 0, 0, MAX_REQUEST_TTL_MS, (poll,)))
        )
        done(watcher.send(("get", key)))  # the poll has arrived, and must not be answered yet
        after = done(caller.send(("put", key, b"after")))
        events = done(watcher.answer(0, 1))[0]
    assert [event[:3] for event in events] == [[key, b"after", after]]


def test_through_advances_without_events(caller: Caller) -> None:
    quiet = b"quiet"
    cursor = done(caller.send(_poll(quiet)))[1]
    revision = done(caller.send(("put", b"elsewhere", b"v")))
    events, _cursor, through = done(caller.send(_poll(quiet, cursor=cursor, wait_ms=10)))[:3]
    assert events == []
    assert through >= revision
    future = revision + 10**9
    assert done(caller.send(_poll(quiet, revision=future)))[2] == future - 1


def test_only_leaves_events_out_and_previous_adds_the_replaced_version(caller: Caller) -> None:
    key = b"previous"
    first, second, last = _change(caller, key)
    event = _next_events(caller, key, revision=first, only="deletes", previous=True)[0][0]
    assert event[:5] == [key, None, last, 0, 0]
    assert (event[9] and event[9][:5]) == [key, b"2", second, first, 2]
    assert done(caller.send(_poll(key, revision=last, only="puts")))[0] == []


def test_a_watch_of_compacted_history_says_where_one_can_begin(caller: Caller) -> None:
    first = refused(caller.send(_poll(b"any", revision=1)), "compacted").get("first", 0)
    assert first > 1, f"`first` is {first}"
    refused(caller.send(_poll(b"any", revision=first - 1)), "compacted")
    error = caller.send(_poll(b"any", revision=first, limit=1)).whole
    assert not error or error.get("first", 0) > first, f"a watch from `first`: {error}"


def test_history_has_all_versions_and_get_reads_each_by_its_revision(caller: Caller) -> None:
    key = b"history"
    wanted = [[*pair] for pair in zip((b"1", b"2", None), _change(caller, key), strict=True)]
    newer, token = done(caller.ask("history", key=key, limit=2))[:2]
    older, end = done(caller.ask("history", key=key, token=token))[:2]
    assert [version[1:3] for version in newer + older] == wanted[::-1]
    assert end == b""
    refused(caller.ask("history", key=key + b"2", token=token), "bad_request")
    for value, revision in wanted:
        found = done(caller.ask("get", key=key, revision=revision))
        assert (found and found[0]) == value


def test_only_its_own_connection_withdraws_a_poll(client: RawClient, caller: Caller) -> None:
    key = b"withdrawn"
    number = 2**40
    poll = _poll(key, cursor=done(caller.send(_poll(key)))[1], wait_ms=60_000)
    with client.caller() as watcher:
        watcher.send_frames(
            msgpack.packb((PROTOCOL_VERSION, number, 0, 0, 0, MAX_REQUEST_TTL_MS, (poll,)))
        )
        done(watcher.send(("get", key)))  # the poll has arrived
        assert done(caller.send(("withdraw", number))) is False
        assert done(watcher.send(("withdraw", number))) is True
        assert done(watcher.send(("withdraw", number))) is False
        done(caller.send(("put", key, b"v")))
        done(watcher.send(("get", key)))  # an answer to the poll would come first


def test_a_lease_from_grant_to_revoke(caller: Caller) -> None:
    lease = 7
    key = b"leased"
    grant = ("grant", lease, _TTL_MS)
    put = ("put", key, b"v", None, lease)
    assert done(caller.send(grant)) == _TTL_MS
    refused(caller.send(grant), "lease_exists", place=0)
    done(caller.send(put))
    assert done(caller.send(("renew", lease))) == _TTL_MS
    rows = [row[:2] + row[4:6] for row in done(caller.send(("leases", lease)))[0]]
    assert rows == [[lease, _TTL_MS, 1, [key]]]
    assert done(caller.send(("revoke", lease))) == 1
    assert done(caller.send(("renew", lease))) == 0
    for late in (put, ("revoke", lease)):
        refused(caller.send(late), "no_such_lease", place=0)
    assert done(caller.ask("get", key=key)) is None
