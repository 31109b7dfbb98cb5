"""The in-memory index of every key's latest version.

An entry packs the version id, the creation revision and the version count into one integer.
"""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv._limits import INT_MAX, MAX_SUB_REVISIONS, MIB
from dkv_actors.core.kv.key_index import (
    ABSENT,
    KeyIndex,
    is_live,
    latest_id,
    mod_revision,
    pack_latest,
    unpack_latest,
)
from dkv_actors.core.kv.version import id_at

REVISIONS = st.integers(1, INT_MAX // MAX_SUB_REVISIONS - 1)


@given(REVISIONS, st.integers(0, MAX_SUB_REVISIONS - 1), REVISIONS, REVISIONS)
def test_live_entry_round_trips(
    revision: int, sub_revision: int, create_revision: int, count: int
) -> None:
    version_id = id_at(revision, sub_revision)
    latest = pack_latest(version_id, create_revision, count)
    assert (unpack_latest(latest), latest_id(latest)) == (
        (version_id, create_revision, count),
        version_id,
    )
    assert (is_live(latest), mod_revision(latest)) == (True, revision)


@given(REVISIONS, st.integers(0, MAX_SUB_REVISIONS - 1))
def test_deleted_key_has_version_id_and_mod_revision_0(revision: int, sub_revision: int) -> None:
    latest = pack_latest(id_at(revision, sub_revision), 0, 0)
    assert (latest_id(latest), is_live(latest), mod_revision(latest)) == (
        id_at(revision, sub_revision),
        False,
        0,
    )


def test_key_that_was_never_written_has_revision_0() -> None:
    assert (unpack_latest(ABSENT), is_live(ABSENT), mod_revision(ABSENT)) == ((0, 0, 0), False, 0)


@given(st.lists(st.tuples(st.binary(max_size=1), st.integers(0, 3))), st.integers(1, 5))
def test_key_index_behaves_as_a_dict(changes: list[tuple[bytes, int]], count: int) -> None:
    index = KeyIndex()
    model = dict[bytes, int]()
    for key, latest in changes:
        assert index.get(key) == model.get(key, ABSENT)
        if latest:
            index[key] = latest
            model[key] = latest
            assert index[key] == latest
        elif key in model:
            del index[key], model[key]
        assert sorted(index.items()) == sorted(model.items())
    for remaining in range(len(model), 0, -count):
        assert len(index) == remaining
        assert index.drop(count)
    assert not index.drop(count)


@pytest.mark.ci
def test_key_index_grows_in_small_steps() -> None:
    """A single dict would allocate 10 MiB at once when it resizes, and rehash every key."""
    index = KeyIndex()
    keys = [b"%d" % n for n in range(200_000)]
    tracemalloc.start()
    try:
        for start in range(0, len(keys), 1_000):
            allocated_bytes = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            for key in keys[start : start + 1_000]:
                index[key] = 1
            assert tracemalloc.get_traced_memory()[1] - allocated_bytes < MIB
    finally:
        tracemalloc.stop()
