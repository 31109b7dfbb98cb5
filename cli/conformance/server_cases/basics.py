"""Messages, writes, sessions, reads and certificates: what a node has at every feature level."""

from typing import Any

import msgpack

from dkv.cli.conformance.case import expect
from dkv.cli.conformance.driver import Broken
from dkv.cli.conformance.raw_client import Caller, MessageAnswer, RawClient
from dkv.cli.conformance.server_case import (
    close_session,
    done,
    open_session,
    parts_of,
    refused,
    server_case,
    value_of,
)
from dkv.errors import CODE_BY_NAME, RULES
from dkv.limits import (
    INT_MAX,
    LIST_LIMIT_MAX,
    MESSAGE_BYTES_MAX,
    OPERATIONS_PER_MESSAGE_MAX,
    REQUEST_TTL_MS_MAX,
    SEQUENCE_WINDOW,
)
from dkv.release import TXN_LEVEL
from dkv.wire.frames import PROTOCOL
from dkv.wire.operations import TABLE, end_of_prefix, operation

_TYPES = {"int": int, "bool": bool, "str": str, "bin": bytes, "map": dict, "array": list}
_WRONG = {bytes: 7, int: b"7", str: 7, bool: 1}
_SOUND = {bytes: b"k", int: 1, str: "x", bool: True}
_PARTS_OF_TXN_LEVEL = ("lease", "total", "newest", "cluster")
_HEAD = (0, 0, 0, 5_000)


def _put(key: bytes, value: bytes = b"v", expected: int | None = None) -> Any:
    return operation("put", key=key, value=value, expected=expected)


def _with_nils(client: RawClient, name: str, *arguments: Any) -> tuple[Any, ...]:
    """Return an operation with all the arguments that it has at the cluster's level."""
    count = sum(each.level <= client.level for each in TABLE[name].arguments)
    return name, *arguments, *[None] * (count - len(arguments))


# -- messages ------------------------------------------------------------------------------------
@server_case("S2")
def ids_come_back(_client: RawClient, caller: Caller) -> None:
    for number in (0, 7, 2**53 + 1, INT_MAX):
        done(caller.send(("members",), id=number))


@server_case("S3")
def noise_gets_no_answer(_client: RawClient, caller: Caller) -> None:
    ops = (("members",),)
    for values in (
        ((1, 5, *_HEAD, ops),),
        ((3, 5, *_HEAD, ops),),
        ((PROTOCOL, -1, *_HEAD, ops),),
        ((PROTOCOL, b"5", *_HEAD, ops),),
        ((PROTOCOL,),),
        ({"a": 1},),
        ((PROTOCOL, 5, *_HEAD, ops), ()),
    ):
        caller.say(*(msgpack.packb(value) for value in values))
    for frames in ((b"",), (b"\xc1",), (b"DKV1", b"id", b"\x80"), (b"\xdd\xff\xff\xff\xff\x02",)):
        caller.say(*frames)
    done(caller.send(("members",), id=6))


@server_case("S5")
def what_only_newer_nodes_know(client: RawClient, caller: Caller) -> None:
    refused(caller.send(("novel_operation", b"k")), "unsupported")
    key = client.name + b"novel"
    refused(caller.send((*_with_nils(client, *_put(key)), "novel")), "unsupported")
    expect(value_of(caller, key) is None, "an argument that is not known was ignored")


@server_case("S6")
def types_are_strict(client: RawClient, caller: Caller) -> None:
    for name, row in TABLE.items():
        sound = [_SOUND[each.type] if each.required else None for each in row.arguments]
        for place, each in enumerate(row.arguments):
            for wrong in (_WRONG[each.type], None) if each.required else (_WRONG[each.type],):
                op = (name, *sound[:place], wrong, *sound[place + 1 :])
                refused(caller.send(op), "bad_request", "unsupported")
    done(caller.send(_with_nils(client, "list", client.name)))


@server_case("S7")
def limits_to_the_byte(client: RawClient, caller: Caller) -> None:
    limits = client.limits
    longest = client.name.ljust(limits.key_bytes_max, b"k")
    largest = bytes(limits.value_bytes_max)
    done(caller.send(_put(longest)))
    done(caller.send(_put(client.name + b"large", largest)))
    refused(caller.send(_put(longest + b"k")), "too_large")
    refused(caller.send(_put(client.name + b"huge", largest + b"v")), "too_large")
    refused(caller.ask("get", key=longest + b"k"), "too_large")
    refused(caller.ask("get", key=b""), "bad_request")
    done(caller.ask("list", start=client.name, limit=LIST_LIMIT_MAX, keys_only=True))
    for count in (0, LIST_LIMIT_MAX + 1):
        refused(caller.ask("list", start=client.name, limit=count), "bad_request")


@server_case("S8")
def results_have_their_form(client: RawClient, caller: Caller) -> None:
    key = client.name + b"form"
    asked: tuple[tuple[str, dict[str, Any]], ...] = (
        ("put", {"key": key, "value": b"v"}),
        ("get", {"key": key}),
        ("list", {"start": key, "end": key + b"\0", "total": client.level >= TXN_LEVEL or None}),
        ("hash", {}),
        ("space", {"prefix": client.name}),
        ("delete", {"key": key}),
        ("delete_range", {"start": key, "end": key + b"\0"}),
        ("members", {}),
        ("status", {}),
        ("member_list", {}),
    )
    for name, arguments in asked:
        found = done(caller.ask(name, **arguments))
        for place, (part, kind) in enumerate(parts_of(TABLE[name].returns)):
            if client.level < TXN_LEVEL and part in _PARTS_OF_TXN_LEVEL:
                continue
            value = found
            if part:
                value = found.get(part) if type(found) is dict else found[place]
            expect(type(value) is _TYPES[kind], f"{name}: {part} is {value!r}, no {kind}"[:200])


@server_case("S9")
def errors_have_their_fields(client: RawClient, caller: Caller) -> None:
    key = client.name + b"absent"
    for answer in (
        caller.send(_put(key, expected=INT_MAX), ("get", b"")),
        caller.send(("nope",)),
        caller.ask("close_session", session=INT_MAX),
    ):
        for error in [answer.whole] if answer.whole else answer.errors.values():
            code = CODE_BY_NAME.get(str(error.get("code")))
            if code is None:
                raise Broken(f"the code {error.get('code')!r} is not in the table")
            expect(error.get("retry") == RULES[code].retry, f"{code.name}: {error.get('retry')!r}")
            for name in ("applied", "leader", "words"):
                expect(type(error.get(name)) is str, f"{code.name}: {name} is {error.get(name)!r}")


@server_case("S10")
def operations_of_all_kinds(client: RawClient, caller: Caller) -> None:
    key = client.name + b"mixed"
    ops = [_put(key), ("nope",), ("get", key), ("get", b""), ("members",), ("list", key)]
    answer = caller.send(*ops * 20)
    for place in range(0, len(ops) * 20, len(ops)):
        for sound in (0, 2, 4, 5):
            done(answer, place + sound)
        refused(answer, "unsupported", place=place + 1)
        refused(answer, "bad_request", place=place + 3)


@server_case("S11")
def messages_that_are_refused_whole(client: RawClient, caller: Caller) -> None:
    key = client.name + b"whole"
    put, session = _put(key), open_session(caller)
    for fields in ({"ttl_ms": -1}, {"ttl_ms": REQUEST_TTL_MS_MAX + 1}, {"session": b"1"}):
        refused(caller.send(put, **fields), "bad_request")
    refused(caller.send(), "bad_request")
    refused(caller.send(put, ("get", key), session=session, first=1), "bad_request")
    refused(caller.send(put, ("put", key, [b"v"]), session=session, first=1), "bad_request")
    half = _put(key, bytes(MESSAGE_BYTES_MAX // 2))
    refused(caller.send(half, half), "too_large")
    caller.say(msgpack.packb((PROTOCOL, 0, *_HEAD)))
    refused(caller.answer(0, 1), "bad_request")
    expect(value_of(caller, key) is None, "some of a message that was refused is done")
    done(caller.send(*[("get", key)] * OPERATIONS_PER_MESSAGE_MAX))
    close_session(caller, session)


# -- writes --------------------------------------------------------------------------------------
@server_case("S13")
def refused_and_nothing_changed(client: RawClient, caller: Caller) -> None:
    key = client.name + b"refused"
    refused(caller.send(_put(key, expected=INT_MAX)), "condition_failed", place=0)
    refused(caller.send(_put(key, bytes(client.limits.value_bytes_max + 1))), "too_large")
    refused(caller.send(_put(key), session=INT_MAX, first=1), "session_lost")
    expect(value_of(caller, key) is None, "what was refused is done")


@server_case("S14")
def a_repeated_message(client: RawClient, caller: Caller) -> None:
    session, key = open_session(caller), client.name + b"once"
    ops = _put(key), _put(key, b"w", expected=0), ("put", b"")
    before = caller.send(*ops, session=session, first=1)
    done(before)
    done(caller.ask("put", key=key, value=b"meanwhile"))
    for _ in range(3):
        again = caller.send(*ops, session=session, first=1)
        expect(again.results == before.results, f"{before.results} became {again.results}")
        expect(again.errors == before.errors, f"{before.errors} became {again.errors}")
    version = done(caller.ask("get", key=key))[3]
    expect(version == 2, f"two puts and three repetitions made version {version}")
    close_session(caller, session)


@server_case("S15")
def sequences_that_are_taken(client: RawClient, caller: Caller) -> None:
    session, key = open_session(caller), client.name + b"taken"
    ops = _put(key, b"1"), _put(key, b"2"), _put(key, b"3")
    done(caller.send(*ops, session=session, first=2, lowest=1))
    others: tuple[tuple[int, tuple[Any, ...]], ...] = (
        (2, (*ops[:2], _put(key, b"4"))),
        (2, ops[:2]),
        (3, ops[1:]),
        (1, (_put(key), ops[0])),
        (4, (ops[2], _put(key))),
    )
    for first, some in others:
        answer = caller.send(*some, session=session, first=first, lowest=1)
        refused(answer, "sequence_reused")
    found = value_of(caller, key)
    expect(found == b"3", f"it was executed: the value is {found!r}")
    close_session(caller, session)


@server_case("S16")
def sequences_out_of_the_window(client: RawClient, caller: Caller) -> None:
    session, put = open_session(caller), _put(client.name + b"window")

    def send(first: int, lowest: int, count: int = 1) -> MessageAnswer:
        return caller.send(*[put] * count, session=session, first=first, lowest=lowest)

    refused(send(SEQUENCE_WINDOW + 1, 1), "sequence_window")
    refused(send(SEQUENCE_WINDOW, 1, 2), "sequence_window")
    refused(send(0, 1), "bad_request", "stale")
    refused(send(1, 0), "bad_request")
    refused(send(1, 2), "stale")
    done(send(SEQUENCE_WINDOW, 1))
    done(send(SEQUENCE_WINDOW + 1, SEQUENCE_WINDOW + 1))
    refused(send(2, 2), "stale")
    close_session(caller, session)


@server_case("S17")
def a_session_that_is_closed(client: RawClient, caller: Caller) -> None:
    session, key = open_session(caller), client.name + b"closed"
    done(caller.ask("keep_alive", session=session))
    close_session(caller, session)
    refused(caller.send(_put(key), session=session, first=1), "session_lost")
    for name in ("keep_alive", "close_session"):
        refused(caller.ask(name, session=session), "session_lost", place=0)
    expect(value_of(caller, key) is None, "it was executed without a session")


@server_case("S18")
def an_expected_revision(client: RawClient, caller: Caller) -> None:
    key = client.name + b"expected"
    at = done(caller.send(_put(key, b"1", expected=0)))
    for wrong in (_put(key, b"2", 0), ("delete", key, at + 1)):
        error = refused(caller.send(wrong), "condition_failed", place=0)
        expect(error.get("key_revision") == at, f"it is at {at}, and the error says {error}")
    then = done(caller.send(_put(key, b"2", at)))
    expect(then > at, f"a put at revision {at} made {then}")
    gone = done(caller.ask("delete", key=key, expected=then))
    expect(gone > then, f"a delete at revision {then} made {gone}")
    nothing = done(caller.ask("delete", key=key, expected=0))
    expect(nothing == 0, f"a delete of nothing made {nothing}")


@server_case("S25")
def writes_in_order(client: RawClient, caller: Caller) -> None:
    session, key = open_session(caller), client.name + b"order"
    ops = (_put(key, b"1", 0), _put(key, b"2", 0), ("nope",), ("put", key), ("delete", key))
    answer = caller.send(*ops, _put(key, b"3", 0), session=session, first=1)
    refused(answer, "condition_failed", place=1)
    refused(answer, "unsupported", place=2)
    refused(answer, "bad_request", place=3)
    revisions = [done(answer, place) for place in (0, 4, 5)]
    expect(revisions == sorted(set(revisions)), f"their revisions are {revisions}")
    found = value_of(caller, key)
    expect(found == b"3", f"after the last put the value is {found!r}")
    close_session(caller, session)


# -- reads ---------------------------------------------------------------------------------------
_NAMES = [b"a", b"a\x00", b"a\xff", b"b", b"c\xff\xff"]


def _fill(caller: Caller, prefix: bytes) -> tuple[list[bytes], dict[str, bytes]]:
    """Put some keys. Returns them, and the range of their prefix."""
    for name in _NAMES:
        done(caller.send(_put(prefix + name)))
    return [prefix + name for name in _NAMES], {"start": prefix, "end": end_of_prefix(prefix)}


@server_case("S19")
def pages_of_one_moment(client: RawClient, caller: Caller) -> None:
    prefix = client.name + b"list/"
    names, of_all = _fill(caller, prefix)
    found: list[bytes] = []
    token, revisions = b"", set()
    while token or not found:
        page = caller.ask("list", **of_all, limit=2, token=token)
        items, _count, token = done(page)
        found += [item[0] for item in items]
        revisions.add(page.revision)
        done(caller.send(_put(prefix + b"b%d" % len(found), b"meanwhile")))
    expect(found == names, f"the pages have {found}")
    expect(len(revisions) == 1, f"the pages are of the revisions {sorted(revisions)}")
    items, _count, _token = done(caller.ask("list", start=names[1], end=names[3], keys_only=True))
    got = [item[:2] for item in items]
    expect(got == [[n, None] for n in names[1:3]], f"a range has its start, not its end: {got}")
    items, count, _token = done(caller.ask("list", **of_all, count_only=True))
    expect((items, count) == ([], len(names) + 3), f"count_only says {count}, with {items}")


@server_case("S20")
def tokens_belong_to_their_range(client: RawClient, caller: Caller) -> None:
    _names, of_all = _fill(caller, client.name + b"token/")
    token = done(caller.ask("list", **of_all, limit=2))[2]
    refused(caller.ask("list", start=client.name + b"z", token=token), "bad_request")
    refused(caller.ask("list", **of_all, token=b"\xc1"), "bad_request")
    done(caller.ask("list", **of_all, token=token))


@server_case("S21")
def serializable_reads(client: RawClient, caller: Caller) -> None:
    answer = caller.ask("get", key=client.name, serializable=True)
    done(answer)
    (lag_ms, *_more) = answer.more or [""]
    expect(lag_ms is None or type(lag_ms) is int, f"lag_ms is {lag_ms!r}")
    more = caller.ask("get", key=client.name).more
    expect(not more, f"a linearizable read has {more} after its results")


# -- certificates --------------------------------------------------------------------------------
@server_case("S23", secured=True)
def a_guest(client: RawClient, _caller: Caller) -> None:
    assert client.identity is not None
    get, present = ("get", client.name), ("present", client.identity.text)
    with client.guest() as guest:
        for ops in (
            (get,),
            (get, get),
            (present, get),
            (("nope",),),
            (("put", b"k", bytes(2**16)),),
        ):
            refused(guest.send(*ops), "certificate_needed")


@server_case("S24", secured=True)
def another_ones_certificate(client: RawClient, caller: Caller) -> None:
    assert client.identity is not None
    with client.guest() as guest:
        for text in (client.identity.text, b"no certificate"):
            refused(guest.ask("present", certificate=text), "certificate_refused")
        refused(guest.ask("get", key=client.name), "certificate_needed")
    again = done(caller.ask("present", certificate=client.identity.text))
    name = client.identity.certificate.name
    expect(again.get("name") == name, f"{name} presented again is {again}")


@server_case("S26", secured=True)
def a_write_that_is_not_allowed(client: RawClient, caller: Caller) -> None:
    """Writers may not compact. This compaction deletes nothing if it is allowed."""
    assert client.identity is not None
    session, key = open_session(caller), client.name + b"denied"
    compact = operation("compact", keep=INT_MAX)
    answer = caller.send(_put(key), compact, session=session, first=1)
    if client.identity.certificate.role != "admin":
        refused(answer, "denied")
        expect(value_of(caller, key) is None, "the put beside it is done")
    close_session(caller, session)
