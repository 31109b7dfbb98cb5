"""Test cases about watches (rules C110 and C111): every event once and in order, or an error.

The store has more events than the driver takes, so that a client that skips some still answers.
"""

import msgpack

from dkv.conformance.case import SILENCE, client_case, done, expect, rejected
from dkv.conformance.fake_node import FakeReply, Seen
from dkv.conformance.harness import Harness

_PREFIX = b"w/"


def _put(harness: Harness, *names: bytes) -> None:
    """Put keys with the prefix, in one revision."""
    puts = [("put", _PREFIX + name, name) for name in names]
    harness.store.execute("txn", msgpack.packb(((), puts, ())))


def _expect_events(harness: Harness, number: int, after: int, count: int) -> None:
    told = done(harness, number, "a watch").get("events")
    events = [
        [key.hex(), None if now.value is None else now.value.hex(), now.key_revision]
        for key, now, _sub in harness.store.history
        if key.startswith(_PREFIX) and now.key_revision > after
    ]
    expect(told == events[:count], f"the events {events[:count]} became {told}")


@client_case("C110", size=2, needs="watch")
def a_node_that_ends_inside_a_revision(harness: Harness) -> None:
    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name == "watch" and len(harness.asked("watch")) == 2:
            harness.shut(seen.node)
            return SILENCE
        return None

    harness.react = react
    harness.store.page_max = 2
    _put(harness, b"before")
    _put(harness, b"a")
    _put(harness, b"b", b"c", b"d")
    harness.store.execute("put", b"w0", b"outside")
    harness.store.execute("delete", _PREFIX + b"a")
    for name in (b"e", b"f", b"g", b"h"):
        _put(harness, name)
    _expect_events(harness, harness.call("watch", prefix=_PREFIX, after=1, count=6), 1, 6)


@client_case("C110", size=2, needs="watch")
def a_change_while_the_client_turns_to_another_node(harness: Harness) -> None:
    """A watch of the present has had no event yet, so only its cursor says where it is."""
    ended: list[str] = []

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name != "watch":
            return None
        if not ended and (seen.arguments["cursor"] or seen.arguments["revision"]):
            ended.append(seen.node)
            harness.shut(seen.node)
            _put(harness, b"meanwhile")
            return SILENCE
        if ended:
            _put(harness, b"later")
        return None

    harness.react = react
    _put(harness, b"before")
    _expect_events(harness, harness.call("watch", prefix=_PREFIX, count=2), 1, 2)


@client_case("C111", needs="watch")
def changes_that_were_compacted(harness: Harness) -> None:
    def react(seen: Seen) -> None:
        if len(harness.asked("watch")) > 1:
            harness.store.compacted = 4

    harness.react = react
    harness.store.page_max = 1
    for name in (b"before", b"a", b"lost", b"b", b"c"):
        _put(harness, name)
    number = harness.call("watch", prefix=_PREFIX, after=1, count=2)
    error = rejected(harness, number, "a watch whose next change was compacted")
    expect(error.get("code") == "compacted", f"the code compacted became {error.get('code')}")
