"""Random watches among writes, slow readers, a late feed, compactions and changes of grants: no
event is missed, repeated or forbidden, and progress is never early."""

from collections import deque
from dataclasses import dataclass
from functools import partial
from random import Random

import pytest

from dkv.client import Do
from dkv.etcd.call import Message
from tests.support.etcd.watch_streams import Port, with_port
from tests.support.sizes import portions

PREFIXES = b"a", b"b", b"c"
KEYS = [b"%s%d" % (prefix, number) for prefix in PREFIXES for number in range(4)]
Change = tuple[int, bytes, bytes | None, bytes | None]  # revision, key, value, the value before


class Store:
    """What was done. `lost` has the revision at which the user lost a prefix, while it lacks it."""

    def __init__(self, port: Port, dice: Random) -> None:
        self.port = port
        self.dice = dice
        self.revision = 1
        self.compacted = 0
        self.values: dict[bytes, bytes] = {}
        self.history: list[Change] = []
        self.lost: dict[bytes, int] = {}
        self.ever_lost: set[bytes] = set()

    async def write(self) -> None:
        self.revision += 1
        steps = []
        for key in self.dice.sample(KEYS, self.dice.choice((1, 1, 2, 5))):
            before = self.values.pop(key, None)
            value = None
            if before is None or self.dice.random() < 0.7:
                size = self.dice.choice((1, 1, 1, 1_000, 1_000, 100_000))
                value = self.values[key] = self.dice.randbytes(size)
            steps.append(Do.delete(key) if value is None else Do.put(key, value))
            self.history.append((self.revision, key, value, before))
        await self.port.kv.txn(then=steps)

    async def compact(self) -> None:
        revision = self.revision - self.dice.choice((0, 0, 1, 10))
        if revision > self.compacted:
            self.compacted = revision
            await self.port.kv.compact(revision)

    async def change_a_grant(self) -> None:
        prefix = self.dice.choice([*self.lost, *self.lost, *PREFIXES[1:]])
        if self.lost.pop(prefix, 0):
            await self.port.kv.execute("access_grant", name="app", prefix=prefix)
        else:
            self.lost[prefix] = self.revision
            self.ever_lost.add(prefix)
            await self.port.kv.execute("access_remove", name="app", prefix=prefix)


@dataclass
class Watch:
    request: Message
    prefixes: set[bytes]  # that it needs grants for
    after: int = 0  # the revision up to which it knows everything


class Reader:
    """A client with one stream, which checks every message against the store."""

    def __init__(self, store: Store, user: str) -> None:
        self.store = store
        self.user = user
        self.stream = store.port.stream(user, read=PREFIXES)
        self.watches: dict[int, Watch] = {}
        self.creating: deque[tuple[Watch, int]] = deque()  # with the store's revision at that time
        self.asked: deque[int] = deque()  # the same for requests of progress
        self.events = 0

    def create(self, dice: Random) -> None:
        start, end = sorted(dice.sample(KEYS, 2))
        end = dice.choice((b"", end))
        shift = dice.choice((None, None, None, 1, 0, -3, -30, 5))
        request = {
            "key": start,
            "range_end": end,
            "start_revision": 0 if shift is None else max(self.store.revision + shift, 1),
            "filters": dice.choice(([], [], [0], [1])),
            **{name: dice.random() < 0.5 for name in ("prev_kv", "progress_notify")},
        }
        needed = {x for x in PREFIXES if self.user and start[:1] <= x <= (end or start)[:1]}
        self.creating.append((Watch(request, needed), self.store.revision))
        self.stream.send(create_request=request)

    def ask_for_progress(self) -> None:
        self.asked.append(self.store.revision)
        self.stream.send(progress_request={})

    def check(self, message: Message) -> None:
        store = self.store
        number = message["watch_id"]
        revision = message["header"]
        assert revision <= store.revision
        if message.get("created"):
            watch, least = self.creating.popleft()
            if message.get("canceled"):
                assert watch.prefixes & store.ever_lost
            else:
                assert revision >= least
                watch.after = (watch.request["start_revision"] or revision + 1) - 1
                self.watches[number] = watch
        elif message.get("canceled"):
            watch = self.watches.pop(number)
            if "compact_revision" in message:
                assert watch.after + 1 < message["compact_revision"] <= store.compacted
            if "cancel_reason" in message:
                assert watch.prefixes & store.ever_lost
        elif number == -1:
            assert revision >= self.asked.popleft()
            for watch in self.watches.values():
                assert revision >= watch.after or watch.after == watch.request["start_revision"] - 1
                self._advance(watch, revision, [])
        else:
            assert revision >= self.watches[number].after
            self._advance(self.watches[number], revision, message.get("events", []))

    def _advance(self, watch: Watch, through: int, events: list[Message]) -> None:
        store = self.store
        request = watch.request
        start = request["key"]
        end = request["range_end"] or request["key"] + b"\0"
        wanted = [
            (revision, key, value, before)
            for revision, key, value, before in store.history
            if watch.after < revision <= through and start <= key < end
            if (value is None) not in request["filters"]
        ]
        pairs = [event["kv"] for event in events]
        assert [(x["mod_revision"], x["key"], x.get("value")) for x in pairs] == [
            change[:3] for change in wanted
        ]
        for event, (revision, _key, _value, before) in zip(events, wanted, strict=True):
            assert all(revision <= store.lost.get(x, revision) for x in watch.prefixes)
            if "prev_kv" in event or (request["prev_kv"] and revision > store.compacted):
                assert request["prev_kv"]
                assert event.get("prev_kv", {}).get("value") == before
        watch.after = max(watch.after, through)
        self.events += len(events)


async def play(port: Port, dice: Random) -> None:
    port.limit(
        stream_bytes=dice.choice((1, 5_000, 10**6)),
        recent_bytes=dice.choice((0, 5_000, 10**6)),
        progress_s=0.01,
    )
    store = Store(port, dice)
    readers = [Reader(store, user) for user in ("", "app", "app")]
    speeds = dict.fromkeys(readers, 20)
    late_steps = 0
    for _ in range(300):
        reader = dice.choice(readers)
        luck = dice.random()
        if luck < 0.55:
            await store.write()
        elif luck < 0.72:
            reader.create(dice)
        elif luck < 0.80:
            reader.ask_for_progress()
        elif luck < 0.83 and reader.watches:
            reader.stream.send(cancel_request={"watch_id": dice.choice([*reader.watches])})
        elif luck < 0.89:
            speeds[reader] = dice.choice((0, 1, 20, 20))
        elif luck < 0.92:
            await store.compact()
        elif luck < 0.96:
            await store.change_a_grant()
        elif not late_steps:
            port.cluster.disconnect(port.node.kv)
            late_steps = 8
        late_steps = max(late_steps - 1, 0)
        if not late_steps:
            port.cluster.reconnect(port.node.kv)
        for reader in readers:
            for _ in range(speeds[reader]):
                if (message := await reader.stream.read_within(0)) is None:
                    break
                reader.check(message)
    port.cluster.reconnect(port.node.kv)
    for _ in range(5):  # so that every watch has begun
        await store.write()
    for reader in readers:
        reader.ask_for_progress()
        while reader.asked:
            reader.check(await reader.stream.read())
        assert not any(watch.prefixes & set(store.lost) for watch in reader.watches.values())
    assert sum(reader.events for reader in readers) > 20


@pytest.mark.parametrize("seeds", portions(1, 6, 300))
def test_every_watch_gets_exactly_its_events(seeds: range) -> None:
    for seed in seeds:
        print("seed", seed)
        with_port(partial(play, dice=Random(seed)))()
