"""Tests of revision violations that the per-key search cannot detect.

The linearizability checker searches for a valid order of each key's operations separately, and also
compares revisions across keys. A return time of None means that the outcome is unknown.
"""

import pytest

from dkv_services.check.linearizability import KeyVerdict, RecordedOp, check


def put(key: bytes, revision: int | None, call_time: int, return_time: int | None) -> RecordedOp:
    return RecordedOp(
        "put", key, call_time, return_time, value=key, revision=revision, store_revision=revision
    )


def get(
    key: bytes,
    read_value: bytes | None,
    revision: int,
    store_revision: int,
    call_time: int,
    return_time: int,
) -> RecordedOp:
    return RecordedOp(
        "get",
        key,
        call_time,
        return_time,
        read_value=read_value,
        revision=revision,
        store_revision=store_revision,
    )


PUT_A = put(b"a", 5, 0, 10)
# Each history is listed under a part of the message that it must produce.
INVALID_HISTORIES = {
    "the same revision": [PUT_A, put(b"b", 5, 5, 12)],
    "its revision is not higher": [PUT_A, put(b"b", 4, 11, 12)],
    "has a lower revision": [PUT_A, get(b"b", None, 0, 4, 11, 12)],
    "did not see a write": [
        put(b"a", 3, 0, 1),
        put(b"a", 5, 2, 9),
        get(b"a", b"a", 3, 6, 2, 9),  # The timing allows this read, but store revision 6 does not.
    ],
}
VALID_HISTORIES = {
    "concurrent": [PUT_A, put(b"b", 4, 10, 12), get(b"b", None, 0, 3, 0, 10)],
    "unknown": [PUT_A, put(b"b", None, 11, None), put(b"c", 6, 12, 13)],
    "as of its revision": [PUT_A, get(b"b", None, 0, 5, 11, 12), get(b"b", None, 0, 9, 11, 12)],
    "a newer write": [put(b"a", 5, 0, 9), put(b"a", 7, 0, 9), get(b"a", b"a", 5, 6, 0, 9)],
}


@pytest.mark.parametrize("case", INVALID_HISTORIES)
def test_impossible_revisions_are_found(case: str) -> None:
    report = check(INVALID_HISTORIES[case])
    assert report.verdict is KeyVerdict.NOT_LINEARIZABLE
    assert report.counterexample is not None
    assert case in report.counterexample.message
    assert report.counterexample.operations == tuple(INVALID_HISTORIES[case][-2:])


@pytest.mark.parametrize("case", VALID_HISTORIES)
def test_possible_revisions_are_accepted(case: str) -> None:
    assert check(VALID_HISTORIES[case]).verdict is KeyVerdict.LINEARIZABLE


def test_a_failed_condition_counts_as_no_write() -> None:
    # "cap" (compare-and-put) is a put that is conditional on the key's revision.
    failed_put = RecordedOp(
        "cap", b"b", 11, 12, value=b"v", expected=4, ok=False, revision=3, store_revision=9
    )
    assert check([put(b"b", 3, 0, 1), PUT_A, failed_put]).verdict is KeyVerdict.LINEARIZABLE
