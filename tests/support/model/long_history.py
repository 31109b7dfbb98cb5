"""A model with the whole log, against which the reads that look back are checked.

It never forgets a version. Its floors say only what dkv may have forgotten, and must not return.
Compactions can happen during a read, so each check takes the floors before and after it.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import msgpack

from tests.support.model.interpreter import Item, is_within, reject_if

Cut = tuple[bytes, bytes, int]  # The start, the end and the revision.
_MAX_BOUND_BYTES = 128


class ModelFloors(NamedTuple):
    """The compacted revision, and every cut so far."""

    compacted: int = 0
    cuts: tuple[Cut, ...] = ()

    def at(self, key: bytes) -> int:
        return max((cut[2] for cut in self.cuts if is_within(key, *cut[:2])), default=0)

    def after_compact(self, revision: int, packed_cuts: bytes) -> ModelFloors:
        """Return the floors after the operation `compact`, or raise `RejectedError`."""
        compacted = max(self.compacted, revision)
        cuts = msgpack.unpackb(packed_cuts) if packed_cuts else [(b"", b"", revision)]
        reject_if(
            any(len(bound) > _MAX_BOUND_BYTES for cut in cuts for bound in cut[:2]), "invalid"
        )
        highest = {(start, end): old for start, end, old in self.cuts}
        for start, end, requested in cuts:
            highest[start, end] = max(highest.get((start, end), 0), min(requested, compacted))
        everywhere = highest.get((b"", b""), 0)
        needed = [(*keys, each) for keys, each in highest.items() if each > everywhere]
        return ModelFloors(compacted, ((b"", b"", everywhere), *needed))

    def bounds(self) -> set[bytes]:
        """Return the keys at which the floor may change."""
        return {bound for cut in self.cuts for bound in cut[:2]}


class WholeLog:
    """Every change that was ever made, given in order. Each check raises `AssertionError`."""

    def __init__(self, changes: Iterable[Item]) -> None:
        self._changes = list(changes)
        self._by_key: dict[bytes, list[Item]] = defaultdict(list)  # Newest first.
        for change in reversed(self._changes):
            self._by_key[change.key].append(change)

    def item_at(self, key: bytes, revision: int) -> Item | None:
        item = next((each for each in self._by_key.get(key, ()) if each.revision <= revision), None)
        return item if item and item.version else None

    def readable(self, key: bytes, floor: int) -> list[Item]:
        """Return the versions that a floor leaves of a key, newest first."""
        oldest = self.item_at(key, floor)
        later = [item for item in self._by_key.get(key, ()) if item.revision > floor]
        return [*later, oldest] if oldest else later

    # -- changes ---------------------------------------------------------------------------------
    def check_changes(
        self,
        fields: dict[str, Any],
        pages: Sequence[Any],
        before: ModelFloors,
        afterwards: ModelFloors,
        resumed_key: bytes | None = None,
    ) -> None:
        """Check all pages of `changes`. Those before `resumed_key` and within it were not read."""
        start, end, after = resumed_key or fields["start"], fields["end"], fields["after"]
        items, cuts, hidden = ([row for page in pages for row in page[part]] for part in (0, 2, 3))
        assert all(revision > after for _start, _end, revision, _time in cuts), cuts
        self._check_floors(start, end, cuts, before, afterwards, above=after)
        keys = sorted(key for key in self._by_key if is_within(key, start, end))
        floors = ModelFloors(0, tuple(cut[:3] for cut in cuts))
        folders = {key: _find_hidden_folder(key, fields) for key in keys}
        size = 1 if fields["all_versions"] else 2
        order = [item[0] for item in items[size - 1 :: size]]
        assert order == sorted(order), f"out of order: {order}"
        assert {*order} <= {key for key in keys if not folders[key]}, f"unwanted keys: {order}"
        assert len(hidden) == len({*hidden} & {*folders.values()}), f"unknown folders: {hidden}"
        actual = defaultdict(list)
        for index, item in enumerate(items):
            actual[order[index // size]].append(item)
        for key in keys:
            floor = floors.at(key)
            if key == resumed_key:
                known = _trim(self.readable(key, before.at(key)), fields)
                assert {*actual[key]} <= {None, *known}, f"{actual[key]} should be gone"
            elif folders[key]:
                is_needed = not floor and self._between(self._by_key[key], fields)
                assert folders[key] in hidden or not is_needed, f"{hidden} lacks {folders[key]!r}"
            elif fields["all_versions"]:
                least, most = (
                    self._versions(key, each, fields) for each in (floor, before.at(key))
                )
                is_right = (
                    len(least) <= len(actual[key]) and actual[key] == most[: len(actual[key])]
                )
                assert is_right, f"dkv returns {actual[key]}, the model {least} to {most}: {fields}"
            else:
                expected = [] if floor else _trim(self._difference(key, fields), fields)
                assert actual[key] == expected, (
                    f"dkv returns {actual[key]}, the model {expected}: {fields}"
                )

    @staticmethod
    def _between(items: list[Item], fields: dict[str, Any]) -> list[Item]:
        return [item for item in items if fields["after"] < item.revision <= fields["through"]]

    def _versions(self, key: bytes, floor: int, fields: dict[str, Any]) -> list[Item | None]:
        items = self._between(self.readable(key, floor), fields)
        return _trim([item for item in items if fields["author"] in (None, item.author)], fields)

    def _difference(self, key: bytes, fields: dict[str, Any]) -> list[Item | None]:
        changes = self._between(self._by_key[key], fields)
        authors = [fields["author"] in (None, change.author) for change in changes]
        if True not in authors:
            return []
        first_of_run = changes[[*authors, False].index(False, authors.index(True)) - 1]
        old = self.item_at(key, first_of_run.revision - 1)
        new = self.item_at(key, fields["through"])
        is_same = (old and (old.value, old.lease)) == (new and (new.value, new.lease))
        return [] if is_same else [old, changes[0]]

    # -- history and history_start -----------------------------------------------------------------
    def check_history(
        self, key: bytes, items: list[Any], revision: int, before: int, afterwards: int
    ) -> None:
        """Check the items of all pages of `history`, whose first was read at a revision."""
        least, most = (
            [item for item in self.readable(key, floor) if item.revision <= revision]
            for floor in (afterwards, before)
        )
        is_right = len(least) <= len(items) and items == most[: len(items)]
        assert is_right, f"the history is {items}, in the model {least} to {most}"

    def check_history_start(
        self, fields: dict[str, Any], result: Any, before: ModelFloors, afterwards: ModelFloors
    ) -> None:
        """Check the result of `history_start`. A time must be in the past of a steady clock."""
        floors, revision = result
        edges = [fields["start"], *(end for _start, end, *_rest in floors)]
        assert edges == [*(start for start, *_rest in floors), fields["end"]], floors
        self._check_floors(fields["start"], fields["end"], floors, before, afterwards, above=-1)
        timestamp_ms = fields["timestamp_ms"]
        if timestamp_ms is None:
            assert revision == 0, result
            return
        exact = max(
            (c.revision for c in self._changes if c.timestamp_ms <= timestamp_ms), default=1
        )
        for start, end, floor, since_ms in floors:
            is_promised = floor <= 1 or 0 < since_ms <= timestamp_ms
            assert floor <= revision or not is_promised, f"{result} is too early for {timestamp_ms}"
            for key in self._by_key:
                if floor <= revision and is_within(key, start, end):
                    assert self.item_at(key, revision) == self.item_at(key, exact), (
                        f"{key!r} differs between revision {revision} and the true {exact}"
                    )

    def _check_floors(
        self,
        start: bytes,
        end: bytes,
        floors: Sequence[Any],
        before: ModelFloors,
        afterwards: ModelFloors,
        above: int,
    ) -> None:
        """Check the floors above a revision that dkv reports for a range."""
        for first, last, revision, timestamp_ms in floors:
            is_inside = is_within(first, start, end) and (not end or first < last <= end)
            assert is_inside, f"{floors} reach beyond {start!r} to {end!r}"
            times = {0, *(c.timestamp_ms for c in self._changes if c.revision >= revision)}
            assert timestamp_ms in times, f"revision {revision} was not reached by {timestamp_ms}"
        reported = ModelFloors(0, tuple(floor[:3] for floor in floors))
        for key in {start} | reported.bounds() | before.bounds() | afterwards.bounds():
            if is_within(key, start, end):
                actual = reported.at(key)
                is_right = before.at(key) <= max(actual, above) and actual <= afterwards.at(key)
                assert is_right, (
                    f"the floor of {key!r} is {actual}, "
                    f"in the model {before.at(key)} to {afterwards.at(key)}"
                )


def _find_hidden_folder(key: bytes, fields: dict[str, Any]) -> bytes:
    found = re.compile(rb"(?<![^/])\.").search(key, len(fields["start"]))
    return key[: found.end()] if found and fields["skip_hidden"] else b""


def _trim(items: Sequence[Item | None], fields: dict[str, Any]) -> list[Item | None]:
    return [item._replace(value=None) if item and fields["keys_only"] else item for item in items]
