"""The end of the log in memory, compared with a plain list."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.messages.entries import (
    NO_CHECKSUM,
    Entry,
    LogPosition,
    create_entry,
    entry_bytes,
    entry_position,
)
from dkv.raft.log_tail import LogTail

ORIGIN = LogPosition(0, 0, NO_CHECKSUM)


def log_of(*terms: int, payload: bytes = b"", base: LogPosition = ORIGIN) -> list[Entry]:
    """Chained entries of these terms that follow `base`."""
    entries: list[Entry] = []
    check = base.checksum
    for index, term in enumerate(terms, base.index + 1):
        entries.append(
            create_entry(
                check, index=index, term=term, kind=4, cluster_time_ms=0, wall_ms=0, payload=payload
            )
        )
        check = entries[-1].checksum
    return entries


def tail_of(*terms: int, payload: bytes = b"") -> LogTail:
    tail = LogTail(ORIGIN, (), ())
    for entry in log_of(*terms, payload=payload):
        tail.append(entry)
    return tail


def test_an_entry_that_does_not_follow_the_last_one_fails_an_assertion() -> None:
    tail = tail_of(1, 1)
    with pytest.raises(AssertionError):
        tail.append(log_of(1, 1, 1, 1)[3])
    with pytest.raises(AssertionError):
        tail.append(
            create_entry(
                tail.last.checksum,
                index=3,
                term=0,
                kind=4,
                cluster_time_ms=0,
                wall_ms=0,
                payload=b"",
            )
        )
    assert tail.last == entry_position(log_of(1, 1)[1])


@given(st.lists(st.integers(1, 6), min_size=1, max_size=30).map(sorted), st.data())
def test_terms_are_known_at_every_index_after_a_truncation(
    terms: list[int], data: st.DataObject
) -> None:
    tail = tail_of(*terms)
    cut = data.draw(st.integers(1, len(terms)))
    tail.truncate(cut)
    more = data.draw(st.lists(st.integers(terms[-1], 9), max_size=5).map(sorted))
    for entry in log_of(*more, base=tail.last):
        tail.append(entry)
    expected = [0, *terms[: cut - 1], *more]
    assert [tail.term_at(i) for i in range(tail.last.index + 1)] == expected
    assert tail.bytes == sum(entry_bytes(e) for e in log_of(*expected[1:]))


@given(st.lists(st.integers(1, 6), max_size=20).map(sorted), st.integers(0, 25), st.integers(0, 7))
def test_a_hint_is_the_last_index_with_no_newer_term(
    terms: list[int], index: int, term: int
) -> None:
    """§5.3: so a diverged log costs one round trip per term."""
    places = [i for i, t in enumerate([0, *terms]) if i <= index and t <= term]
    assert tail_of(*terms).find_conflict_by_term(index, term) == max(places)


def test_a_slice_has_at_least_one_entry_and_no_more_than_its_bytes() -> None:
    tail = tail_of(1, 1, 1, 1, payload=b"x" * 36)  # 100 bytes each
    assert [e.index for e in tail.slice(2, 9, 250)[0]] == [2, 3]
    assert [e.index for e in tail.slice(2, 3, 1_000)[0]] == [2, 3]
    assert [e.index for e in tail.slice(2, 9, 1)[0]] == [2]
    assert tail.slice(5, 9, 1_000)[0] == ()


def test_the_term_of_an_entry_is_known_after_it_has_left_memory() -> None:
    tail = tail_of(1, 1, 2, 2, payload=b"x" * 36)
    tail.evict(200, 4)
    assert (tail.first_cached_index, tail.bytes) == (3, 200)
    assert tail.get(2) is None
    assert tail.checksum_at(2) is None
    assert tail.term_at(2) == 1
    assert tail.slice(2, 4, 1_000)[0] == ()


def test_entries_that_may_still_be_truncated_stay_in_memory() -> None:
    tail = tail_of(1, 1, 1, 1, payload=b"x" * 36)
    tail.evict(0, 3)
    assert tail.first_cached_index == 3
    tail.evict(0, 99)
    assert (
        tail.first_cached_index == 4
    )  # the last one stays, because the next entry is chained to it


def test_a_trimmed_log_begins_after_its_base() -> None:
    tail = tail_of(1, 1, 2, 3)
    base = entry_position(log_of(1, 1, 2, 3)[2])
    tail.rebase(base)
    assert (tail.term_at(3), tail.checksum_at(3), tail.term_at(4)) == (2, base.checksum, 3)
    assert tail.find_conflict_by_term(4, 1) == 3  # not below the base, whatever is asked
    with pytest.raises(AssertionError):
        tail.term_at(2)
    with pytest.raises(AssertionError):
        tail.truncate(3)
