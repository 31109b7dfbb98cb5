"""An entry of the key index is one integer, from which every part is read back unchanged."""

import gc
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.kv.key_index import (
    ABSENT,
    ID_SHIFT,
    PART_BITS,
    KeyIndex,
    id_of,
    is_live,
    read_latest,
    revision_of,
)
from dkv.kv.version import id_at
from dkv.limits import INT_MAX, SUB_MAX

REVISIONS = st.integers(1, INT_MAX // SUB_MAX - 1)


def pack_latest(row: int, created: int, version: int) -> int:
    return row << ID_SHIFT | created << PART_BITS | version


@given(REVISIONS, st.integers(0, SUB_MAX - 1), REVISIONS, REVISIONS)
def test_the_entry_of_a_live_key_is_read_as_it_was_packed(
    revision: int, sub: int, created: int, count: int
) -> None:
    row = id_at(revision, sub)
    head = pack_latest(row, created, count)
    assert (read_latest(head), id_of(head)) == ((row, created, count), row)
    assert (is_live(head), revision_of(head)) == (True, revision)


@given(REVISIONS, st.integers(0, SUB_MAX - 1))
def test_a_deleted_key_has_a_row_and_is_at_revision_0(revision: int, sub: int) -> None:
    head = pack_latest(id_at(revision, sub), 0, 0)
    assert (id_of(head), is_live(head), revision_of(head)) == (id_at(revision, sub), False, 0)


def test_a_key_that_was_never_written_has_revision_0() -> None:
    assert (read_latest(ABSENT), is_live(ABSENT), revision_of(ABSENT)) == ((0, 0, 0), False, 0)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="Python 3.14 tracks every dict")
def test_the_garbage_collector_does_not_track_the_key_index() -> None:
    """A million entries in a tracked container would cause a pause at each full collection."""
    heads: KeyIndex = {b"%d" % n: pack_latest(id_at(n, 0), n, n) for n in range(1, 100)}
    assert not gc.is_tracked(heads)
