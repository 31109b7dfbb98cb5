"""How the dispatcher ends calls."""

import asyncio
import weakref
from unittest.mock import patch

from dkv.etcd.budgets import Account
from dkv.etcd.call import Message
from dkv.etcd.dispatcher import Caller, Dispatcher
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.transport.response_body import ResponseBody
from tests.support.etcd.handlers import Calling, OneRequest, connections_of, error_of, with_port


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


@with_port
async def test_streams_may_resume_until_the_node_has_had_a_leader(port: Calling) -> None:
    """Go's client gives a stream up for good if the message is exactly etcd's "no leader"."""
    node = port.node
    dispatcher = Dispatcher(node)
    caller = Caller(connections_of(dispatcher.budgets).open(), "", "", None, needs_leader=True)
    facts = node.facts | {"leader": ""}

    async def errors_of_streams() -> set[tuple[int, str]]:
        await node.until_leaderless()
        request = OneRequest(create_request={"key": b"k"}, ID=1)
        methods = "Watch.Watch", "Lease.LeaseKeepAlive", "Election.Observe"
        return {await error_of(dispatcher.serve(METHODS[m], caller, request)) for m in methods}

    with (
        patch.object(node.kv, "members", return_value=facts),
        patch.multiple("dkv.etcd.node_view", _LEADERLESS_S=0.02, _ASK_EVERY_S=0.01),
    ):
        following = asyncio.create_task(node.follow())
        at_first = await errors_of_streams()
        facts["leader"] = "n1"
        while not node.has_leader:
            await asyncio.sleep(0)
        facts["leader"] = ""
        later = await errors_of_streams()
        following.cancel()
        await asyncio.wait([following])
    assert {code for code, _message in at_first} == {14}
    assert later == {(14, "etcdserver: no leader")}
    assert at_first.isdisjoint(later)
