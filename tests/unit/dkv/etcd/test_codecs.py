"""etcd's messages in protobuf and in JSON."""

import asyncio
import json

import pytest

from dkv.etcd.budgets import Account, Budgets
from dkv.etcd.call import Message
from dkv.etcd.errors import EtcdError
from dkv.etcd.messages import MESSAGES
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.services.registry import HANDLERS
from dkv.etcd.transport.json_codec import dump, from_json, to_json, write_json
from dkv.etcd.transport.protobuf_codec import decode, encode, write_protobuf
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import ETCD_MAX_REQUEST_PARTS


def test_the_tables_fit_together() -> None:
    assert {kind for x in METHODS.values() for kind in (x.request, x.response)} <= set(MESSAGES)
    assert all(METHODS[name].request != "Empty" for name in HANDLERS)


def test_both_forms_give_only_what_is_set_and_a_oneof_even_if_it_is_zero() -> None:
    given = {"compare": [{"key": b"k", "target": 0, "version": 0}], "failure": []}
    given["success"] = [{"request_txn": {}}, {"request_put": {"key": b"k", "lease": 0}}]
    wanted = {"compare": [{"key": b"k", "version": 0}]}
    wanted["success"] = [{"request_txn": {}}, {"request_put": {"key": b"k"}}]
    assert decode("TxnRequest", encode("TxnRequest", given)) == wanted
    assert from_json("TxnRequest", json.dumps(to_json("TxnRequest", given)).encode()) == [wanted]


def test_json_has_large_numbers_as_text_and_enums_as_words() -> None:
    events = [{"type": 1, "kv": {"key": b"\xff", "version": 0}}, {"type": 0, "prev_kv": None}]
    reply = {"header": {}, "watch_id": -1, "created": False, "events": events}
    assert to_json("WatchResponse", reply) == {
        "header": {},
        "watch_id": "-1",
        "events": [{"type": "DELETE", "kv": {"key": "/w=="}}, {}],
    }


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ({"limit": "5", "revision": 6.0}, {"limit": 5, "revision": 6}),
        ({"sort_order": "DESCEND", "sort_target": 3}, {"sort_order": 2, "sort_target": 3}),
        ({"rangeEnd": "_w", "key": "YW\nJj"}, {"range_end": b"\xff", "key": b"abc"}),
        ({"unknown": [1], "key": None, "keys_only": False, "limit": "0"}, {}),
    ],
)
def test_json_is_read_as_clients_write_it(given: dict, wanted: dict) -> None:
    assert from_json("RangeRequest", json.dumps(given).encode()) == [wanted]


@pytest.mark.parametrize(
    ("kind", "body", "words"),
    [
        ("RangeRequest", b'{"key": "a b!"}', "key must be text in base64"),
        ("RangeRequest", b'{"key": 5}', "key must be text in base64"),
        ("RangeRequest", b'{"limit": 9223372036854775808}', "limit must be of the type int64"),
        ("RangeRequest", b'{"limit": 1.5}', "limit must be"),
        ("RangeRequest", b'{"limit": true}', "limit must be"),
        ("RangeRequest", b"[]", "must be an object"),
        ("RangeRequest", b'{"key": ', "Expecting value"),
        ("RangeRequest", b"\xff", "utf-8"),
        ("Compare", b'{"target": "value"}', "one of VERSION, CREATE"),
        ("Compare", b'{"version": 0, "value": ""}', "exclude each other"),
        ("TxnRequest", b'{"compare": {}}', "must be a list"),
        ("AuthenticateRequest", b'{"name": "\\ud800"}', "surrogates"),
        pytest.param("TxnRequest", b"[" * 5_000, "no TxnRequest", id="deep lists"),
    ],
)
def test_wrong_json_is_told_why(kind: str, body: bytes, words: str) -> None:
    with pytest.raises(EtcdError, match=words) as refused:
        from_json(kind, body)
    assert refused.value.code == 3


def test_nesting_is_bounded() -> None:
    protobuf = b""
    text = b"{}"
    for _ in range(120):
        for tag in (b"\x22", b"\x12"):  # request_txn, success
            protobuf = tag + bytes((len(protobuf) & 127 | 128, len(protobuf) >> 7)) + protobuf
        text = b'{"success": [{"request_txn": %s}]}' % text
    with pytest.raises(EtcdError, match="nested too deeply"):
        decode("TxnRequest", protobuf)
    with pytest.raises(EtcdError, match="nested too deeply"):
        from_json("TxnRequest", text)


def test_the_elements_of_all_lists_are_bounded() -> None:
    half = {"request_txn": {"compare": [{}] * (ETCD_MAX_REQUEST_PARTS // 2)}}
    one = {"success": [half]}
    two = {"success": [half, half]}
    assert decode("TxnRequest", encode("TxnRequest", one), ETCD_MAX_REQUEST_PARTS) == one
    with pytest.raises(EtcdError, match="too many operations"):
        decode("TxnRequest", encode("TxnRequest", two), ETCD_MAX_REQUEST_PARTS)
    with pytest.raises(EtcdError, match="too many operations"):
        from_json("TxnRequest", json.dumps(two).encode())


def _example(kind: str, length: int, depth: int = 0) -> Message:
    """Return a message with all fields. `length` is that of its lists, and picks from a oneof."""
    scalars = {"bytes": b"x" * 200, "string": "é", "bool": True}
    choices = [field for field in MESSAGES[kind] if field.is_in_oneof]
    message: Message = {}
    for field in MESSAGES[kind] if depth < 6 else ():
        if not field.is_in_oneof or field is choices[length % len(choices)]:
            values = [
                _example(field.kind, n, depth + 1)
                if field.kind in MESSAGES
                else scalars.get(field.kind, n % 2)
                for n in (range(length) if field.is_repeated else [length])
            ]
            message[field.name] = values if field.is_repeated else values[0]
    return message


@pytest.mark.parametrize("length", [0, 1, 20])
def test_a_response_that_is_encoded_in_steps_has_the_same_bytes(length: int) -> None:
    for kind in (name for name in MESSAGES if name.endswith("Response")):
        whole = _example(kind, length)
        expected = {write_protobuf: encode(kind, whole), write_json: dump(to_json(kind, whole))}
        for write, encoded in expected.items():
            body = ResponseBody(Account(Budgets().of("")))
            body.is_large = True
            asyncio.run(write(kind, _example(kind, length), body))
            assert (body.size, b"".join(body.chunks())) == (len(encoded), encoded), kind
