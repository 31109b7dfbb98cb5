"""Tests of the chaos checker that compares a client history with the Raft log.

A write is "unknown" if its client never learned the outcome, so that it has no return time.
"""

from dkv_actors.core.kv.version import Version, id_at
from dkv_services.check.linearizability import RecordedOp
from tests.system.chaos.reconciliation import reconcile


def make_version(revision: int, value: bytes | None, author: str) -> Version:
    """Return a write of the key "k", or its deletion if `value` is None."""
    return Version(
        id=id_at(revision, 0),
        key=b"k",
        value=value,
        # Of the remaining fields, only `author` (the client that wrote) matters here.
        create_revision=0,
        version=0,
        lease=0,
        author=author,
        cluster_time_ms=0,
        timestamp_ms=0,
    )


LOG = [
    make_version(1, b"c1-1", "c1"),
    make_version(2, b"c2-2", "c2"),
    make_version(3, None, "c1"),
]


def put(value: str, call: int, ret: int | None, revision: int | None = None) -> RecordedOp:
    """Return a put. Values have the form "CLIENT-N"."""
    client = value.partition("-")[0]
    return RecordedOp("put", b"k", call, ret, value.encode(), revision=revision, client=client)


PUT_1 = put("c1-1", call=1, ret=2, revision=1)
PUT_2 = put("c2-2", call=3, ret=4, revision=2)
DELETE = RecordedOp("delete", b"k", 5, 6, found=True, revision=3, client="c1")


def get(value: bytes | None, revision: int, ret: int) -> RecordedOp:
    return RecordedOp("get", b"k", ret - 1, ret, read_value=value, revision=revision, client="c3")


def test_consistent_history_is_unchanged() -> None:
    history = [PUT_1, PUT_2, get(b"c2-2", 2, 5), DELETE, get(None, 0, 8)]
    result = reconcile(history, LOG)
    assert result.problems == []
    assert sorted(result.history, key=str) == sorted(history, key=str)


def find_only_problem(history: list[RecordedOp], log: list[Version] = LOG) -> str:
    problems = reconcile(history, log).problems
    assert len(problems) == 1, problems
    return problems[0]


def test_detects_lost_write() -> None:
    lost_put = put("c1-5", call=7, ret=8, revision=4)
    assert "acknowledged write" in find_only_problem([PUT_1, PUT_2, DELETE, lost_put])


def test_detects_write_at_wrong_revision() -> None:
    assert "acknowledged write" in find_only_problem([PUT_1._replace(revision=9), PUT_2, DELETE])


def test_detects_lost_delete() -> None:
    assert "acknowledged delete" in find_only_problem(
        [PUT_1, PUT_2, DELETE._replace(revision=9)], log=LOG[:2]
    )


def test_detects_duplicate_write() -> None:
    duplicate = make_version(4, b"c1-1", "c1")
    assert "twice" in find_only_problem([PUT_1, PUT_2, DELETE], log=[*LOG, duplicate])


def test_detects_duplicate_delete() -> None:
    duplicate = make_version(4, None, "c1")
    assert "no client requested" in find_only_problem([PUT_1, PUT_2, DELETE], log=[*LOG, duplicate])


def test_detects_rejected_write_in_log() -> None:
    assert "rejected" in find_only_problem([PUT_1, DELETE])


def test_detects_write_despite_failed_condition() -> None:
    failed_put = PUT_2._replace(op="cap", expected=7, ok=False, revision=1)
    assert "condition failed" in find_only_problem([PUT_1, failed_put, DELETE])


def test_detects_read_of_unwritten_value() -> None:
    assert "a read" in find_only_problem([PUT_1, PUT_2, DELETE, get(b"c1-7", 2, 9)])
    assert "a read" in find_only_problem([PUT_1, PUT_2, DELETE, get(b"c1-1", 2, 9)])


def test_unknown_write_missing_from_log_is_dropped() -> None:
    result = reconcile([PUT_1, PUT_2, DELETE, put("c2-5", call=1, ret=None)], LOG)
    assert result.problems == []
    assert result.history == [PUT_1, PUT_2, DELETE]
    assert (result.unknown_count, result.applied_count) == (1, 0)


def test_unknown_write_gets_return_time_of_first_read() -> None:
    unknown_op = put("c2-2", call=3, ret=None)
    result = reconcile([PUT_1, unknown_op, DELETE, get(b"c2-2", 2, 5), get(b"c2-2", 2, 9)], LOG)
    assert result.problems == []
    assert PUT_2._replace(return_time=5) in result.history


def test_unread_unknown_write_gets_revision_but_no_return_time() -> None:
    result = reconcile([PUT_1, put("c2-2", call=3, ret=None), DELETE], LOG)
    assert PUT_2._replace(return_time=None) in result.history


def test_unknown_delete_is_kept_only_if_log_has_unexplained_deletion() -> None:
    unknown_op = RecordedOp("delete", b"k", 1, None, client="c1")
    assert unknown_op in reconcile([PUT_1, PUT_2, unknown_op], LOG).history
    assert unknown_op not in reconcile([PUT_1, PUT_2, DELETE, unknown_op], LOG).history
