"""How the dispatcher ends calls."""

import asyncio
import weakref

from dkv.cli.etcd.budgets import Account
from dkv.cli.etcd.call import Message
from dkv.cli.etcd.dispatcher import Caller, Dispatcher
from dkv.cli.etcd.methods import METHODS
from dkv.cli.etcd.response_body import ResponseBody
from tests.unit.cli.etcd.calling import Calling, OneRequest, connections_of, error_of, with_port


@with_port
async def test_a_read_that_waits_for_a_lost_leader_is_told_so(port: Calling) -> None:
    dispatcher = Dispatcher(port.node)
    connection = connections_of(dispatcher.budgets).open()

    def begin(method: str, **request: object) -> asyncio.Task[None]:
        caller = Caller(connection, "", "", None, needs_leader=False)
        work = dispatcher.serve(METHODS[method], caller, OneRequest(key=b"k", **request))
        return asyncio.create_task(work)

    port.cluster.disconnect(port.node.kv)
    read = begin("KV.Range")
    others = begin("KV.Range", serializable=True), begin("KV.Put")  # the put may happen
    port.node._leaderless.set()
    ending = asyncio.create_task(dispatcher.end_streams_without_leader())
    assert await error_of(read) == (14, "etcdserver: no leader")
    port.cluster.reconnect(port.node.kv)
    await asyncio.gather(*others)
    ending.cancel()
    await asyncio.wait([ending])


@with_port
async def test_a_cancelled_call_frees_its_response_without_garbage_collection(
    port: Calling,
) -> None:
    bodies = asyncio.Queue[weakref.ref[ResponseBody]]()

    class NeverRead(OneRequest):
        async def send(self, response: Message, account: Account) -> None:
            body = ResponseBody(account)
            bodies.put_nowait(weakref.ref(body))
            await asyncio.Future()

    dispatcher = Dispatcher(port.node)
    caller = Caller(connections_of(dispatcher.budgets).open(), "", "", None, needs_leader=False)
    call = asyncio.create_task(dispatcher.serve(METHODS["KV.Range"], caller, NeverRead(key=b"k")))
    body = await bodies.get()
    call.cancel()
    await asyncio.wait([call])
    assert body() is None
