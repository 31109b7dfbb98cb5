"""Tests a real node's handling of raw frames: ids, types, limits and errors (docs/protocol.md)."""

from typing import Any

import msgpack

from dkv._errors import CODE_BY_NAME, RULES
from dkv._limits import (
    INT_MAX,
    MAX_LIST_LIMIT,
    MAX_MESSAGE_BYTES,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUEST_TTL_MS,
    MAX_TXN_DEPTH,
    MAX_TXN_LIST_LENGTH,
    RequestLimits,
)
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.ops import OPERATIONS, operation
from tests.support.protocol.raw_client import (
    RawClient,
    RawConnection,
    expect_ok,
    expect_rejected,
    open_session,
)
from tests.support.protocol.requests import txn
from tests.support.protocol.results import result_fields

_TYPES = {"int": int, "bool": bool, "str": str, "bin": bytes, "map": dict, "array": list}
_WRONG_TYPE_VALUES = {bytes: 7, int: b"7", str: 7, bool: 1}
_VALID_VALUES = {bytes: b"k", int: 1, str: "x", bool: True}
_HEADER = (0, 0, 0, 5_000)  # The header fields session, first, lowest and ttl_ms.


def _put(key: bytes, value: bytes = b"v", expected: int | None = None) -> Any:
    return operation("put", key=key, value=value, expected=expected)


# -- messages ------------------------------------------------------------------------------------
def test_message_id_is_echoed(connection: RawConnection) -> None:
    for message_id in (0, 7, 2**53 + 1, INT_MAX):
        expect_ok(connection.send(("members",), id=message_id))


def test_malformed_frames_are_ignored(connection: RawConnection) -> None:
    ops = (("members",),)
    for values in (
        ((1, 5, *_HEADER, ops),),
        ((4, 5, *_HEADER, ops),),
        ((PROTOCOL_VERSION, -1, *_HEADER, ops),),
        ((PROTOCOL_VERSION, b"5", *_HEADER, ops),),
        ((PROTOCOL_VERSION,),),
        ({"a": 1},),
        ((PROTOCOL_VERSION, 5, *_HEADER, ops), ()),
    ):
        connection.send_frames(*(msgpack.packb(value) for value in values))
    for frames in ((b"",), (b"\xc1",), (b"DKV1", b"id", b"\x80"), (b"\xdd\xff\xff\xff\xff\x02",)):
        connection.send_frames(*frames)
    expect_ok(connection.send(("members",), id=6))


def test_argument_of_wrong_type_is_rejected(connection: RawConnection) -> None:
    for name, kind in OPERATIONS.items():
        valid = [
            _VALID_VALUES[argument.type] if argument.required else None
            for argument in kind.arguments
        ]
        for index, argument in enumerate(kind.arguments):
            for wrong in (
                (_WRONG_TYPE_VALUES[argument.type], None)
                if argument.required
                else (_WRONG_TYPE_VALUES[argument.type],)
            ):
                op = (name, *valid[:index], wrong, *valid[index + 1 :])
                expect_rejected(connection.send(op), "bad_request", "unsupported")


def test_argument_limits_are_inclusive(connection: RawConnection) -> None:
    limits = RequestLimits()
    longest = b"any".ljust(limits.key_bytes_max, b"k")
    largest = bytes(limits.value_bytes_max)
    expect_ok(connection.send(_put(longest)))
    expect_ok(connection.send(_put(b"large", largest)))
    expect_rejected(connection.send(_put(longest + b"k")), "too_large")
    expect_rejected(connection.send(_put(b"huge", largest + b"v")), "too_large")
    expect_rejected(connection.request("get", key=longest + b"k"), "too_large")
    expect_rejected(connection.request("get", key=b""), "bad_request")
    expect_ok(connection.request("list", start=b"any", limit=MAX_LIST_LIMIT, keys_only=True))
    for count in (0, MAX_LIST_LIMIT + 1):
        expect_rejected(connection.request("list", start=b"any", limit=count), "bad_request")


def test_results_match_declared_types(connection: RawConnection) -> None:
    key = b"form"
    requests: tuple[tuple[str, dict[str, Any]], ...] = (
        ("put", {"key": key, "value": b"v"}),
        ("get", {"key": key}),
        ("list", {"start": key, "end": key + b"\0", "total": True}),
        ("hash", {}),
        # "space" reports storage usage by key prefix.
        ("space", {"prefix": b"any"}),
        ("delete", {"key": key}),
        ("delete_range", {"start": key, "end": key + b"\0"}),
        ("members", {}),
        ("status", {}),
        ("member_list", {}),
    )
    for name, arguments in requests:
        result = expect_ok(connection.request(name, **arguments))
        for index, (part, kind) in enumerate(result_fields(OPERATIONS[name].returns)):
            value = result
            if part:
                value = result.get(part) if type(result) is dict else result[index]
            assert type(value) is _TYPES[kind], f"{name}: {part} is {value!r}, no {kind}"[:200]


def test_errors_have_all_fields_and_correct_retry_hint(connection: RawConnection) -> None:
    key = b"absent"
    for response in (
        connection.send(_put(key, expected=INT_MAX), ("get", b"")),
        connection.send(("nope",)),
        connection.request("close_session", session=INT_MAX),
    ):
        for error in (
            [response.message_error] if response.message_error else response.errors.values()
        ):
            code = CODE_BY_NAME[error["code"]]
            # `RULES` defines, for each error code, how a client may retry.
            assert error.get("retry") == RULES[code].retry, f"{code.name}: {error.get('retry')!r}"
            for name in ("applied", "leader", "message"):
                assert type(error.get(name)) is str, f"{code.name}: {name} is {error.get(name)!r}"


def test_invalid_message_has_no_effect(connection: RawConnection) -> None:
    key = b"whole"
    put = _put(key)
    session = open_session(connection)
    for fields in ({"ttl_ms": -1}, {"ttl_ms": MAX_REQUEST_TTL_MS + 1}, {"session": b"1"}):
        expect_rejected(connection.send(put, **fields), "bad_request")
    expect_rejected(connection.send(), "bad_request")
    expect_rejected(
        connection.send(put, ("get", key), session=session, first_sequence=1), "bad_request"
    )
    expect_rejected(
        connection.send(put, ("put", key, [b"v"]), session=session, first_sequence=1), "bad_request"
    )
    half = _put(key, bytes(MAX_MESSAGE_BYTES // 2))
    expect_rejected(connection.send(half, half), "too_large")
    connection.send_frames(msgpack.packb((PROTOCOL_VERSION, 0, *_HEADER)))
    expect_rejected(connection.receive(0, 1), "bad_request")
    assert expect_ok(connection.request("get", key=key)) is None, "a rejected put was applied"
    expect_ok(connection.send(*[("get", key)] * MAX_OPERATIONS_PER_MESSAGE))


def test_batched_writes_fail_independently_and_are_deduplicated(
    connection: RawConnection,
) -> None:
    session = open_session(connection)
    key = b"order"
    ops = (
        _put(key, b"1", expected=0),
        _put(key, b"2", expected=0),
        ("nope",),
        ("put", key),
        ("delete", key),
        _put(key, b"3", expected=0),
    )
    response = connection.send(*ops, session=session, first_sequence=1)
    expect_rejected(response, "condition_failed", index=1)
    expect_rejected(response, "unsupported", index=2)
    expect_rejected(response, "bad_request", index=3)
    assert response.results[0] < response.results[4] < response.results[5]
    expect_ok(connection.send(_put(key, b"meanwhile")))
    repeated = connection.send(*ops, session=session, first_sequence=1)
    assert (repeated.results, repeated.errors) == (response.results, response.errors)
    assert expect_ok(connection.request("get", key=key))[0] == b"meanwhile"


def test_only_the_reply_to_a_serializable_read_has_lag_ms(connection: RawConnection) -> None:
    # `extra` holds a reply's optional fields. `lag_ms` is the time since the node last heard of a
    # leader, or None if it never has.
    (lag_ms,) = connection.request("get", key=b"any", serializable=True).extra
    assert lag_ms is None or type(lag_ms) is int
    assert not connection.request("get", key=b"any").extra


# -- transactions --------------------------------------------------------------------------------
def test_invalid_or_oversized_transaction_is_rejected(connection: RawConnection) -> None:
    get = ("get", b"any")
    put = ("put", b"body", b"v")
    deepest = get
    for _ in range(MAX_TXN_DEPTH):
        deepest = txn(deepest)
    for valid in (deepest, txn(*[get] * MAX_TXN_LIST_LENGTH)):
        expect_ok(connection.send(valid))
    for large in (txn(deepest), txn(*[get] * (MAX_TXN_LIST_LENGTH + 1))):
        expect_rejected(connection.send(large), "txn_too_large")
    for bad in (("txn", b"\xc1"), txn(txn(put), name="read_txn")):
        expect_rejected(connection.send(bad), "bad_request")
    for unknown in (txn(when=[("novel", "=", 0, b"any")]), txn(otherwise=[("members",)])):
        expect_rejected(connection.send(unknown), "unsupported")


def test_transaction_with_reads_is_deduplicated_but_cannot_be_batched(
    connection: RawConnection,
) -> None:
    session = open_session(connection)
    key = b"repeated"
    op = txn(("add", key), ("get", key))
    before = expect_ok(connection.send(op, session=session, first_sequence=1))
    expect_ok(connection.send(("put", key, b"7")))
    assert expect_ok(connection.send(op, session=session, first_sequence=1)) == before
    expect_rejected(connection.send(op, op, session=session, first_sequence=2), "bad_request")
    assert expect_ok(connection.request("get", key=key))[0] == b"7"


def test_rejected_transaction_rolls_back_and_reports_failing_operation(
    connection: RawConnection,
) -> None:
    key = b"nothing"
    put = ("put", key, b"v")
    failing = ("delete", key + b"2", INT_MAX)
    error = expect_rejected(connection.send(txn(put, failing)), "condition_failed", index=0)
    assert error.get("txn_index") == 1
    for conflict in (put, ("delete", key), ("delete_range", key, key + b"z")):
        expect_rejected(connection.send(txn(put, conflict)), "invalid", index=0)
    assert expect_ok(connection.request("get", key=key)) is None


# -- certificates --------------------------------------------------------------------------------
def test_certificate_for_another_key_is_rejected(
    client: RawClient, connection: RawConnection
) -> None:
    assert client.identity is not None
    with client.connect_unauthenticated() as unauthenticated:
        for text in (client.identity.text, b"no certificate"):
            expect_rejected(
                unauthenticated.request("authenticate", certificate=text), "certificate_refused"
            )
        expect_rejected(unauthenticated.request("get", key=b"any"), "certificate_required")
    repeated = expect_ok(connection.request("authenticate", certificate=client.identity.text))
    name = client.identity.certificate.name
    assert repeated.get("name") == name


def test_one_denied_write_rejects_entire_session_message(connection: RawConnection) -> None:
    """The client has the writer role, which does not permit compaction."""
    compact = operation("compact", keep=INT_MAX)
    expect_rejected(
        connection.send(
            _put(b"denied"), compact, session=open_session(connection), first_sequence=1
        ),
        "denied",
    )
    assert expect_ok(connection.request("get", key=b"denied")) is None
