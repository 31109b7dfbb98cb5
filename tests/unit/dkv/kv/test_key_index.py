"""The key index behaves as a dict, but grows in small steps. An entry is one integer, from which
every part is read back unchanged."""

import gc
import sys
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.kv.key_index import (
    ABSENT,
    KeyIndex,
    is_live,
    latest_id,
    mod_revision,
    pack_latest,
    unpack_latest,
)
from dkv.kv.version import id_at
from dkv.limits import INT_MAX, MAX_SUB_REVISIONS, MIB

REVISIONS = st.integers(1, INT_MAX // MAX_SUB_REVISIONS - 1)


@given(REVISIONS, st.integers(0, MAX_SUB_REVISIONS - 1), REVISIONS, REVISIONS)
def test_the_entry_of_a_live_key_is_read_as_it_was_packed(
    revision: int, sub: int, created: int, count: int
) -> None:
    row = id_at(revision, sub)
    head = pack_latest(row, created, count)
    assert (unpack_latest(head), latest_id(head)) == ((row, created, count), row)
    assert (is_live(head), mod_revision(head)) == (True, revision)


@given(REVISIONS, st.integers(0, MAX_SUB_REVISIONS - 1))
def test_a_deleted_key_has_a_row_and_is_at_revision_0(revision: int, sub: int) -> None:
    head = pack_latest(id_at(revision, sub), 0, 0)
    assert (latest_id(head), is_live(head), mod_revision(head)) == (id_at(revision, sub), False, 0)


def test_a_key_that_was_never_written_has_revision_0() -> None:
    assert (unpack_latest(ABSENT), is_live(ABSENT), mod_revision(ABSENT)) == ((0, 0, 0), False, 0)


@given(st.lists(st.tuples(st.binary(max_size=1), st.integers(0, 3))), st.integers(1, 5))
def test_the_key_index_behaves_as_a_dict(changes: list[tuple[bytes, int]], count: int) -> None:
    index = KeyIndex()
    model = dict[bytes, int]()
    for key, latest in changes:
        assert index.get(key) == model.get(key, ABSENT)
        if latest:
            index[key] = model[key] = latest
            assert index[key] == latest
        elif key in model:
            del index[key], model[key]
        assert sorted(index.items()) == sorted(model.items())
    for left in range(len(model), 0, -count):
        assert len(index) == left
        assert index.drop(count)
    assert not index.drop(count)


def test_the_key_index_grows_in_small_steps() -> None:
    """One dict would take 10 MiB at once, and move all keys there."""
    index = KeyIndex()
    keys = [b"%d" % n for n in range(200_000)]
    tracemalloc.start()
    try:
        for start in range(0, len(keys), 1_000):
            before = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            for key in keys[start : start + 1_000]:
                index[key] = 1
            assert tracemalloc.get_traced_memory()[1] - before < MIB
    finally:
        tracemalloc.stop()


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="Python 3.14 tracks every dict")
def test_the_garbage_collector_does_not_track_the_key_index() -> None:
    """A million entries in a tracked container would cause a pause at each full collection."""
    index = KeyIndex()
    for n in range(1, 100):
        index[b"%d" % n] = pack_latest(id_at(n, 0), n, n)
    assert not any(map(gc.is_tracked, index._shards))
