"""Tests that watches on followers get their events at once, at no cost to unwatched writes.

`dkv_actors.core.cluster.watch_hints` describes the mechanism. All durations are in simulated time.
The functions that take a seed also serve to detect mutants.
"""

from collections.abc import Callable
from typing import Any

import pytest

from dkv._limits import MAX_SUB_REVISIONS, MS, SECOND
from dkv._packing import pack
from dkv_actors.core.cluster.watch_hints import HINT_TTL_US, REPEAT_INTERVAL_US
from dkv_actors.core.limits import WATCH_HINT_RETENTION_US
from dkv_actors.core.messages.messages import AppendEntries, Commit, WatchHint
from tests.support.simulator.world import World, accept_all

# This allows for one network hop, one fsync and a few turns. The leader's usual delay is 10 ms.
MAX_EVENT_DELAY_US = 3 * MS
KEY = b"watched/key"


class WatchedWorld(World):
    """A cluster in which the member `watcher` is too slow to be part of the fastest majority."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, traced=False)
        # Frames stay in order, as over TCP. A commit that overtakes its entry has no effect.
        self.delay_us = (200, 200)
        self.writer = self.serve()
        self.watcher, self.other = (name for name in self.names if name != self.writer)
        for node in self.nodes.values():
            node.sync_us = (200, 200)
        self.nodes[self.watcher].sync_us = (900, 900)
        self.run(200 * MS)

    def start_poll(self, **options: Any) -> int:
        """Wait at `watcher` for the next change under "watched/", and return the request id."""
        revision = self.nodes[self.writer].state.revision + 1
        options |= {"start": b"watched/", "end": b"watched0", "revision": revision}
        poll = self.submit(self.watcher, "watch", {"ttl_ms": 60_000}, wait_ms=59_000, **options)
        self.run(20 * MS)
        return poll

    def check_event_is_prompt(self, poll: int) -> None:
        """Check that the poll returns right after the leader has applied its next change."""
        state = self.nodes[self.writer].state
        revision = state.revision
        self.run_until(lambda: state.revision > revision)
        assert self.get_outcome(poll) is None
        applied_us = self.now_us
        events, *_position = self.wait_for_outcome(poll).result
        assert events
        assert self.now_us - applied_us <= MAX_EVENT_DELAY_US

    def check_put_is_prompt(self, poll: int) -> None:
        # The first entry after a heartbeat goes to all members at once, so it would prove little.
        self.run(20 * MS)
        assert self.put(self.writer, b"other", b"").ok
        self.submit(self.writer, "put", key=KEY, value=b"")
        self.check_event_is_prompt(poll)

    def check_puts_are_batched(self, key: bytes) -> None:
        """Check that `watcher` gets few messages for many puts, and so needs few fsyncs."""
        messages = []

        def record(_sender: str, receiver: str, msg: Any) -> bool:
            if receiver == self.watcher and isinstance(msg, AppendEntries | Commit):
                messages.append(msg)
            return True

        self.peer_filter = record
        for _ in range(40):
            assert self.put(self.writer, key, b"").ok
        assert len(messages) <= 10


def only_watched_puts_are_expedited(seed: int) -> None:
    world = WatchedWorld(seed)
    for _ in range(2):
        poll = world.start_poll()
        world.check_puts_are_batched(b"other")
        world.check_put_is_prompt(poll)


def lazy_poll_expedites_nothing(seed: int) -> None:
    world = WatchedWorld(seed)
    world.start_poll(lazy=True)
    world.check_puts_are_batched(KEY)


def hint_lasts_as_long_as_the_watch(seed: int) -> None:
    world = WatchedWorld(seed)
    poll = world.start_poll()
    world.run(2 * WATCH_HINT_RETENTION_US + SECOND)
    world.check_put_is_prompt(poll)
    world.run(WATCH_HINT_RETENTION_US)
    world.check_puts_are_batched(KEY)


def new_leader_gets_hints_at_once(seed: int) -> None:
    world = WatchedWorld(seed)
    poll = world.start_poll()
    world.call_admin(world.writer, "leader_transfer", name=world.other)
    world.writer = world.other
    world.run_until(lambda: world.leader() == world.writer and world.is_serving())
    world.check_put_is_prompt(poll)


def hint_of_restarted_member_expires(seed: int) -> None:
    world = WatchedWorld(seed)
    world.start_poll()
    world.restart(world.watcher)
    world.run(HINT_TTL_US + 200 * MS)
    world.check_puts_are_batched(KEY)


@pytest.mark.parametrize(
    "scenario",
    [
        only_watched_puts_are_expedited,
        lazy_poll_expedites_nothing,
        hint_lasts_as_long_as_the_watch,
        new_leader_gets_hints_at_once,
        hint_of_restarted_member_expires,
    ],
)
def test_scenario(scenario: Callable[[int], None]) -> None:
    scenario(1)


@pytest.mark.parametrize("cause", ["delete_range", "txn", "lease_revoke", "expiry"])
def test_every_kind_of_change_is_prompt(cause: str) -> None:
    world = WatchedWorld(2)
    assert world.call(world.writer, "lease_grant", ttl_ms=2_000, lease=7).ok
    assert world.call(world.writer, "put", key=KEY, value=b"", lease=7).ok
    poll = world.start_poll()
    if cause == "delete_range":
        world.submit(world.writer, "delete_range", start=b"a", end=b"z")
    elif cause == "txn":
        world.send(world.writer, ("txn", pack(((), (("put", b"a", b""), ("delete", KEY)), ()))))
    elif cause == "lease_revoke":
        world.submit(world.writer, "lease_revoke", lease=7)
    world.check_event_is_prompt(poll)


def test_event_on_learner_is_prompt() -> None:
    world = WatchedWorld(3)
    world.join("n4", world.writer, learner=True)
    world.watcher = "n4"
    world.nodes["n4"].sync_us = (900, 900)
    world.run(2 * SECOND)
    world.check_put_is_prompt(world.start_poll())


def test_lost_hint_is_repeated() -> None:
    world = WatchedWorld(4)
    world.peer_filter = lambda _sender, _receiver, msg: type(msg) is not WatchHint
    poll = world.start_poll()
    assert world.held_frames
    world.peer_filter = accept_all
    world.run(REPEAT_INTERVAL_US + world.timing.heartbeat_us)
    world.check_put_is_prompt(poll)


def test_change_that_overtakes_the_hint_is_prompt() -> None:
    world = WatchedWorld(5)
    world.peer_filter = lambda _sender, _receiver, msg: type(msg) is not WatchHint
    poll = world.start_poll()
    assert world.put(world.writer, KEY, b"").ok
    world.release_held_frames()
    assert world.wait_for_outcome(poll, MAX_EVENT_DELAY_US).ok


@pytest.mark.ci
def test_leader_without_watches_of_its_own_keeps_recording_changes() -> None:
    world = WatchedWorld(6)
    poll = world.start_poll()
    while world.nodes[world.writer].state.revision <= 2 * MAX_SUB_REVISIONS:
        world.call_many(world.writer, *[("put", b"other", b"")] * 100)
    world.run(6 * SECOND)  # After so many writes, applying waits for slow commits of state.db.
    world.check_put_is_prompt(poll)
