"""Tests that the node's watch hint covers the ranges of the etcd watches, and not the feed's."""

import asyncio
from unittest.mock import patch

import pytest

from dkv_actors.state_machine.watch_hints import HintReporter
from dkv_services.etcd.handlers import watch_announcer
from tests.support.etcd.watch_streams import WAIT_TIMEOUT_S, WatchFixture, with_watch_port

KEY_RANGE = (b"k", b"k\0")
PREFIX_RANGE = (b"p/", b"p0")


async def wait_for_range(hinted: list[object], key_range: object, count: int = 1) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while hinted.count(key_range) < count:
            await asyncio.sleep(0.001)


@with_watch_port
async def test_each_watched_range_is_announced_once(port: WatchFixture) -> None:
    hinted: list[object] = []
    with patch.object(HintReporter, "add", hinted.append):
        stream = port.stream()
        await stream.create(b"k")
        await wait_for_range(hinted, KEY_RANGE)
        await stream.create(b"k")
        await stream.create(b"p/", range_end=b"p0")
        await wait_for_range(hinted, PREFIX_RANGE)
    assert hinted == [KEY_RANGE, PREFIX_RANGE]


@pytest.mark.ci
@with_watch_port
async def test_only_ranges_of_open_watches_are_renewed(port: WatchFixture) -> None:
    hinted: list[object] = []
    with (
        patch.object(HintReporter, "add", hinted.append),
        patch.object(watch_announcer, "_RENEWAL_S", 0.02),
    ):
        stream = port.stream()
        await stream.create(b"p/", range_end=b"p0")
        closed_stream = port.stream()
        await closed_stream.create(b"k")
        await closed_stream.close()
        # Let any renewal that is already under way finish.
        await wait_for_range(hinted, PREFIX_RANGE, hinted.count(PREFIX_RANGE) + 2)
        hinted.clear()
        await wait_for_range(hinted, PREFIX_RANGE, 2)
    assert KEY_RANGE not in hinted
