"""A node hides its state from the garbage collector, and frees it without the collector."""

import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from dkv._ids import Address
from dkv._protocol.ops import operation
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.steps import KEYS_PER_STEP
from dkv_actors.core.messages.entries import EntryKind, pack_bootstrapped
from dkv_actors.core.messages.messages import StateCreated
from dkv_actors.runtime.process.gc_settings import GcSettings
from dkv_actors.runtime.process.node import Node
from dkv_actors.runtime.settings import Settings
from tests.support.actors.large_state import MeteredStateMachine

KEY_COUNT = 3_000


def count_scanned_references() -> int:
    """Return the work of a full collection, which follows the references of unfrozen objects."""
    gc.collect()
    return len(gc.get_referents(*gc.get_objects()))


class Member(MeteredStateMachine):
    """A state machine whose requests to freeze reach a node's main thread."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        peer, client = Address("127.0.0.1", 1), Address("127.0.0.1", 2)  # The node never runs.
        self._node = Node(Settings("n1", directory, peer, client, {"n1": peer}), Mock())
        self.after_turn: Callable[[], None] = lambda: None
        super().__init__(directory, self._run_unmetered, [], cleanup)

    def _run_unmetered(self, turn: Callable[[], object]) -> int:
        turn()
        self.after_turn()
        return 0

    def run_turn(self, *messages: Any) -> list[Any]:
        outbox = super().run_turn(*messages)
        for msg in outbox:
            if isinstance(msg, StateCreated):
                self._node._handle(msg)
        return outbox

    def put_leased_keys(self, prefix: bytes) -> None:
        for start in range(0, KEY_COUNT, 1_000):
            keys = [b"%s%d" % (prefix, number) for number in range(start, start + 1_000)]
            self.write(*[operation("put", key=key, value=b"", lease=1) for key in keys])


@pytest.fixture
def members(tmp_path: Path) -> Iterator[tuple[Member, Member]]:
    """A leader with many keys and an empty follower, frozen as by the start of a node."""
    with ExitStack() as cleanup:
        leader, follower = Member(tmp_path / "n1", cleanup), Member(tmp_path / "n2", cleanup)
        gc.collect()
        gc.freeze()
        leader.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
        leader.write(("lease_grant", 1, 3_600_000))
        leader.put_leased_keys(b"old")
        yield leader, follower


@pytest.mark.usefixtures("members")
def test_keys_written_after_the_start_are_not_scanned() -> None:
    assert count_scanned_references() < KEY_COUNT


def test_index_is_not_scanned_while_a_snapshot_fills_it(members: tuple[Member, Member]) -> None:
    leader, follower = members
    receiver = follower.machine._receiver
    scanned_key_counts = []

    def count_scanned_keys() -> None:
        if len(receiver.keys.index):
            unfrozen = set(map(id, gc.get_objects()))
            shards = receiver.keys.index._shards
            scanned_key_counts.append(sum(len(each) for each in shards if id(each) in unfrozen))

    follower.after_turn = count_scanned_keys
    follower.receive_snapshot(leader)
    assert set(scanned_key_counts) == {0}


def test_installed_snapshot_is_not_scanned_as_it_is_used(members: tuple[Member, Member]) -> None:
    leader, follower = members
    follower.receive_snapshot(leader)
    follower.put_leased_keys(b"new")
    items, *_ = follower.read("list", limit=KEY_COUNT)  # This fills the cache.
    assert len(items) == KEY_COUNT
    del items
    assert count_scanned_references() < KEY_COUNT


def test_replaced_state_is_freed_although_it_is_frozen(members: tuple[Member, Member]) -> None:
    leader, follower = members
    for _ in range(3):
        old_state = weakref.ref(follower.machine._runner.state)
        leader.write(("put", b"key", b""))
        follower.receive_snapshot(leader)
        assert old_state() is None


def test_leased_keys_are_freed_in_steps(members: tuple[Member, Member]) -> None:
    leader, _follower = members
    keys = leader.machine._runner.state.keys
    remaining = KEY_COUNT
    for _ in keys.free():
        assert remaining - len(keys.leased.lease_by_key) <= KEYS_PER_STEP
        remaining = len(keys.leased.lease_by_key)
    assert remaining == 0


def test_freezing_frees_new_cycles_and_scans_no_old_objects() -> None:
    gc.collect()
    old = [list[int]() for _ in range(KEY_COUNT)]
    gc.collect(generation=0)
    cycle = Mock()
    cycle.itself = cycle
    reference = weakref.ref(cycle)
    del cycle
    before = sum(stats["candidates"] for stats in gc.get_stats())
    GcSettings().freeze()
    assert sum(stats["candidates"] for stats in gc.get_stats()) - before < len(old)
    assert reference() is None
