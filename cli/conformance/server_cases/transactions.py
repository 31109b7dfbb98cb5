"""Transactions, and the writes that are executed like one."""

from dkv.cli.conformance.raw_client import Caller, RawClient
from dkv.cli.conformance.server_case import (
    close_session,
    done,
    open_session,
    refused,
    same,
    server_case,
    txn,
    value_of,
)
from dkv.limits import (
    INT_MAX,
    TXN_DEPTH_MAX,
    TXN_LIST_MAX,
)
from dkv.release import TXN_LEVEL


@server_case("S30", level=TXN_LEVEL)
def compares_choose_the_branch(client: RawClient, caller: Caller) -> None:
    key, absent, end = (client.name + b"compare/%d" % n for n in range(3))
    first, last = (done(caller.send(("put", key, value))) for value in (b"a", b"b"))
    for holds, *compare in (
        (True, "value", ">", b"a", key),
        (False, "value", "!=", b"a", absent),
        (True, "created", "=", first, key),
        (False, "revision", "<", last, key),
        (True, "version", "=", 2, key, end),
        (True, "version", "=", 0, absent, end),
        (False, "lease", "!=", 0, key),
        (True, "count", "=", 1, key, end),
    ):
        for name in ("txn", "read"):
            op = txn(("get", absent), when=[("count", "=", 1, key), compare], name=name)
            same(f"{name} if {compare}", done(caller.send(op))[:2], [holds, [None] * holds])


@server_case("S31", level=TXN_LEVEL)
def changes_share_a_revision(client: RawClient, caller: Caller) -> None:
    one, two = client.name + b"shared/1", client.name + b"shared/2"
    nested = txn(when=[("version", ">", 0, one)], otherwise=[("put", two, b"v")])
    outcome = done(caller.send(txn(("get", one), ("put", one, b"v"), ("get", one), nested)))
    _succeeded, (before, put, after, inner), revision, changes = outcome[:4]
    same("gets around a put", [before, put, after and after[:2]], [None, 1, [b"v", revision]])
    same("a nested compare of a key that was just put", inner, [False, [1]])
    same("revision and changes", [done(caller.send(("get", two)))[1], changes], [revision, 2])


@server_case("S32", level=TXN_LEVEL)
def all_or_nothing(client: RawClient, caller: Caller) -> None:
    key = client.name + b"nothing"
    put, failing = ("put", key, b"v"), ("delete", key + b"2", INT_MAX)
    error = refused(caller.send(txn(put, failing)), "condition_failed", place=0)
    same("`at`", error.get("at"), 1)
    for conflict in (put, ("delete", key), ("delete_range", key, key + b"z")):
        refused(caller.send(txn(put, conflict)), "invalid", place=0)
    same("the key of refused transactions", value_of(caller, key), None)


@server_case("S33", level=TXN_LEVEL)
def bodies_are_checked(client: RawClient, caller: Caller) -> None:
    get, put = ("get", client.name), ("put", client.name + b"body", b"v")
    deepest = get
    for _ in range(TXN_DEPTH_MAX):
        deepest = txn(deepest)
    for sound in (deepest, txn(*[get] * TXN_LIST_MAX)):
        done(caller.send(sound))
    for large in (txn(deepest), txn(*[get] * (TXN_LIST_MAX + 1))):
        refused(caller.send(large), "txn_too_large")
    for bad in (("txn", b"\xc1"), txn(otherwise=[("members",)]), txn(txn(put), name="read")):
        refused(caller.send(bad), "bad_request")
    refused(caller.send(txn(when=[("novel", "=", 0, client.name)])), "unsupported")


@server_case("S34", level=TXN_LEVEL)
def a_repeated_transaction(client: RawClient, caller: Caller) -> None:
    session, key = open_session(caller), client.name + b"repeated"
    op = txn(("add", key), ("get", key))
    before = done(caller.send(op, session=session, first=1))
    done(caller.send(("put", key, b"7")))
    same("the repetition", done(caller.send(op, session=session, first=1)), before)
    refused(caller.send(op, op, session=session, first=2), "bad_request")
    same("the value", value_of(caller, key), b"7")
    close_session(caller, session)


@server_case("S35", level=TXN_LEVEL)
def add_copy_and_stamp(client: RawClient, caller: Caller) -> None:
    old, new = client.name + b"old/", client.name + b"new/"
    same("sums", [done(caller.send(("add", old + b"n", by))) for by in (None, -3)], [1, -2])
    refused(caller.send(("add", old + b"n", -INT_MAX)), "condition_failed", place=0)
    stamp = b"%016x-000" % done(caller.ask("put", key=old, value=b"v", stamp=True))
    same("moved keys", done(caller.ask("copy", prefix=old, to=new, move=True)), 2)
    values = [value_of(caller, key) for key in (old + b"n", new + b"n", new + stamp)]
    same("values after a move", values, [None, b"-2", b"v"])
