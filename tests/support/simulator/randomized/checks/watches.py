"""Checks watch responses, and the events that the library yields, against the reference model.

A position in the history is a version id: revision * MAX_SUB_REVISIONS plus the index of the change
within that revision.

A cursor encodes such a position. `fields` holds the arguments of a watch request: "only" selects
puts or deletes. `model.snapshots[r]` has all keys as of
revision r.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from msgspec.structs import asdict, astuple

from dkv._errors import Compacted, RequestError
from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol.cursor import read_cursor
from dkv._protocol.ops import named_arguments
from dkv._protocol.results import WatchResult
from dkv.client import Event
from dkv.client._watch import RESET_CURSOR
from tests.support.model.interpreter import Item, is_within, items_within
from tests.support.model.store import ModelStore
from tests.support.simulator.randomized.checks.transactions import CallRecord


def changes_after(
    model: ModelStore, fields: dict[str, Any], after_id: int
) -> Iterator[tuple[int, Item, Item | None]]:
    """Yield (version id, item, previous item) for each later change that matches a watch."""
    for revision in range(after_id // MAX_SUB_REVISIONS, model.revision + 1):
        for version_id, item in enumerate(model.changes[revision], revision * MAX_SUB_REVISIONS):
            is_selected = fields["only"] != ("puts" if item.value is None else "deletes")
            if (
                version_id > after_id
                and is_selected
                and is_within(item.key, fields["start"], fields["end"])
            ):
                prev_kv = model.snapshots[revision - 1].get(item.key)
                yield version_id, item, prev_kv if fields["prev_kv"] else None


def last_id_before(revision: int) -> int:
    return revision * MAX_SUB_REVISIONS - 1


def _event_to_item(event: Event) -> Item:
    fields = asdict(event) | {"revision": event.mod_revision}
    return Item._make(fields[name] for name in Item._fields)


def check_poll(model: ModelStore, call: CallRecord, result: Any, counts: Counter[str]) -> None:
    """Check the raw result or error of one watch request."""
    fields = named_arguments(call.op)
    cursor = fields["cursor"]
    revision = fields["revision"]
    after_id = (
        read_cursor(cursor).version_id if cursor else last_id_before(revision or call.revision + 1)
    )
    # The client sends RESET_CURSOR to provoke this error.
    if isinstance(result, Compacted) and cursor != RESET_CURSOR:
        # Previous values come from the preceding revision, so that one must still exist too.
        oldest_revision = model.compacted + fields["prev_kv"]
        assert (after_id + 1) // MAX_SUB_REVISIONS < result.oldest_revision <= oldest_revision, (
            f"unjustified Compacted error: {fields}"
        )
        counts["watches_compacted"] += 1
    if isinstance(result, RequestError):
        return
    page = WatchResult.from_wire(result)
    if fields["credit"]:
        # Each response must be correct for the position at which it claims to begin.
        after_id = read_cursor(page.start_cursor).version_id
    end_id = read_cursor(page.cursor).version_id
    newest_id = max(after_id, last_id_before(model.revision + 1))
    assert after_id <= end_id <= newest_id, (
        f"a cursor at {end_id} is not within {after_id} to {newest_id}"
    )
    assert (page.complete_revision + 1, page.is_at_revision_end) == (
        (end_id + 1) // MAX_SUB_REVISIONS,
        (end_id + 1) % MAX_SUB_REVISIONS == 0,
    ), result
    changes = changes_after(model, fields, after_id) if cursor or revision else ()
    expected = [
        (*item, version_id % MAX_SUB_REVISIONS, prev_kv)
        for version_id, item, prev_kv in changes
        if version_id <= end_id
    ]
    assert [*page.events] == expected, f"a watch got {page.events}, expected {expected}"
    counts["revisions_split"] += not page.is_at_revision_end


class WatchCheck:
    """Checks the event stream of one watch.

    `position` is the version id through which all changes have been delivered. It is None while the
    watch delivers its initial listing.
    """

    def __init__(self, model: ModelStore, fields: dict[str, Any], after_id: int | None) -> None:
        self._model = model
        self._fields = fields
        self.position = after_id
        self._initial: list[Item] = []
        self._min_revision = model.revision  # The initial listing must not be older than this.

    def next_change(self) -> Item | None:
        """Return the next change that the watch has not delivered yet."""
        assert self.position is not None
        return next(
            (item for _, item, _ in changes_after(self._model, self._fields, self.position)), None
        )

    def check_event(self, event: Event, cursor: bytes) -> None:
        """Check the next event. `cursor` is the watch's cursor after that event."""
        # After a reset, the watch lists all keys again. `event.last` ends a listing or a revision.
        if event.kind == "reset":
            self.position = None
            self._initial = []
        if self.position is None:
            self._initial += [_event_to_item(event)] if event.kind == "put" else []
            if event.last:
                self.end_initial(cursor)
        elif event.kind == "progress":
            missing = self.next_change()
            revision = event.store_revision
            version_id = last_id_before(revision + 1)
            assert not missing or missing.revision > revision, f"progress skips {missing}"
            assert version_id >= self.position, f"progress goes back to {revision}"
            self.position = version_id
        else:
            self._check_change(event, self.position)

    def _check_change(self, event: Event, after_id: int) -> None:
        self.position, *expected = next(
            changes_after(self._model, self._fields, after_id), (after_id,)
        )
        prev_kv = event.prev_kv and astuple(event.prev_kv)
        assert [_event_to_item(event), prev_kv] == expected, (
            f"a watch yields {event}, not {expected}"
        )
        next_item = self.next_change()
        is_last = not next_item or next_item.revision > event.mod_revision
        assert event.last == is_last, f"`last` is wrong in {event}"

    def end_initial(self, cursor: bytes) -> None:
        """Check the complete initial listing."""
        position = read_cursor(cursor)
        fields = self._fields
        assert position.complete_revision >= self._min_revision, "the initial keys are stale"
        expected = items_within(
            self._model.snapshots[position.complete_revision], fields["start"], fields["end"]
        )
        assert self._initial == expected, f"the initial keys are {self._initial}, not {expected}"
        self.position = position.version_id
