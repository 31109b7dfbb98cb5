"""Watches, and the history of a key."""

import time
from typing import Any

import msgpack

from dkv.cli.conformance.case import expect
from dkv.cli.conformance.driver import Broken
from dkv.cli.conformance.raw_client import Caller, RawClient
from dkv.cli.conformance.server_case import (
    Untestable,
    done,
    refused,
    same,
    server_case,
    txn,
)
from dkv.limits import (
    REQUEST_TTL_MS_MAX,
)
from dkv.release import THIRD_LEVEL, TXN_LEVEL
from dkv.wire.frames import PROTOCOL
from dkv.wire.operations import end_of_prefix, operation

_WAIT_MS = 200
_PATIENCE_S = 30.0


def _poll(prefix: bytes, **arguments: Any) -> Any:
    return operation("watch", start=prefix, end=end_of_prefix(prefix), **arguments)


def next_events(caller: Caller, prefix: bytes, **arguments: Any) -> Any:
    """Poll until a result has events, and return it."""
    end_s = time.monotonic() + _PATIENCE_S
    while time.monotonic() < end_s:
        result = done(caller.send(_poll(prefix, wait_ms=_WAIT_MS, **arguments)))
        if result[0]:
            return result
        arguments |= {"revision": None, "cursor": result[1]}
    raise Broken(f"no event within {_PATIENCE_S:g} s")


def _change(caller: Caller, key: bytes) -> list[int]:
    """Put a key twice and delete it. Returns the revisions."""
    return [
        done(caller.send(op)) for op in (("put", key, b"1"), ("put", key, b"2"), ("delete", key))
    ]


@server_case("S50", level=TXN_LEVEL)
def each_change_once_and_in_order(client: RawClient, caller: Caller) -> None:
    prefix = client.name + b"watch/"
    keys = prefix + b"b", end_of_prefix(prefix), prefix + b"a"
    revision = done(caller.send(txn(*[("put", key, b"v") for key in keys])))[2]
    later = done(caller.send(("delete", keys[0])))
    place: dict[str, Any] = {"revision": revision}
    for wanted, is_whole in (
        ([keys[0], b"v", revision, 0], False),
        ([keys[2], b"v", revision, 2], True),
        ([keys[0], None, later, 0], True),
    ):
        events, cursor, through, whole = next_events(caller, prefix, limit=1, **place)[:4]
        same("the next event", [[*event[:3], event[8]] for event in events], [wanted])
        same(
            "`whole`, and whether `through` covers it",
            [whole, through >= wanted[2]],
            [is_whole] * 2,
        )
        place = {"cursor": cursor}
    same("events after the last one", done(caller.send(_poll(prefix, **place)))[0], [])


@server_case("S51", level=TXN_LEVEL)
def a_watch_of_the_present(client: RawClient, caller: Caller) -> None:
    key = client.name + b"present"
    before = done(caller.send(("put", key, b"before")))
    events, cursor, through = done(caller.send(_poll(key)))[:3]
    expect(not events and through >= before, f"after {before} it begins at {through} with {events}")
    with client.caller() as watcher:
        poll = _poll(key, cursor=cursor, wait_ms=60_000)
        watcher.say(msgpack.packb((PROTOCOL, 0, 0, 0, 0, REQUEST_TTL_MS_MAX, (poll,))))
        done(watcher.send(("get", key)))  # the poll has arrived, and must not be answered yet
        after = done(caller.send(("put", key, b"after")))
        events = done(watcher.answer(0, 1))[0]
    same("the events", [event[:3] for event in events], [[key, b"after", after]])


@server_case("S52", level=TXN_LEVEL)
def progress_without_events(client: RawClient, caller: Caller) -> None:
    quiet = client.name + b"quiet"
    cursor = done(caller.send(_poll(quiet)))[1]
    revision = done(caller.send(("put", client.name + b"elsewhere", b"v")))
    events, _cursor, through = done(caller.send(_poll(quiet, cursor=cursor, wait_ms=10)))[:3]
    expect(not events and through >= revision, f"at {revision} it is through {through}: {events}")
    future = revision + 10**9
    same("`through` of the future", done(caller.send(_poll(quiet, revision=future)))[2], future - 1)


@server_case("S53", level=TXN_LEVEL)
def filters_and_previous_versions(client: RawClient, caller: Caller) -> None:
    key = client.name + b"previous"
    first, second, last = _change(caller, key)
    event = next_events(caller, key, revision=first, only="deletes", previous=True)[0][0]
    same("the deletion", event[:5], [key, None, last, 0, 0])
    same("its previous version", event[9] and event[9][:5], [key, b"2", second, first, 2])
    same("puts", done(caller.send(_poll(key, revision=last, only="puts")))[0], [])


@server_case("S54", level=TXN_LEVEL)
def a_watch_of_compacted_history(client: RawClient, caller: Caller) -> None:
    error = caller.ask("get", key=client.name, revision=1).whole
    if not error or error.get("code") != "compacted":
        raise Untestable("the cluster has compacted no history yet")
    first = refused(caller.send(_poll(client.name, revision=1)), "compacted").get("first", 0)
    expect(first > 1, f"`first` is {first}")
    refused(caller.send(_poll(client.name, revision=first - 1)), "compacted")
    error = caller.send(_poll(client.name, revision=first, limit=1)).whole
    expect(not error or error.get("first", 0) > first, f"a watch from `first`: {error}")


@server_case("S55", level=TXN_LEVEL)
def the_versions_of_a_key(client: RawClient, caller: Caller) -> None:
    key = client.name + b"history"
    wanted = [[*pair] for pair in zip((b"1", b"2", None), _change(caller, key), strict=True)]
    newer, token = done(caller.ask("history", key=key, limit=2))[:2]
    older, end = done(caller.ask("history", key=key, token=token))[:2]
    same("values and revisions", [version[1:3] for version in newer + older], wanted[::-1])
    same("the last token", end, b"")
    refused(caller.ask("history", key=key + b"2", token=token), "bad_request")
    for value, revision in wanted:
        found = done(caller.ask("get", key=key, revision=revision))
        same(f"the value as of {revision!r}", found and found[0], value)


@server_case("S56", level=THIRD_LEVEL)
def a_poll_is_withdrawn(client: RawClient, caller: Caller) -> None:
    key, number = client.name + b"withdrawn", 2**40
    poll = _poll(key, cursor=done(caller.send(_poll(key)))[1], wait_ms=60_000)
    with client.caller() as watcher:
        watcher.say(msgpack.packb((PROTOCOL, number, 0, 0, 0, REQUEST_TTL_MS_MAX, (poll,))))
        done(watcher.send(("get", key)))  # the poll has arrived
        same("the result at another connection", done(caller.send(("withdraw", number))), False)
        same("the result", done(watcher.send(("withdraw", number))), True)
        same("the result of a second one", done(watcher.send(("withdraw", number))), False)
        done(caller.send(("put", key, b"v")))
        done(watcher.send(("get", key)))  # an answer to the poll would come first
