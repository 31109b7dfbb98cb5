"""Tests of revision violations that the per-key search cannot detect."""

import pytest

from dkv.linearizability import KeyVerdict, Operation, check


def put(key: bytes, revision: int | None, call: int, ret: int | None) -> Operation:
    return Operation("put", key, call, ret, value=key, revision=revision, store_revision=revision)


def get(key: bytes, out: bytes | None, revision: int, store: int, call: int, ret: int) -> Operation:
    return Operation("get", key, call, ret, read_value=out, revision=revision, store_revision=store)


PUT_A = put(b"a", 5, 0, 10)
# Each history is listed under a part of the message that it must produce.
INVALID = {
    "the same revision": [PUT_A, put(b"b", 5, 5, 12)],
    "not at a later revision": [PUT_A, put(b"b", 4, 11, 12)],
    "is at an earlier revision": [PUT_A, get(b"b", None, 0, 4, 11, 12)],
    "does not see it": [
        put(b"a", 3, 0, 1),
        put(b"a", 5, 2, 9),
        get(b"a", b"a", 3, 6, 2, 9),  # The timing allows this read, but store revision 6 does not.
    ],
}
VALID = {
    "concurrent": [PUT_A, put(b"b", 4, 10, 12), get(b"b", None, 0, 3, 0, 10)],
    "unknown": [PUT_A, put(b"b", None, 11, None), put(b"c", 6, 12, 13)],
    "as of its revision": [PUT_A, get(b"b", None, 0, 5, 11, 12), get(b"b", None, 0, 9, 11, 12)],
    "a newer write": [put(b"a", 5, 0, 9), put(b"a", 7, 0, 9), get(b"a", b"a", 5, 6, 0, 9)],
}


@pytest.mark.parametrize("case", INVALID)
def test_impossible_revisions_are_found(case: str) -> None:
    report = check(INVALID[case])
    assert report.verdict is KeyVerdict.NOT_LINEARIZABLE
    assert report.counterexample is not None
    assert case in report.counterexample.message
    assert report.counterexample.operations == tuple(INVALID[case][-2:])


@pytest.mark.parametrize("case", VALID)
def test_possible_revisions_are_accepted(case: str) -> None:
    assert check(VALID[case]).verdict is KeyVerdict.LINEARIZABLE


def test_a_failed_condition_counts_as_no_write() -> None:
    failed_put = Operation(
        "cap", b"b", 11, 12, value=b"v", expected=4, ok=False, revision=3, store_revision=9
    )
    assert check([put(b"b", 3, 0, 1), PUT_A, failed_put]).verdict is KeyVerdict.LINEARIZABLE
