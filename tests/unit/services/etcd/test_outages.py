"""Calls outlast a short network outage, and leave a node that stays cut off."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from dkv import RawPrefix
from dkv._ids import Address
from dkv.client import ClusterInfo, Code, Unavailable
from dkv_services.etcd import node_view
from dkv_services.etcd.dispatcher import Dispatcher, parse_metadata
from dkv_services.etcd.errors import UNAUTHENTICATED, UNAVAILABLE
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.settings import PortSettings
from tests.support.etcd.handlers import PortFixture, expect_error, with_port
from tests.support.etcd.paced_clients import VirtualTimeLoop
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import OpenCall, SecuredPort, secured_port
from tests.support.waiting import async_wait_until

_TIMEOUTS = pytest.mark.parametrize("election_timeout_s", [0.1, 0.5, 1, 1.5])


class Reaction(NamedTuple):
    """When the port reacted to an outage that began at time 0, or `inf` if it never did."""

    unhealthy_s: float
    cut_off_s: float


def react_to_outage(election_timeout_s: float, noticed_s: float, healed_s: float) -> Reaction:
    """Poll a node that names no leader between these two times."""
    loop = VirtualTimeLoop()

    async def members() -> ClusterInfo:
        return ClusterInfo(leader="" if noticed_s <= loop.time() < healed_s else "n2")

    async def observe() -> Reaction:
        settings = PortSettings("n1", "", Address("", 0), election_timeout_s=election_timeout_s)
        node = NodeView(Mock(members=members), settings)
        polling = asyncio.create_task(node.poll_forever())
        unhealthy_s = cut_off_s = inf
        while loop.time() < 20:
            await asyncio.sleep(0.01)
            unhealthy_s = min(unhealthy_s, inf if node.has_leader else loop.time())
            cut_off_s = min(cut_off_s, loop.time() if node.is_cut_off else inf)
        polling.cancel()
        return Reaction(unhealthy_s, cut_off_s)

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(observe())


@_TIMEOUTS
def test_outage_of_two_seconds_does_not_cut_a_node_off(election_timeout_s: float) -> None:
    """After such an outage, TCP's backoff has kept real nodes apart for up to 3.7 s."""
    assert react_to_outage(election_timeout_s, election_timeout_s, healed_s=3.7).cut_off_s == inf


@_TIMEOUTS
def test_lasting_outage_fails_health_checks_at_once_and_spares_leases_of_ten_seconds(
    election_timeout_s: float,
) -> None:
    noticed_s = 2 * election_timeout_s
    reaction = react_to_outage(election_timeout_s, noticed_s, healed_s=inf)
    assert reaction.unhealthy_s < noticed_s + 0.85
    # Go's client renews after a third of the TTL, and reopens a failed stream after 0.5 s.
    assert 10 / 3 + reaction.cut_off_s + 0.5 < 10


@asynccontextmanager
async def outage(node: NodeView) -> AsyncIterator[None]:
    """Hide the leader from the port during the block. Only `cut_off` makes it give up."""
    leaderless = replace(node.cluster_info, leader="")
    with (
        patch.multiple(node_view, _LEADERLESS_GRACE_S=1e-6, _POLL_INTERVAL_S=0.001, CUT_OFF_S=inf),
        patch("dkv_services.etcd.auth.authenticator.CUT_OFF_S", None),
    ):
        tasks = [
            asyncio.create_task(node.poll_forever()),
            asyncio.create_task(node.singleton(Dispatcher).abort_calls_without_leader()),
        ]
        try:
            await let_calls_run(node)
            with patch.object(node.kv, "members", return_value=leaderless) as members:
                # Until then, a poll that began earlier could still report the leader.
                await async_wait_until(lambda: members.call_count > 1, "the port polls again")
                await async_wait_until(lambda: not node.has_leader, "the port notices")
                yield
                await let_calls_run(node)
            await async_wait_until(lambda: node.has_leader, "the port sees the leader")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


async def let_calls_run(node: NodeView) -> None:
    for _ in range(10):
        await node.kv.status()


def start_calls(etcd: SecuredPort, *, needs_leader: bool) -> list[OpenCall]:
    requests: dict[str, dict[str, Any]] = {
        "KV.Put": {"key": b"k"},
        "KV.Range": {"key": b"k"},
        "Lease.LeaseKeepAlive": {"ID": 1},
        "Watch.Watch": {"create_request": {"key": b"w"}},
        "Lock.Lock": {"name": b"lock%d" % needs_leader, "lease": 1},
        "Election.Campaign": {"name": b"election", "lease": 1},
        "Election.Observe": {"name": b"election"},
    }
    return [
        etcd.start("app", method, needs_leader=needs_leader).request_with(**request)
        for method, request in requests.items()
        if not (needs_leader and method == "Lease.LeaseKeepAlive")
    ]


@with_port
async def test_calls_that_begin_during_a_short_outage_succeed(port: PortFixture) -> None:
    await port.kv.access.grant("app", write=RawPrefix(""))
    async with secured_port(port) as etcd:
        await etcd("app", "Lease.LeaseGrant", ID=1, TTL=600)
        async with outage(etcd.node):
            calls = start_calls(etcd, needs_leader=False) + start_calls(etcd, needs_leader=True)
            await etcd("app", "KV.Range", key=b"k", serializable=True)
        for call in calls:
            assert await call.response()


@with_port
async def test_open_watch_outlasts_a_short_outage(port: PortFixture) -> None:
    await port.kv.access.grant("app", write=RawPrefix(""))
    async with secured_port(port) as etcd:
        watch = etcd.start("app", "Watch.Watch", needs_leader=True)
        await watch.request_with(create_request={"key": b"w"}).response()
        async with outage(etcd.node):
            pass
        await port.kv.put("w", "v")
        assert (await watch.response()).events


@with_port
async def test_waiting_calls_fail_without_effect_once_the_node_is_cut_off(
    port: PortFixture,
) -> None:
    await port.kv.access.grant("app", write=RawPrefix(""))
    async with secured_port(port) as etcd:
        await etcd("app", "Lease.LeaseGrant", ID=1, TTL=600)
        async with outage(etcd.node):
            calls = start_calls(etcd, needs_leader=False)
            await let_calls_run(etcd.node)
            with patch.object(node_view, "CUT_OFF_S", 0):
                for call in calls:
                    code, message = await expect_error(call.response())
                    assert code == UNAVAILABLE
                    assert message.startswith("etcdserver: no leader")
        assert not (await etcd("app", "KV.Range", key=b"\0", range_end=b"\0")).count


@with_port
async def test_renewals_leave_a_node_that_notices_an_outage_late(port: PortFixture) -> None:
    """The error is not etcd's "no leader", after which Go's client may give up its leases."""
    await port.kv.access.grant("app", write=RawPrefix(""))
    retryable = (UNAVAILABLE, "etcdserver: no leader yet; try again")
    async with secured_port(port) as etcd:
        with patch("dkv_services.etcd.handlers.leases.CUT_OFF_S", 0):
            assert await etcd("app", "Lease.LeaseKeepAlive", ID=1)
            async with outage(etcd.node):
                assert await expect_error(etcd("app", "Lease.LeaseKeepAlive", ID=1)) == retryable
        async with outage(etcd.node):
            reopened = etcd.start("app", "Lease.LeaseKeepAlive", needs_leader=True)
            assert await expect_error(reopened.response()) == retryable


@with_port
async def test_credentials_are_not_rejected_for_being_newer_than_a_short_outage(
    port: PortFixture,
) -> None:
    await port.kv.access.user_add("old", cheap_hash("sesame"))
    async with secured_port(port) as etcd:
        await etcd("", "Auth.Authenticate", name="old", password="sesame")
        async with outage(etcd.node):
            watch = etcd.start("new", "Watch.Watch").request_with(create_request={"key": b"k"})
            login = etcd.start("", "Auth.Authenticate").request_with(name="web", password="sesame")
            assert await etcd("", "Auth.Authenticate", name="old", password="sesame")
            await let_calls_run(etcd.node)
            await port.kv.access.grant("new", write="k")
            await port.kv.access.user_add("web", cheap_hash("sesame"))
        assert not (await watch.response()).canceled
        assert (await login.response()).token


@with_port
async def test_only_streams_that_require_a_leader_get_the_final_error(port: PortFixture) -> None:
    """Go's client and jetcd give up after etcd's exact message."""
    await port.kv.access.grant("app", write=RawPrefix(""))
    async with secured_port(port) as etcd:

        def start_streams(needs_leader: bool) -> list[OpenCall]:
            start = partial(etcd.start, "app", needs_leader=needs_leader)
            return [
                start("Watch.Watch").request_with(create_request={"key": b"w"}),
                start("Election.Observe").request_with(name=b"election"),
            ]

        streams = {needs_leader: start_streams(needs_leader) for needs_leader in (False, True)}
        for watch, _observe in streams.values():
            assert (await watch.response()).created
        async with outage(etcd.node):
            with patch.object(node_view, "CUT_OFF_S", 0):
                await etcd.node.wait_until_cut_off()
                for needs_leader, opened_earlier in streams.items():
                    for stream in opened_earlier + start_streams(needs_leader):
                        code, message = await expect_error(stream.response())
                        assert code == UNAVAILABLE
                        assert (message == "etcdserver: no leader") == needs_leader


@pytest.mark.parametrize("user_agent", ["grpc-go/1.83.2", "grpc-java-netty/1.77.0", "curl/8"])
def test_only_a_header_requires_a_leader(user_agent: str) -> None:
    headers = {"user-agent": user_agent}
    assert not parse_metadata(Mock(), headers).needs_leader
    assert parse_metadata(Mock(), headers | {"hasleader": "true"}).needs_leader


@with_port
async def test_node_that_is_cut_off_does_not_reject_a_watch_for_its_credential(
    port: PortFixture,
) -> None:
    """The other nodes may know the token or user, so the client must not give up."""
    async with secured_port(port) as etcd, outage(etcd.node):
        with patch.object(node_view, "CUT_OFF_S", 0):
            for common_name, token in ("", "newer"), ("newer", ""):
                for method in "Watch.Watch", "Election.Observe":
                    error = await expect_error(etcd(common_name, method, token))
                    assert error == (UNAVAILABLE, "etcdserver: no leader; restart the watch")
            assert (await expect_error(etcd("", "KV.Range", "newer"))).code == UNAUTHENTICATED


@with_port
async def test_login_that_meets_passing_trouble_gets_none_of_etcds_messages(
    port: PortFixture,
) -> None:
    """Go's client logs in before it reopens a watch, and would give that up."""
    await port.kv.access.user_add("web", cheap_hash("sesame"))
    async with secured_port(port) as etcd:

        def log_in(needs_leader: bool) -> Awaitable[Any]:
            call = etcd.start("", "Auth.Authenticate", needs_leader=needs_leader)
            return call.request_with(name="web", password="sesame").response()

        for code in Code.TIMEOUT, Code.BUSY, Code.STOPPING, Code.NO_LEADER:
            with patch.object(etcd.node.kv, "execute", side_effect=Unavailable(code, "")):
                for needs_leader in False, True:
                    status, message = await expect_error(log_in(needs_leader))
                    assert status == UNAVAILABLE
                    assert message.endswith("; try again")
        assert await log_in(needs_leader=False)
        async with outage(etcd.node):
            with patch.object(node_view, "CUT_OFF_S", 0):
                await etcd.node.wait_until_cut_off()
                with patch("dkv_services.etcd.dispatcher.ETCD_MAX_ABANDONED_BYTES", -1):
                    assert await log_in(needs_leader=False)
                assert await expect_error(log_in(True)) == (UNAVAILABLE, "etcdserver: no leader")
                etcd.node.awaits_first_leader = True  # A starting etcd would not serve yet.
                assert await log_in(needs_leader=True)
