"""`LogTail`, the in-memory cache of the newest log entries."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv_actors.core.messages.entries import (
    NO_CHECKSUM,
    Entry,
    EntryKind,
    LogPosition,
    create_entry,
    entry_bytes,
    entry_position,
)
from dkv_actors.core.raft.log_tail import LogTail

ORIGIN = LogPosition(index=0, term=0, checksum=NO_CHECKSUM)


def build_entries(*terms: int, payload: bytes = b"", base: LogPosition = ORIGIN) -> list[Entry]:
    """Return one entry per term, with checksums chained from `base`."""
    entries: list[Entry] = []
    checksum = base.checksum
    for index, term in enumerate(terms, base.index + 1):
        entries.append(
            create_entry(
                checksum,
                index=index,
                term=term,
                kind=EntryKind.COMMANDS,
                cluster_time_ms=0,
                timestamp_ms=0,
                payload=payload,
            )
        )
        checksum = entries[-1].checksum
    return entries


def build_tail(*terms: int, payload: bytes = b"") -> LogTail:
    tail = LogTail(ORIGIN, (), ())
    for entry in build_entries(*terms, payload=payload):
        tail.append(entry)
    return tail


def slice_indexes(tail: LogTail, first: int, last: int, max_bytes: int) -> list[int]:
    entries, _size = tail.slice(first, last, max_bytes)
    return [entry.index for entry in entries]


def test_entry_that_does_not_follow_the_last_one_fails_an_assertion() -> None:
    tail = build_tail(1, 1)
    with pytest.raises(AssertionError):
        tail.append(build_entries(1, 1, 1, 1)[3])
    with pytest.raises(AssertionError):
        tail.append(
            create_entry(
                tail.last.checksum,
                index=3,
                term=0,
                kind=EntryKind.COMMANDS,
                cluster_time_ms=0,
                timestamp_ms=0,
                payload=b"",
            )
        )
    assert tail.last == entry_position(build_entries(1, 1)[1])


@pytest.mark.ci
@given(st.lists(st.integers(1, 6), min_size=1, max_size=30).map(sorted), st.data())
def test_terms_are_known_at_every_index_after_a_truncation(
    terms: list[int], data: st.DataObject
) -> None:
    tail = build_tail(*terms)
    truncate_from = data.draw(st.integers(1, len(terms)))
    tail.truncate(truncate_from)
    new_terms = data.draw(st.lists(st.integers(terms[-1], 9), max_size=5).map(sorted))
    for entry in build_entries(*new_terms, base=tail.last):
        tail.append(entry)
    expected = [0, *terms[: truncate_from - 1], *new_terms]
    assert [tail.term_at(i) for i in range(tail.last.index + 1)] == expected
    assert tail.bytes == sum(entry_bytes(e) for e in build_entries(*expected[1:]))


@given(st.lists(st.integers(1, 6), max_size=20).map(sorted), st.integers(0, 25), st.integers(0, 7))
def test_conflict_hint_is_last_index_without_newer_term(
    terms: list[int], index: int, term: int
) -> None:
    """With this hint, repairing a diverged log takes one round trip per term (Raft paper §5.3)."""
    candidates = [i for i, t in enumerate([0, *terms]) if i <= index and t <= term]
    assert build_tail(*terms).find_conflict_by_term(index, term) == max(candidates)


def test_slice_respects_byte_limit_but_returns_at_least_one_entry() -> None:
    # Each entry counts as 100 bytes, including overhead.
    tail = build_tail(1, 1, 1, 1, payload=b"x" * 36)
    assert slice_indexes(tail, first=2, last=9, max_bytes=250) == [2, 3]
    assert slice_indexes(tail, first=2, last=3, max_bytes=1_000) == [2, 3]
    assert slice_indexes(tail, first=2, last=9, max_bytes=1) == [2]
    assert slice_indexes(tail, first=5, last=9, max_bytes=1_000) == []


def test_term_is_known_after_eviction() -> None:
    tail = build_tail(1, 1, 2, 2, payload=b"x" * 36)
    tail.evict(max_bytes=200, keep_from=4)
    assert (tail.first_cached_index, tail.bytes) == (3, 200)
    assert tail.get(2) is None
    assert tail.checksum_at(2) is None
    assert tail.term_at(2) == 1
    assert slice_indexes(tail, first=2, last=4, max_bytes=1_000) == []


def test_entries_that_may_still_be_truncated_stay_in_memory() -> None:
    tail = build_tail(1, 1, 1, 1, payload=b"x" * 36)
    tail.evict(max_bytes=0, keep_from=3)
    assert tail.first_cached_index == 3
    tail.evict(max_bytes=0, keep_from=99)
    # The last entry stays, because the next entry's checksum depends on it.
    assert tail.first_cached_index == 4


def test_trimmed_log_begins_after_its_base() -> None:
    """The base is the last entry that log compaction has deleted."""
    tail = build_tail(1, 1, 2, 3)
    base = entry_position(build_entries(1, 1, 2, 3)[2])
    tail.rebase(base)
    assert (tail.term_at(3), tail.checksum_at(3), tail.term_at(4)) == (2, base.checksum, 3)
    # The hint is never below the base.
    assert tail.find_conflict_by_term(4, 1) == 3
    with pytest.raises(AssertionError):
        tail.term_at(2)
    with pytest.raises(AssertionError):
        tail.truncate(3)
