"""Object names, and the restorable revisions that follow from them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv_services.backup.catalog import BackupObject, Kind, Timeline, parse_name
from dkv_services.backup.coverage import SpanStatus, find_spans

NAME = "0a0b/0000000000000009-changes-20231114T221320.012Z-a4-i20-w5-m6-pab-ecd.dkv.age"


def test_name_format_is_stable() -> None:
    item = BackupObject(b"\x0a\x0b", Kind.CHANGES, 4, 9, 20, 1_700_000_000_012, 5, 6, "ab", "cd")
    assert item.name == NAME
    assert parse_name(NAME) == item


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (".age", ".age.tmp"),
        ("0a0b", "x/0a0b"),
        ("changes", "other"),
        ("1114", "1314"),
        ("a4", "a04"),
    ],
)
def test_similar_names_are_ignored(old: str, new: str) -> None:
    assert parse_name(NAME.replace(old, new)) is None


@given(
    bases=st.sets(st.integers(0, 20), max_size=3),
    spans=st.lists(st.tuples(st.integers(0, 20), st.integers(1, 6))),
)
def test_ranges_and_chains_match_a_model(bases: set[int], spans: list[tuple[int, int]]) -> None:
    objects = [BackupObject(b"c", Kind.SNAPSHOT, 0, revision, 1, 1) for revision in bases]
    objects += [BackupObject(b"c", Kind.CHANGES, after, after + n, 1, 1) for after, n in spans]
    timeline = Timeline(b"c", objects)
    missing = [span for span in find_spans(timeline) if span.status is SpanStatus.MISSING]
    is_restorable = False
    for revision in range(28):
        is_covered = any(after < revision <= after + length for after, length in spans)
        is_missing = not is_covered and min(bases, default=28) < revision <= timeline.revision
        assert is_missing == any(
            span.first_revision <= revision <= span.last_revision for span in missing
        )
        is_restorable = revision in bases or (is_restorable and is_covered)
        assert is_restorable == any(
            span.first_revision <= revision <= span.last_revision for span in timeline.ranges
        )
        chain = timeline.chain_to(revision)
        assert is_restorable == (chain is not None)
        if chain:
            reached = chain.base.revision
            for segment in chain.segments:
                assert segment.after <= reached < revision
                reached = segment.revision
            assert reached >= revision
