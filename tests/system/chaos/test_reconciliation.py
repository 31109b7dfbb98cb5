"""Tests of the chaos checker that compares a client history with the Raft log.

`tests.system.chaos.history` describes the fields of a history entry.

In a history entry, "call" and "ret" are the invocation and return times, and "ret" is None without
a successful response. "out" is the value that was read, and the operation "cap" is a
compare-and-put.

`reconcile` takes the history, the rejected writes and the writes in the log. A write is "unknown"
if its client never learned the outcome.
"""

from typing import Any

from dkv.kv.version import Version, id_at
from tests.system.chaos.history import HistoryEntry
from tests.system.chaos.reconciliation import reconcile


def make_version(revision: int, value: bytes | None, author: str) -> Version:
    """Return a write of the key "k", or its deletion if `value` is None."""
    return Version(
        id=id_at(revision, 0),
        key=b"k",
        value=value,
        # Of the remaining fields, only `author` (the client that wrote) matters here.
        created=0,
        version=0,
        lease=0,
        author=author,
        cluster_time_ms=0,
        wall_ms=0,
    )


LOG = [
    make_version(1, b"100-1", "c1"),
    make_version(2, b"200-2", "c2"),
    make_version(3, None, "c1"),
]


def put(value: str, **fields: Any) -> HistoryEntry:
    """Return a put. Values have the form "WORKER-N", and worker 100 belongs to client c1."""
    client = int(value.split("-")[0])
    return {"client": client, "op": "put", "key": "k", "value": value, "ok": True} | fields


PUT_1 = put("100-1", call=1, ret=2, revision=1)
PUT_2 = put("200-2", call=3, ret=4, revision=2)
DELETE = HistoryEntry(
    client=100, op="delete", key="k", ok=True, call=5, ret=6, found=True, revision=3
)


def get(value: str | None, revision: int, ret: int) -> HistoryEntry:
    entry = {"client": 301, "op": "get", "key": "k", "ok": True, "out": value}
    return entry | {"revision": revision, "call": ret - 1, "ret": ret}


def test_consistent_history_is_unchanged() -> None:
    history = [PUT_1, PUT_2, get("200-2", 2, 5), DELETE, get(None, 0, 8)]
    result = reconcile(history, [put("100-9", call=1, ret=None)], LOG)
    assert result.problems == []
    assert sorted(result.history, key=str) == sorted(history, key=str)


def find_only_problem(
    history: list[Any], rejections: list[Any] | None = None, log: list[Any] = LOG
) -> str:
    problems = reconcile(history, rejections or [], log).problems
    assert len(problems) == 1, problems
    return problems[0]


def test_detects_lost_write() -> None:
    lost_put = put("100-5", call=7, ret=8, revision=4)
    assert "acknowledged write" in find_only_problem([PUT_1, PUT_2, DELETE, lost_put])


def test_detects_write_at_wrong_revision() -> None:
    assert "acknowledged write" in find_only_problem([PUT_1 | {"revision": 9}, PUT_2, DELETE])


def test_detects_lost_delete() -> None:
    assert "acknowledged delete" in find_only_problem(
        [PUT_1, PUT_2, DELETE | {"revision": 9}], log=LOG[:2]
    )


def test_detects_duplicate_write() -> None:
    duplicate = make_version(4, b"100-1", "c1")
    assert "twice" in find_only_problem([PUT_1, PUT_2, DELETE], log=[*LOG, duplicate])


def test_detects_duplicate_delete() -> None:
    duplicate = make_version(4, None, "c1")
    assert "no client requested" in find_only_problem([PUT_1, PUT_2, DELETE], log=[*LOG, duplicate])


def test_detects_rejected_write_in_log() -> None:
    rejected_put = put("200-2", call=3, ret=None)
    problems = reconcile([PUT_1, DELETE], [rejected_put], LOG).problems
    assert any("rejected write" in message for message in problems)


def test_detects_write_despite_failed_condition() -> None:
    failed_put = PUT_2 | {"op": "cap", "expected": 7, "ok": False, "revision": 1}
    assert "condition failed" in find_only_problem([PUT_1, failed_put, DELETE])


def test_detects_read_of_unwritten_value() -> None:
    assert "a read" in find_only_problem([PUT_1, PUT_2, DELETE, get("100-7", 2, 9)])
    assert "a read" in find_only_problem([PUT_1, PUT_2, DELETE, get("100-1", 2, 9)])


def test_unknown_write_missing_from_log_is_dropped() -> None:
    result = reconcile([PUT_1, PUT_2, DELETE, put("200-5", call=1, ret=None)], [], LOG)
    assert result.problems == []
    assert result.history == [PUT_1, PUT_2, DELETE]
    assert (result.unknown_count, result.applied_count) == (1, 0)


def test_unknown_write_gets_return_time_of_first_read() -> None:
    unknown_op = put("200-2", call=3, ret=None)
    result = reconcile([PUT_1, unknown_op, DELETE, get("200-2", 2, 5), get("200-2", 2, 9)], [], LOG)
    assert result.problems == []
    assert PUT_2 | {"ret": 5} in result.history


def test_unread_unknown_write_gets_revision_but_no_return_time() -> None:
    result = reconcile([PUT_1, put("200-2", call=3, ret=None), DELETE], [], LOG)
    assert PUT_2 | {"ret": None} in result.history


def test_unknown_delete_is_kept_only_if_log_has_unexplained_deletion() -> None:
    unknown_op = {"client": 105, "op": "delete", "key": "k", "ok": True, "call": 1, "ret": None}
    assert unknown_op in reconcile([PUT_1, PUT_2, unknown_op], [], LOG).history
    assert unknown_op not in reconcile([PUT_1, PUT_2, DELETE, unknown_op], [], LOG).history
