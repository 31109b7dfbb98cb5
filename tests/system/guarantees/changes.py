"""The deterministic workload of test_watch.py.

The writer and the watchers compute each revision's changes independently from its number.
"""

from typing import NamedTuple

from dkv_actors.core.limits import INITIAL_REVISION

_PERIOD = 50  # The same keys are changed again after this many revisions.


class Change(NamedTuple):
    """A change to one key. `value` is None for a delete, and `previous` is None for a new key."""

    revision: int
    key: bytes
    value: bytes | None
    previous: bytes | None


def generate_changes(revision: int) -> list[Change]:
    """Return 1 to 128 changes. Every fifth revision deletes the keys put by the previous one."""
    if _is_delete_revision(revision):
        return [
            Change(revision, put.key, None, put.value) for put in generate_changes(revision - 1)
        ]
    group = revision % _PERIOD
    exists = revision - _PERIOD > INITIAL_REVISION and not _is_delete_revision(revision + 1)
    return [
        Change(
            revision,
            b"%c/%d/%d" % (b"ab"[index % 2], group, index),
            _make_value(revision, index),
            _make_value(revision - _PERIOD, index) if exists else None,
        )
        for index in range((group - 1) * 37 % 128 + 1)
    ]


def count_revisions(events: int) -> int:
    """Return the last revision needed to produce at least `events` changes."""
    revision = INITIAL_REVISION
    while events > 0:
        revision += 1
        events -= len(generate_changes(revision))
    return revision


def _is_delete_revision(revision: int) -> bool:
    return revision % 5 == 0


def _make_value(revision: int, index: int) -> bytes:
    """Return a unique value, padded in some revisions so that they span several responses."""
    return (b"%d.%d" % (revision, index)).ljust(4_000 if revision % 200 == 4 else 0)
