"""A response that is encoded in steps holds no more memory than its account knows."""

import asyncio
import tracemalloc
from collections.abc import Callable, Coroutine

import pytest

from dkv.etcd.budgets import Account, Budgets
from dkv.etcd.call import Message
from dkv.etcd.transport.json_codec import write_json
from dkv.etcd.transport.protobuf_codec import write_protobuf
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import MIB

Writer = Callable[[str, Message, ResponseBody], Coroutine[None, None, None]]


@pytest.mark.parametrize("write", [write_protobuf, write_json])
def test_encoded_values_are_freed_before_other_tasks_run(write: Writer) -> None:
    async def encode() -> None:
        account = Account(Budgets().of("web"))
        account.resize_response(8 * MIB)
        response = {"kvs": [{"value": bytes(MIB)} for _ in range(8)]}
        writing = asyncio.create_task(write("RangeResponse", response, ResponseBody(account)))
        while not writing.done():
            allocated_bytes, _peak = tracemalloc.get_traced_memory()
            assert allocated_bytes < 1.4 * account.held_bytes  # base64 adds a third
            await asyncio.sleep(0)
        await writing

    tracemalloc.start()
    try:
        asyncio.run(encode())
    finally:
        tracemalloc.stop()
