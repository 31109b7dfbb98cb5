"""What a real node answers to hand-made frames (docs/protocol.md): ids, types, limits, errors."""

from typing import Any

import msgpack

from dkv.errors import CODE_BY_NAME, RULES
from dkv.limits import (
    INT_MAX,
    MAX_LIST_LIMIT,
    MAX_MESSAGE_BYTES,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUEST_TTL_MS,
    MAX_TXN_DEPTH,
    MAX_TXN_LIST_LENGTH,
    ClusterLimits,
)
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.ops import OPERATIONS, operation
from tests.support.raw_client import Caller, RawClient, done, open_session, refused
from tests.support.requests import txn
from tests.system.conformance.vectors import parts_of

_TYPES = {"int": int, "bool": bool, "str": str, "bin": bytes, "map": dict, "array": list}
_WRONG = {bytes: 7, int: b"7", str: 7, bool: 1}
_VALID = {bytes: b"k", int: 1, str: "x", bool: True}
_HEAD = (0, 0, 0, 5_000)


def _put(key: bytes, value: bytes = b"v", expected: int | None = None) -> Any:
    return operation("put", key=key, value=value, expected=expected)


# -- messages ------------------------------------------------------------------------------------
def test_an_id_comes_back_as_it_was(caller: Caller) -> None:
    for number in (0, 7, 2**53 + 1, INT_MAX):
        done(caller.send(("members",), id=number))


def test_what_is_no_message_gets_no_answer_and_the_connection_goes_on(caller: Caller) -> None:
    ops = (("members",),)
    for values in (
        ((1, 5, *_HEAD, ops),),
        ((3, 5, *_HEAD, ops),),
        ((PROTOCOL_VERSION, -1, *_HEAD, ops),),
        ((PROTOCOL_VERSION, b"5", *_HEAD, ops),),
        ((PROTOCOL_VERSION,),),
        ({"a": 1},),
        ((PROTOCOL_VERSION, 5, *_HEAD, ops), ()),
    ):
        caller.send_frames(*(msgpack.packb(value) for value in values))
    for frames in ((b"",), (b"\xc1",), (b"DKV1", b"id", b"\x80"), (b"\xdd\xff\xff\xff\xff\x02",)):
        caller.send_frames(*frames)
    done(caller.send(("members",), id=6))


def test_every_argument_of_every_operation_is_refused_with_another_type(caller: Caller) -> None:
    for name, kind in OPERATIONS.items():
        valid = [_VALID[each.type] if each.required else None for each in kind.arguments]
        for place, each in enumerate(kind.arguments):
            for wrong in (_WRONG[each.type], None) if each.required else (_WRONG[each.type],):
                op = (name, *valid[:place], wrong, *valid[place + 1 :])
                refused(caller.send(op), "bad_request", "unsupported")


def test_an_argument_at_its_limit_is_taken_and_one_beyond_is_refused(caller: Caller) -> None:
    limits = ClusterLimits()
    longest = b"any".ljust(limits.key_bytes_max, b"k")
    largest = bytes(limits.value_bytes_max)
    done(caller.send(_put(longest)))
    done(caller.send(_put(b"large", largest)))
    refused(caller.send(_put(longest + b"k")), "too_large")
    refused(caller.send(_put(b"huge", largest + b"v")), "too_large")
    refused(caller.ask("get", key=longest + b"k"), "too_large")
    refused(caller.ask("get", key=b""), "bad_request")
    done(caller.ask("list", start=b"any", limit=MAX_LIST_LIMIT, keys_only=True))
    for count in (0, MAX_LIST_LIMIT + 1):
        refused(caller.ask("list", start=b"any", limit=count), "bad_request")


def test_a_result_has_the_form_that_the_table_of_operations_says(caller: Caller) -> None:
    key = b"form"
    asked: tuple[tuple[str, dict[str, Any]], ...] = (
        ("put", {"key": key, "value": b"v"}),
        ("get", {"key": key}),
        ("list", {"start": key, "end": key + b"\0", "total": True}),
        ("hash", {}),
        ("space", {"prefix": b"any"}),
        ("delete", {"key": key}),
        ("delete_range", {"start": key, "end": key + b"\0"}),
        ("members", {}),
        ("status", {}),
        ("member_list", {}),
    )
    for name, arguments in asked:
        found = done(caller.ask(name, **arguments))
        for place, (part, kind) in enumerate(parts_of(OPERATIONS[name].returns)):
            value = found
            if part:
                value = found.get(part) if type(found) is dict else found[place]
            assert type(value) is _TYPES[kind], f"{name}: {part} is {value!r}, no {kind}"[:200]


def test_an_error_has_all_its_fields_and_the_retry_of_its_code(caller: Caller) -> None:
    key = b"absent"
    for answer in (
        caller.send(_put(key, expected=INT_MAX), ("get", b"")),
        caller.send(("nope",)),
        caller.ask("close_session", session=INT_MAX),
    ):
        for error in [answer.whole] if answer.whole else answer.errors.values():
            code = CODE_BY_NAME[error["code"]]
            assert error.get("retry") == RULES[code].retry, f"{code.name}: {error.get('retry')!r}"
            for name in ("applied", "leader", "words"):
                assert type(error.get(name)) is str, f"{code.name}: {name} is {error.get(name)!r}"


def test_nothing_is_done_of_a_message_that_is_bad_as_a_whole(caller: Caller) -> None:
    key = b"whole"
    put = _put(key)
    session = open_session(caller)
    for fields in ({"ttl_ms": -1}, {"ttl_ms": MAX_REQUEST_TTL_MS + 1}, {"session": b"1"}):
        refused(caller.send(put, **fields), "bad_request")
    refused(caller.send(), "bad_request")
    refused(caller.send(put, ("get", key), session=session, first=1), "bad_request")
    refused(caller.send(put, ("put", key, [b"v"]), session=session, first=1), "bad_request")
    half = _put(key, bytes(MAX_MESSAGE_BYTES // 2))
    refused(caller.send(half, half), "too_large")
    caller.send_frames(msgpack.packb((PROTOCOL_VERSION, 0, *_HEAD)))
    refused(caller.answer(0, 1), "bad_request")
    assert done(caller.ask("get", key=key)) is None, "some of a message that was refused is done"
    done(caller.send(*[("get", key)] * MAX_OPERATIONS_PER_MESSAGE))


def test_a_refused_write_does_not_stop_the_others_and_a_repetition_gets_the_same_answers(
    caller: Caller,
) -> None:
    session = open_session(caller)
    key = b"order"
    ops = (
        _put(key, b"1", expected=0),
        _put(key, b"2", expected=0),
        ("nope",),
        ("put", key),
        ("delete", key),
        _put(key, b"3", expected=0),
    )
    answer = caller.send(*ops, session=session, first=1)
    refused(answer, "condition_failed", place=1)
    refused(answer, "unsupported", place=2)
    refused(answer, "bad_request", place=3)
    assert answer.results[0] < answer.results[4] < answer.results[5]
    done(caller.send(_put(key, b"meanwhile")))
    again = caller.send(*ops, session=session, first=1)
    assert (again.results, again.errors) == (answer.results, answer.errors)
    assert done(caller.ask("get", key=key))[0] == b"meanwhile"


def test_only_the_reply_to_a_serializable_read_has_lag_ms(caller: Caller) -> None:
    (lag_ms,) = caller.ask("get", key=b"any", serializable=True).more
    assert lag_ms is None or type(lag_ms) is int
    assert not caller.ask("get", key=b"any").more


# -- transactions --------------------------------------------------------------------------------
def test_a_body_that_is_invalid_or_beyond_a_limit_is_refused(caller: Caller) -> None:
    get = ("get", b"any")
    put = ("put", b"body", b"v")
    deepest = get
    for _ in range(MAX_TXN_DEPTH):
        deepest = txn(deepest)
    for valid in (deepest, txn(*[get] * MAX_TXN_LIST_LENGTH)):
        done(caller.send(valid))
    for large in (txn(deepest), txn(*[get] * (MAX_TXN_LIST_LENGTH + 1))):
        refused(caller.send(large), "txn_too_large")
    for bad in (("txn", b"\xc1"), txn(otherwise=[("members",)]), txn(txn(put), name="read")):
        refused(caller.send(bad), "bad_request")
    refused(caller.send(txn(when=[("novel", "=", 0, b"any")])), "unsupported")


def test_a_transaction_with_reads_is_alone_in_its_message_and_repeats_its_result(
    caller: Caller,
) -> None:
    session = open_session(caller)
    key = b"repeated"
    op = txn(("add", key), ("get", key))
    before = done(caller.send(op, session=session, first=1))
    done(caller.send(("put", key, b"7")))
    assert done(caller.send(op, session=session, first=1)) == before
    refused(caller.send(op, op, session=session, first=2), "bad_request")
    assert done(caller.ask("get", key=key))[0] == b"7"


def test_a_refused_transaction_changes_nothing_and_says_where_it_failed(caller: Caller) -> None:
    key = b"nothing"
    put = ("put", key, b"v")
    failing = ("delete", key + b"2", INT_MAX)
    error = refused(caller.send(txn(put, failing)), "condition_failed", place=0)
    assert error.get("at") == 1
    for conflict in (put, ("delete", key), ("delete_range", key, key + b"z")):
        refused(caller.send(txn(put, conflict)), "invalid", place=0)
    assert done(caller.ask("get", key=key)) is None


# -- certificates --------------------------------------------------------------------------------
def test_the_certificate_of_another_key_is_refused(client: RawClient, caller: Caller) -> None:
    assert client.identity is not None
    with client.guest() as guest:
        for text in (client.identity.text, b"no certificate"):
            refused(guest.ask("present", certificate=text), "certificate_refused")
        refused(guest.ask("get", key=b"any"), "certificate_needed")
    again = done(caller.ask("present", certificate=client.identity.text))
    name = client.identity.certificate.name
    assert again.get("name") == name, f"{name} presented again is {again}"


def test_all_numbered_writes_are_denied_if_one_is(caller: Caller) -> None:
    """Writers may not compact."""
    compact = operation("compact", keep=INT_MAX)
    refused(caller.send(_put(b"denied"), compact, session=open_session(caller), first=1), "denied")
    assert done(caller.ask("get", key=b"denied")) is None
