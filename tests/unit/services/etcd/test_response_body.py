"""Memory use and accounting while a large response is encoded and sent."""

import asyncio
import tracemalloc
from collections.abc import Callable, Coroutine

import pytest
from google.protobuf.message import Message

from dkv._limits import MIB
from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.transport.json_codec import write_json
from dkv_services.etcd.transport.protobuf_codec import write_protobuf
from dkv_services.etcd.transport.response_body import ResponseBody

Writer = Callable[[Message, ResponseBody], Coroutine[None, None, None]]

VALUE_COUNT = 16


def encode_large_response(write: Writer) -> ResponseBody:
    account = ResourceAccount(Budgets().for_user("web"))
    # Charge the account for the response message, which is not encoded yet.
    account.resize_response(VALUE_COUNT * MIB)
    response = pb.RangeResponse(kvs=[pb.KeyValue(value=bytes(MIB))] * VALUE_COUNT)
    body = ResponseBody(account)
    asyncio.run(write(response, body))
    return body


@pytest.mark.parametrize("write", [write_protobuf, write_json])
def test_large_values_are_not_buffered_in_encoded_form(write: Writer) -> None:
    tracemalloc.start()  # Traces the encoded bytes, but not protobuf's own memory.
    try:
        body = encode_large_response(write)
        buffered_bytes, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert body.size > VALUE_COUNT * MIB
    assert buffered_bytes < MIB


@pytest.mark.ci
@pytest.mark.parametrize("write", [write_protobuf, write_json])
def test_message_stays_charged_until_last_value_is_encoded(write: Writer) -> None:
    body = encode_large_response(write)
    for _chunk in body.chunks():
        # `body.size` is the number of bytes that remain to be sent.
        if body.size > 2 * MIB:
            assert body.account.used_bytes > VALUE_COUNT * MIB
    assert body.account.used_bytes < 2 * MIB
