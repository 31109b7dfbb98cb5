"""Encoding and decoding of etcd messages, as protobuf and as JSON."""

import asyncio
from typing import get_args, get_type_hints

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.errors import INVALID_ARGUMENT, EtcdError
from dkv_services.etcd.handlers.registry import HANDLERS
from dkv_services.etcd.limits import ETCD_MAX_REQUEST_PARTS
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.proto.reflection import estimate_message_bytes, is_repeated
from dkv_services.etcd.transport.json_codec import dump, from_json, to_json, write_json
from dkv_services.etcd.transport.protobuf_codec import decode_request, write_protobuf
from dkv_services.etcd.transport.response_body import ResponseBody
from tests.support.etcd.messages import MessageDict


def test_handler_signatures_match_method_table() -> None:
    for name, handler in HANDLERS.items():
        method = METHODS[name]
        _call, request, response = get_type_hints(handler).values()
        assert method.request is (get_args(request)[0] if method.streams_requests else request)
        assert method.response is (get_args(response)[0] if method.streams_responses else response)


def test_round_trip_keeps_zero_oneof_members_and_empty_messages() -> None:
    request = pb.TxnRequest(
        compare=[pb.Compare(key=b"k", version=0)],
        success=[pb.RequestOp(request_txn=pb.TxnRequest())],
    )
    document = {"compare": [{"key": "aw==", "version": "0"}], "success": [{"request_txn": {}}]}
    assert to_json(request) == document
    assert from_json(pb.TxnRequest, dump(document)) == [request]
    assert decode_request(pb.TxnRequest, request.SerializeToString()) == request


def test_unknown_protobuf_fields_are_dropped() -> None:
    data = pb.PutRequest(key=b"k", value=bytes(1_000)).SerializeToString()
    assert decode_request(pb.UnlockRequest, data).SerializeToString() == b"\x0a\x01k"


@pytest.mark.parametrize("branch", ["success", "failure"])
def test_size_estimate_covers_deeply_nested_transactions(branch: str) -> None:
    """Protobuf keeps unknown fields below a depth of 64."""
    request = pb.TxnRequest()
    innermost = request
    for _ in range(49):
        innermost = getattr(innermost, branch).add().request_txn
    innermost.SetInParent()
    empty_bytes = estimate_message_bytes(request)
    assert empty_bytes > 49 * 200
    innermost.MergeFromString(pb.Compare(range_end=bytes(1_000)).SerializeToString())
    assert estimate_message_bytes(request) > empty_bytes + 1_000


def test_json_encodes_int64_and_enums_as_strings() -> None:
    events = [pb.Event(type=pb.Event.DELETE, kv=pb.KeyValue(key=b"\xff")), pb.Event()]
    response = pb.WatchResponse(header=pb.ResponseHeader(), watch_id=-1, events=events)
    assert to_json(response) == {
        "header": {},
        "watch_id": "-1",
        "events": [{"type": "DELETE", "kv": {"key": "/w=="}}, {}],
    }


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"limit": "5", "revision": 6.0}, {"limit": 5, "revision": 6}),
        ({"sort_order": "DESCEND", "sort_target": 3}, {"sort_order": 2, "sort_target": 3}),
        ({"rangeEnd": "_w", "key": "YW\nJj"}, {"range_end": b"\xff", "key": b"abc"}),
        ({"unknown": [1], "key": None, "keys_only": False, "limit": "0"}, {}),
    ],
)
def test_json_accepts_alternative_spellings(document: dict, expected: dict) -> None:
    assert from_json(pb.RangeRequest, dump(document)) == [pb.RangeRequest(**expected)]


@pytest.mark.parametrize(
    ("message_type", "body", "reason"),
    [
        (pb.RangeRequest, b'{"key": "a b!"}', "key must be a base64-encoded string"),
        (pb.RangeRequest, b'{"key": 5}', "key must be a base64-encoded string"),
        (
            pb.RangeRequest,
            b'{"limit": 9223372036854775808}',
            "limit must be an integer of type int64",
        ),
        (pb.RangeRequest, b'{"limit": 1.5}', "limit must be"),
        (pb.RangeRequest, b'{"limit": true}', "limit must be"),
        (pb.RangeRequest, b"[]", "must be a JSON object"),
        (pb.RangeRequest, b'{"key": ', "Expecting value"),
        (pb.RangeRequest, b"\xff", "utf-8"),
        (pb.Compare, b'{"target": "value"}', "one of VERSION, CREATE"),
        (pb.Compare, b'{"version": 0, "value": ""}', "mutually exclusive"),
        (pb.TxnRequest, b'{"compare": {}}', "must be a list"),
        (pb.AuthenticateRequest, b'{"name": "\\ud800"}', "surrogates"),
        pytest.param(pb.TxnRequest, b"[" * 5_000, "invalid TxnRequest", id="deep lists"),
    ],
)
def test_invalid_json_is_rejected_with_reason(
    message_type: type[Message], body: bytes, reason: str
) -> None:
    with pytest.raises(EtcdError, match=reason) as raised:
        from_json(message_type, body)
    assert raised.value.code == INVALID_ARGUMENT


def test_nesting_is_bounded() -> None:
    protobuf = b""
    text = b"{}"
    for _ in range(120):
        for tag in (b"\x22", b"\x12"):  # request_txn, success
            protobuf = tag + bytes((len(protobuf) & 127 | 128, len(protobuf) >> 7)) + protobuf
        text = b'{"success": [{"request_txn": %s}]}' % text
    with pytest.raises(EtcdError, match="nested too deeply"):
        decode_request(pb.TxnRequest, protobuf)
    with pytest.raises(EtcdError, match="nested too deeply"):
        from_json(pb.TxnRequest, text)


def test_total_number_of_list_elements_is_bounded() -> None:
    # The limit counts the elements of all repeated fields in a request.
    half = {"request_txn": {"compare": [{}] * (ETCD_MAX_REQUEST_PARTS // 2)}}
    allowed = pb.TxnRequest(success=[half])
    too_large = pb.TxnRequest(success=[half, half])
    assert decode_request(pb.TxnRequest, allowed.SerializeToString()) == allowed
    with pytest.raises(EtcdError, match="too many operations"):
        decode_request(pb.TxnRequest, too_large.SerializeToString())
    with pytest.raises(EtcdError, match="too many operations"):
        from_json(pb.TxnRequest, dump(to_json(too_large)))


def make_fields(descriptor: Descriptor, length: int, depth: int = 0) -> MessageDict:
    """Fill in all fields. `length` is the length of lists, and selects the member of a oneof."""
    scalars = {
        FieldDescriptor.TYPE_BYTES: b"x" * 200 * length,
        FieldDescriptor.TYPE_STRING: "é",
        FieldDescriptor.TYPE_BOOL: True,
    }
    fields: MessageDict = {}
    for field in descriptor.fields if depth < 6 else ():
        oneof = field.containing_oneof
        if oneof and field is not oneof.fields[length % len(oneof.fields)]:
            continue
        indexes = range(length) if is_repeated(field) else [length]
        if field.message_type:
            values = [make_fields(field.message_type, index, depth + 1) for index in indexes]
        else:
            values = [scalars.get(field.type, index % 2) for index in indexes]
        fields[field.name] = values if is_repeated(field) else values[0]
    return fields


@pytest.mark.ci
@pytest.mark.parametrize("length", [0, 1, 20])
def test_incremental_encoding_produces_same_bytes(length: int) -> None:
    for method in METHODS.values():
        response = method.response(**make_fields(method.response.DESCRIPTOR, length))
        encodings = {
            write_protobuf: response.SerializeToString(),
            write_json: dump(to_json(response)),
        }
        for write, expected in encodings.items():
            # The server limits memory per user. A `ResourceAccount` tracks what one call uses of
            # that budget, including its response body.
            body = ResponseBody(ResourceAccount(Budgets().for_user("")))
            body.estimated_bytes = 2**30  # Only large bodies are encoded incrementally.
            asyncio.run(write(response, body))
            assert body.size == len(expected), method.name
            assert b"".join(body.chunks()) == expected, method.name
