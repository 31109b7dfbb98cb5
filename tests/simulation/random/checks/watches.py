"""Compares watches with the model's history: each poll, and the events that the library yields."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from dkv.client import Event
from dkv.client.watch import RESET_CURSOR
from dkv.errors import Compacted, RequestError
from dkv.limits import MAX_SUB_REVISIONS
from dkv.protocol.cursor import read_cursor
from dkv.protocol.ops import named_arguments
from tests.simulation.random.checks.transactions import Asked
from tests.support.model.interpreter import Item, is_within, items_within
from tests.support.model.store import ModelStore


def changes_after(
    model: ModelStore, fields: dict[str, Any], after: int
) -> Iterator[tuple[int, Item, Item | None]]:
    """Yield row, version and previous version of what a watch with these arguments wants."""
    for revision in range(after // MAX_SUB_REVISIONS, model.revision + 1):
        for row, item in enumerate(model.changes[revision], revision * MAX_SUB_REVISIONS):
            is_wanted = fields["only"] != ("puts" if item.value is None else "deletes")
            if row > after and is_wanted and is_within(item.key, fields["start"], fields["end"]):
                previous = model.snapshots[revision - 1].get(item.key)
                yield row, item, previous if fields["previous"] else None


def row_before(revision: int) -> int:
    return revision * MAX_SUB_REVISIONS - 1


def check_poll(model: ModelStore, asked: Asked, told: Any, counts: Counter[str]) -> None:
    fields = named_arguments(asked.op)
    cursor = fields["cursor"]
    revision = fields["revision"]
    after = read_cursor(cursor).version_id if cursor else row_before(revision or asked.revision + 1)
    if isinstance(told, Compacted) and cursor != RESET_CURSOR:
        first = model.compacted + fields["previous"]
        assert (after + 1) // MAX_SUB_REVISIONS < told.first <= first, (
            f"compacted without need: {fields}"
        )
        counts["watches_compacted"] += 1
    if isinstance(told, RequestError):
        return
    events, reached, through, whole = told[0], read_cursor(told[1]).version_id, *told[2:]
    newest = max(after, row_before(model.revision + 1))
    assert after <= reached <= newest, f"a cursor at {reached} is not within {after} to {newest}"
    assert (through + 1, whole) == (
        (reached + 1) // MAX_SUB_REVISIONS,
        (reached + 1) % MAX_SUB_REVISIONS == 0,
    ), told
    found = changes_after(model, fields, after) if cursor or revision else ()
    wanted = [
        (*item, row % MAX_SUB_REVISIONS, previous)
        for row, item, previous in found
        if row <= reached
    ]
    assert [*events] == wanted, f"a poll is told {events}, but there was {wanted}"
    counts["revisions_split"] += not whole


class WatchCheck:
    """Follows the events of one watch. `after` is the row up to which it has told everything. It is
    None while the initial keys come."""

    def __init__(self, model: ModelStore, fields: dict[str, Any], after: int | None) -> None:
        self._model = model
        self._fields = fields
        self.after = after
        self._initial: list[Item] = []
        self._earliest = model.revision  # of which initial keys may be

    def missing(self) -> Item | None:
        """Return the next change that the watch has not told."""
        assert self.after is not None
        return next((x for _, x, _ in changes_after(self._model, self._fields, self.after)), None)

    def take(self, event: Event, cursor: bytes) -> None:
        """`cursor` is that of the watch after this event."""
        if event.kind == "reset":
            self.after = None
            self._initial = []
        if self.after is None:
            self._initial += [Item(*event[1:9])] if event.kind == "put" else []
            if event.last:
                self.end_initial(cursor)
        elif event.kind == "progress":
            missing = self.missing()
            row = row_before(event.revision + 1)
            assert not missing or missing.revision > event.revision, f"progress passes {missing}"
            assert row >= self.after, f"progress goes back to {event.revision}"
            self.after = row
        else:
            self._take_change(event, self.after)

    def _take_change(self, event: Event, after: int) -> None:
        self.after, *wanted = next(changes_after(self._model, self._fields, after), (after,))
        assert [event[1:9], event.previous] == wanted, f"a watch yields {event}, not {wanted}"
        following = self.missing()
        is_last = not following or following.revision > event.revision
        assert event.last == is_last, f"`last` is wrong in {event}"

    def end_initial(self, cursor: bytes) -> None:
        position = read_cursor(cursor)
        fields = self._fields
        assert position.through >= self._earliest, "the initial keys are stale"
        there = items_within(
            self._model.snapshots[position.through], fields["start"], fields["end"]
        )
        assert self._initial == there, f"the initial keys are {self._initial}, not {there}"
        self.after = position.version_id
