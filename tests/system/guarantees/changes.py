"""The changes of each revision in the test of events. Writer and readers both compute them."""

from typing import NamedTuple

_PERIOD = 50  # after so many revisions, the same keys are changed again


class Change(NamedTuple):
    """`value` is None for a delete, `previous` for a new key."""

    revision: int
    key: bytes
    value: bytes | None
    previous: bytes | None


def changes_of(revision: int) -> list[Change]:
    """Return 1 to 128 changes. Every fifth revision deletes what the one before has put."""
    if _deletes(revision):
        return [Change(revision, put.key, None, put.value) for put in changes_of(revision - 1)]
    group = revision % _PERIOD
    exists = revision > _PERIOD and not _deletes(revision + 1)
    return [
        Change(
            revision,
            b"%c/%d/%d" % (b"ab"[place % 2], group, place),
            _value(revision, place),
            _value(revision - _PERIOD, place) if exists else None,
        )
        for place in range((group - 1) * 37 % 128 + 1)
    ]


def revisions_for(events: int) -> int:
    """Return how many revisions have at least so many changes."""
    revision = 0
    while events > 0:
        revision += 1
        events -= len(changes_of(revision))
    return revision


def _deletes(revision: int) -> bool:
    return revision % 5 == 0


def _value(revision: int, place: int) -> bytes:
    """Some revisions are too large for one answer."""
    return (b"%d.%d" % (revision, place)).ljust(4_000 if revision % 200 == 4 else 0)
