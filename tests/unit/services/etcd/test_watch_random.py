"""Randomized test of watches with slow readers, delays, compactions and permission changes.

No event may be missed, duplicated or sent without permission, and progress must never be early.
"""

from collections import deque
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import NamedTuple

import pytest

from dkv.client import Do, RawPrefix
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.messages import MessageDict
from tests.support.etcd.watch_streams import WatchFixture, with_watch_port
from tests.support.seeds import seed_ranges

PREFIXES = b"a", b"b", b"c"
KEYS = [b"%s%d" % (prefix, number) for prefix in PREFIXES for number in range(4)]


class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None
    previous_value: bytes | None


class Store:
    """Makes random changes and records them.

    `revoked_at` maps each prefix that the user may currently not read to the revision at which the
    permission was revoked.
    """

    def __init__(self, port: WatchFixture, rng: Random) -> None:
        self.port = port
        self.rng = rng
        self.revision = 1
        self.compacted = 0
        self.values: dict[bytes, bytes] = {}
        self.history: list[Change] = []
        self.revoked_at: dict[bytes, int] = {}
        self.ever_revoked: set[bytes] = set()

    async def write(self) -> None:
        self.revision += 1
        steps = []
        for key in self.rng.sample(KEYS, self.rng.choice((1, 1, 2, 5))):
            before = self.values.pop(key, None)
            value = None
            if before is None or self.rng.random() < 0.7:
                size = self.rng.choice((1, 1, 1, 1_000, 1_000, 100_000))
                value = self.rng.randbytes(size)
                self.values[key] = value
            steps.append(Do.delete(key) if value is None else Do.put(key, value))
            self.history.append(Change(self.revision, key, value, before))
        await self.port.kv.txn(then=steps)

    async def compact(self) -> None:
        revision = self.revision - self.rng.choice((0, 0, 1, 10))
        if revision > self.compacted:
            self.compacted = revision
            await self.port.kv.compact(revision)

    async def toggle_grant(self) -> None:
        prefix = self.rng.choice([*self.revoked_at, *self.revoked_at, *PREFIXES[1:]])
        if self.revoked_at.pop(prefix, 0):
            await self.port.kv.access.grant("app", read=RawPrefix(prefix))
        else:
            self.revoked_at[prefix] = self.revision
            self.ever_revoked.add(prefix)
            await self.port.kv.access.remove("app", prefix)


@dataclass
class Watch:
    request: MessageDict
    prefixes: set[bytes]  # The prefixes for which the watch needs read permission.
    after: int = 0  # The watch has received all events up to this revision.


class Reader:
    """A client with one stream, which checks every message against the store."""

    def __init__(self, store: Store, user: str) -> None:
        self.store = store
        self.user = user
        self.stream = store.port.stream(user, read=map(RawPrefix, PREFIXES))
        self.watches: dict[int, Watch] = {}
        # Requests that await a response, with the store's revision when each was sent.
        self.pending_creates: deque[tuple[Watch, int]] = deque()
        self.pending_progress: deque[int] = deque()
        self.events = 0

    def create(self, rng: Random) -> None:
        start, end = sorted(rng.sample(KEYS, 2))
        end = rng.choice((b"", end))
        revision_offset = rng.choice((None, None, None, 1, 0, -3, -30, 5))
        request = {
            "key": start,
            "range_end": end,
            "start_revision": 0
            if revision_offset is None
            else max(self.store.revision + revision_offset, 1),
            "filters": rng.choice(([], [], [0], [1])),
            **{name: rng.random() < 0.5 for name in ("prev_kv", "progress_notify")},
        }
        prefixes = {
            prefix for prefix in PREFIXES if self.user and start[:1] <= prefix <= (end or start)[:1]
        }
        self.pending_creates.append((Watch(request, prefixes), self.store.revision))
        self.stream.send(create_request=request)

    def request_progress(self) -> None:
        """Request progress, unless the port might drop the request because of a future watch."""
        watches = [*self.watches.values(), *(watch for watch, _revision in self.pending_creates)]
        if all(watch.request["start_revision"] <= self.store.revision + 1 for watch in watches):
            self.pending_progress.append(self.store.revision)
            self.stream.send(progress_request={})

    def check(self, message: MessageDict) -> None:
        store = self.store
        number = message["watch_id"]
        revision = message["revision"]
        assert revision <= store.revision
        if message.get("created"):
            watch, min_revision = self.pending_creates.popleft()
            if message.get("canceled"):
                assert watch.prefixes & store.ever_revoked
            else:
                assert revision >= min_revision
                watch.after = (watch.request["start_revision"] or revision + 1) - 1
                self.watches[number] = watch
        elif message.get("canceled"):
            watch = self.watches.pop(number)
            if "compact_revision" in message:
                assert watch.after + 1 < message["compact_revision"] <= store.compacted
            if "cancel_reason" in message:
                assert watch.prefixes & store.ever_revoked
        elif number == -1:
            assert revision >= self.pending_progress.popleft()
            for watch in self.watches.values():
                assert revision >= watch.after
                self._advance(watch, revision, [])
        else:
            assert revision >= self.watches[number].after
            self._advance(self.watches[number], revision, message.get("events", []))

    def _advance(self, watch: Watch, through: int, events: list[MessageDict]) -> None:
        store = self.store
        request = watch.request
        start = request["key"]
        end = request["range_end"] or request["key"] + b"\0"
        expected = [
            change
            for change in store.history
            if watch.after < change.revision <= through and start <= change.key < end
            if (pb.WatchCreateRequest.NOPUT if change.value else pb.WatchCreateRequest.NODELETE)
            not in request["filters"]
        ]
        pairs = [event["kv"] for event in events]
        assert [(pair["mod_revision"], pair["key"], pair.get("value")) for pair in pairs] == [
            (change.revision, change.key, change.value) for change in expected
        ]
        for event, (revision, _key, _value, before) in zip(events, expected, strict=True):
            assert all(
                revision <= store.revoked_at.get(prefix, revision) for prefix in watch.prefixes
            )
            if "prev_kv" in event or (request["prev_kv"] and revision > store.compacted):
                assert request["prev_kv"]
                assert event.get("prev_kv", {}).get("value") == before
        watch.after = max(watch.after, through)
        self.events += len(events)


async def run_scenario(port: WatchFixture, rng: Random) -> None:
    # Vary the size of each stream's queue, and of the cache of recent events.
    port.set_limits(
        stream_bytes=rng.choice((1, 5_000, 10**6)),
        recent_bytes=rng.choice((0, 5_000, 10**6)),
        progress_s=0.01,
    )
    store = Store(port, rng)
    # Only the user "app" is affected by permission changes.
    readers = [Reader(store, user) for user in ("", "app", "app")]
    # The number of messages that each reader may consume per step.
    speeds = dict.fromkeys(readers, 20)
    disconnected_steps = 0
    for _ in range(300):
        reader = rng.choice(readers)
        roll = rng.random()
        if roll < 0.55:
            await store.write()
        elif roll < 0.72:
            reader.create(rng)
        elif roll < 0.80:
            reader.request_progress()
        elif roll < 0.83 and reader.watches:
            reader.stream.send(cancel_request={"watch_id": rng.choice([*reader.watches])})
        elif roll < 0.89:
            speeds[reader] = rng.choice((0, 1, 20, 20))
        elif roll < 0.92:
            await store.compact()
        elif roll < 0.96:
            await store.toggle_grant()
        elif not disconnected_steps:
            port.cluster.disconnect(port.node.kv)
            disconnected_steps = 8
        disconnected_steps = max(disconnected_steps - 1, 0)
        if not disconnected_steps:
            port.cluster.reconnect(port.node.kv)
        for reader in readers:
            for _ in range(speeds[reader]):
                if (message := await reader.stream.read_nowait()) is None:
                    break
                reader.check(message)
    port.cluster.reconnect(port.node.kv)
    for _ in range(5):  # Reach the start revision of every watch.
        await store.write()
    for reader in readers:
        reader.request_progress()
        while reader.pending_progress:
            reader.check(await reader.stream.read())
        assert not any(watch.prefixes & set(store.revoked_at) for watch in reader.watches.values())
    assert sum(reader.events for reader in readers) > 20


@pytest.mark.ci
@pytest.mark.parametrize("seeds", seed_ranges(1, 6, 300))
def test_every_watch_gets_exactly_its_events(seeds: range) -> None:
    for seed in seeds:
        print("seed", seed)
        with_watch_port(partial(run_scenario, rng=Random(seed)))()
