"""etcd's Lease service on a `MemoryCluster`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import count
from typing import Any
from unittest.mock import patch

from dkv.client import Do, Response
from dkv.etcd.budgets import Work
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import EtcdError
from dkv.etcd.services import leases
from dkv.limits import (
    ETCD_MAX_RENEWALS,
    ETCD_MAX_USER_BYTES,
    ETCD_MAX_USER_READS,
    ETCD_MAX_USER_RENEWALS,
    MAX_KEYS_PER_LEASE,
    MAX_KEYS_PER_REQUEST,
    MAX_LEASE_ID,
    SEQUENCE_WINDOW,
)
from tests.support.etcd.handlers import DENIED, NO_LEASE, Calling, error_of, with_port

IMPOSSIBLE = 0, -1, MAX_LEASE_ID + 1


async def requests_for(*ids: int) -> AsyncIterator[Message]:
    for lease in ids:
        yield {"ID": lease}


@with_port
async def test_a_ttl_is_from_two_to_nine_billion_seconds(port: Calling) -> None:
    for asked, told in (-5, 2), (0, 2), (1, 2), (3, 3), (9 * 10**9, 9 * 10**9):
        assert (await leases.grant(port.call, {"TTL": asked}))["TTL"] == told
    error = await error_of(leases.grant(port.call, {"TTL": 9 * 10**9 + 1}))
    assert error == (11, "etcdserver: too large lease TTL")


@with_port
async def test_a_client_may_choose_an_id_once(port: Calling) -> None:
    assert (await leases.grant(port.call, {"ID": MAX_LEASE_ID}))["ID"] == MAX_LEASE_ID
    error = await error_of(leases.grant(port.call, {"ID": MAX_LEASE_ID}))
    assert error == (9, "etcdserver: lease already exists")
    for lease in IMPOSSIBLE[1:]:
        code, message = await error_of(leases.grant(port.call, {"ID": lease}))
        assert code == 3
        assert "2^62-1" in message


@with_port
async def test_drawn_ids_rise_and_skip_one_that_is_taken(port: Calling) -> None:
    replies = await asyncio.gather(*[leases.grant(port.call, {}) for _ in range(100)])
    ids = [reply["ID"] for reply in replies]
    assert ids == sorted(set(ids))
    ahead = port.node.part(leases.LeaseIds)._last = MAX_LEASE_ID - 9  # as after a step of the clock
    await leases.grant(port.call, {"ID": ahead + 1})
    assert (await leases.grant(port.call, {}))["ID"] == ahead + 2


@with_port
async def test_an_id_without_a_lease_is_answered_as_by_etcd(port: Calling) -> None:
    await leases.grant(port.call, {"ID": 8})
    header = port.node.header((await port.kv.put("k", "v")).revision)
    for lease in 7, *IMPOSSIBLE:
        assert await error_of(leases.revoke(port.call, {"ID": lease})) == NO_LEASE
        reply = await leases.time_to_live(port.call, {"ID": lease})
        assert reply == {"header": header, "ID": lease, "TTL": -1}
        replies = [x async for x in leases.keep_alive(port.call, requests_for(lease))]
        assert replies == [{"header": header, "ID": lease, "TTL": 0}]


@with_port
async def test_a_renewal_starts_the_time_again(port: Calling) -> None:
    await leases.grant(port.call, {"ID": 1, "TTL": 60})
    port.cluster.advance(10.5)
    reply = await leases.time_to_live(port.call, {"ID": 1})
    assert (reply["TTL"] in range(40, 50), reply["grantedTTL"]) == (
        True,
        60,
    )  # real time counts too
    replies = [x async for x in leases.keep_alive(port.call, requests_for(2, 1, -1, 1))]
    assert [(x["ID"], x["TTL"]) for x in replies] == [(2, 0), (1, 60), (-1, 0), (1, 60)]
    assert (await leases.time_to_live(port.call, {"ID": 1}))["TTL"] in range(50, 60)


@with_port
async def test_keys_and_leases_are_listed_beyond_one_page(port: Calling) -> None:
    for first in range(1, 1_025, 128):  # the one with the highest id expires first
        await port.kv.txn(then=[Do.grant(x, 2_000 - x) for x in range(first, first + 128)])
    keys = [b"%04d" % number + bytes(4_000) for number in range(300)]
    await asyncio.gather(*[port.kv.put(key, "", lease=1) for key in keys])
    await asyncio.gather(*[port.kv.put(key + b"x", "", lease=2 + n) for n, key in enumerate(keys)])
    assert (await port.kv.execute("leases"))[1]
    assert (await port.kv.execute("leases", 1))[1]

    listed = (await leases.list_leases(port.call, {}))["leases"]
    assert listed == [{"ID": lease} for lease in range(1_024, 0, -1)]
    assert (await leases.time_to_live(port.call, {"ID": 1, "keys": True}))["keys"] == keys
    assert (await leases.time_to_live(port.call, {"ID": 1}))["keys"] == []
    before = (await port.kv.page()).revision
    assert (await leases.revoke(port.call, {"ID": 1}))["header"]["revision"] == before + 1
    assert await port.kv.count() == len(keys)


@with_port
async def test_renewals_of_a_stream_run_together_up_to_their_limit(port: Calling) -> None:
    read = count(1)
    asked = count(1)
    are_all_asked = asyncio.Event()

    class Together(Call):
        async def ask(self, op: str, **arguments: Any) -> Response:
            if next(asked) == ETCD_MAX_RENEWALS:
                are_all_asked.set()
            await are_all_asked.wait()
            return await super().ask(op, **arguments)

    async def flood() -> AsyncIterator[Message]:
        for lease in read:
            assert lease < 3 * ETCD_MAX_RENEWALS
            yield {"ID": lease}

    call = Together(port.node, port.node.kv, timeout=30)
    async with aclosing(leases.keep_alive(call, flood())) as replies:
        assert (await anext(replies))["ID"] == 1
        await port.kv.get("k")  # the client reads no more, so the port does not either
        assert next(read) == ETCD_MAX_RENEWALS + 1
        ids = [(await anext(replies))["ID"] for _ in range(ETCD_MAX_RENEWALS)]
        assert ids == [*range(2, ETCD_MAX_RENEWALS + 1), ETCD_MAX_RENEWALS + 2]


@with_port
async def test_unread_renewals_of_one_user_delay_none_of_another(port: Calling) -> None:
    greedy = Call(port.node, port.node.kv, "greedy")
    greedy.account.charge(ETCD_MAX_USER_BYTES)
    for _ in range(ETCD_MAX_USER_RENEWALS):
        await greedy.window(Work.RENEWAL).acquire()
    in_flight = greedy.account.budget.port.in_flight
    victim = Call(port.node, port.client(), "victim", timeout=30)
    port.cluster.disconnect(victim.kv)  # so that all its renewals stay in flight
    async with aclosing(leases.keep_alive(victim, requests_for(*range(1, 101)))) as replies:
        first = asyncio.ensure_future(anext(replies))
        while in_flight[Work.RENEWAL] < ETCD_MAX_USER_RENEWALS + 100:
            await asyncio.sleep(0)
        port.cluster.reconnect(victim.kv)
        assert (await first)["ID"] == 1


@with_port
async def test_renewals_do_not_wait_for_their_users_other_requests(port: Calling) -> None:
    await leases.grant(port.call, {"ID": 1, "TTL": 60})
    for work, size in ((Work.READ, ETCD_MAX_USER_READS), (Work.WRITE, SEQUENCE_WINDOW)):
        for _ in range(size):
            await port.call.window(work).acquire()
    async with aclosing(leases.keep_alive(port.call, requests_for(1))) as replies:
        assert (await anext(replies))["TTL"] == 60
        assert port.call.account.held_bytes  # until the client has read the response


@with_port
async def test_a_bad_request_ends_a_stream_after_the_earlier_answers(port: Calling) -> None:
    async def requests() -> AsyncIterator[Message]:
        yield {"ID": 1}
        raise EtcdError(3, "bad")

    replies = leases.keep_alive(port.call, requests())
    assert (await anext(replies))["ID"] == 1
    assert await error_of(anext(replies)) == (3, "bad")


@with_port
async def test_a_restricted_user_has_only_its_own_leases(port: Calling) -> None:
    web = port.call_of(name="web", write=["web/"])
    await leases.grant(port.call, {"ID": 1})
    await leases.grant(web, {"ID": 2})
    assert (await leases.list_leases(web, {}))["leases"] == [{"ID": 2}]
    assert await error_of(leases.revoke(web, {"ID": 1})) == DENIED
    replies = leases.keep_alive(web, requests_for(2, 0, 1, 2))
    assert [(await anext(replies))["TTL"] for _ in range(2)] == [2, 0]
    assert await error_of(anext(replies)) == DENIED


@with_port
async def test_concurrent_revokes_do_not_exceed_the_key_limit_of_a_request(port: Calling) -> None:
    """The port's client batches them. The limit is scaled down to leases of 20 keys."""
    ids = range(1, 13)
    for lease in ids:
        await leases.grant(port.call, {"ID": lease, "TTL": 600})
        await asyncio.gather(*[port.kv.put(f"{lease}/{n}", "", lease=lease) for n in range(20)])
    with patch(
        "dkv.kv.apply.MAX_KEYS_PER_REQUEST", MAX_KEYS_PER_REQUEST // MAX_KEYS_PER_LEASE * 20
    ):
        await asyncio.gather(*[leases.revoke(port.call, {"ID": lease}) for lease in ids])
    assert not (await port.kv.page()).items
