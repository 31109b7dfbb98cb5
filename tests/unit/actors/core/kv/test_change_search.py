"""Compares a search through a range's keys with a plain scan, while the state changes."""

from random import Random

import pytest

from dkv._protocol.ranges import ALL_KEYS, KeyRange
from dkv_actors.core.kv import keys, usage
from dkv_actors.core.kv.compaction import compact
from dkv_actors.core.kv.reads import change_search
from dkv_actors.core.kv.reads.change_search import ChangeSearch
from dkv_actors.core.kv.version import last_id_in
from tests.support.actors.replica import Replica, create_bootstrapped_replica
from tests.support.protocol.requests import txn

KEYS = [b"%c%d" % (prefix, number) for prefix in b"abc" for number in range(5)]


def write(replica: Replica, rng: Random) -> None:
    chosen = rng.sample(KEYS, rng.choice((1, 1, 4)))
    replica.request(txn(*[rng.choice([("put", key, b""), ("delete", key)]) for key in chosen]))


def scan(replica: Replica, search: ChangeSearch) -> list[int]:
    start, end = search.range
    ids = []
    after_id = search.after_id
    while versions := replica.state.store.scan(after_id, through=search.through_id):
        ids += [each.id for each in versions if start <= each.key and (not end or each.key < end)]
        after_id = versions[-1].id
    return ids


@pytest.mark.parametrize("seed", range(20))
def test_search_finds_what_a_scan_finds(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_search, "STEP_US", 8)
    monkeypatch.setattr(change_search, "KEYS_PER_STEP", 2)
    monkeypatch.setattr(change_search, "SLICE_BYTES", 1)
    monkeypatch.setattr(keys, "KEYS_PER_STEP", 8)
    monkeypatch.setattr(usage, "_BLOCK_ENTRIES", 7)
    rng = Random(seed)
    replica = create_bootstrapped_replica()
    for _ in range(3):
        for _ in range(30):
            write(replica, rng)
        state = replica.state
        assert state.keys.count_versions_after(state.compacted_id) == len(
            scan(replica, ChangeSearch(state, ALL_KEYS, state.compacted_id))
        )
        after_id = last_id_in(rng.randint(state.compacted_revision, state.revision - 5))
        key_range = rng.choice([(b"", b""), (b"b", b"c"), (b"a3", b"c1"), (b"b1", b"b1\0")])
        search = ChangeSearch(state, KeyRange(*key_range), after_id + rng.choice((0, 1, 2)))
        purge = compact(state, 2)
        while not search.is_complete:
            write(replica, rng)
            if rng.random() < 0.1:
                replica.execute("compact", revision=replica.state.compacted_revision + 4)
            if next(purge, None) is None:
                purge = compact(replica.state, 2)
            if rng.random() < 0.05:
                replica.state.commit()
                replica.state.store.poll_commit(wait=True)
                replica = replica.restart()
                purge = compact(replica.state, 2)
            search.step(replica.state)
        expected = scan(replica, search)
        position = search.after_id
        while position < search.through_id:
            ids, through_id = search.changes_after(position, 3)
            assert ids == [each for each in expected if position < each <= through_id]
            position = through_id
