"""The operation `changes`, which also reads the long history.

It visits the keys of a range in order, and follows the links of those that have changed. Its cost
therefore follows the number of keys, where that of a watch follows the number of versions.

Compactions go on between two steps. So a version is read only after checking its key's floor in the
same step, and a page reports the floors as they are at its end.
"""

from collections import defaultdict
from itertools import islice

from msgspec import DecodeError, Struct
from msgspec.msgpack import Decoder, encode
from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import MAX_LIST_BYTES
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ranges import KeyRange, check_range
from dkv._protocol.results import ChangesResult, Item
from dkv._running_work import NameFilter
from dkv_actors.core.kv.key_index import latest_id
from dkv_actors.core.kv.reads.history import find_version, next_id
from dkv_actors.core.kv.reads.history_start import read_floors
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import KEYS_PER_STEP, OPERATION_US, STEP_US, Steps
from dkv_actors.core.kv.version import Version, last_id_in, version_bytes

# A page ends after about this much work, even if it has found nothing.
_PAGE_US = 200 * STEP_US
# Searching a block of the ledger for a shortcut takes as long as following this many links.
_LINKS_PER_SEARCH = 8
# A hidden folder counts as changed unless it has at most this many keys, all of them unchanged.
_HIDDEN_KEYS_CHECKED = 64


class _Position(Struct, frozen=True, array_like=True):
    """A page token.

    Attributes:
        key: The key at which the next page starts.
        nonce: The cluster's nonce.
        visited_id: The last of that key's versions that has been visited, or 0 for none.
        is_in_run: Whether that version is by the requested author.
    """

    key: bytes
    nonce: bytes
    visited_id: int = 0
    is_in_run: bool = False

    @property
    def end_of_page(self) -> bytes:
        """The end of the range of keys that the previous page has visited."""
        return self.key + b"\0" if self.visited_id else self.key


_decode_position = Decoder(_Position).decode


def read_changes(state: State, op: ops.Changes) -> Steps[bytes]:
    """Return the serialized response with one page.

    Raises:
        InvalidRequestError: The range, a revision or the page token is invalid.
    """
    check_range(op.start, op.end)
    if op.after > op.through:
        message = f"`after` ({op.after}) must not be greater than `through` ({op.through})"
        raise InvalidRequestError(Code.BAD_REQUEST, message)
    if op.through > state.revision:
        message = (
            f"revision {op.through} does not exist yet (the current revision is {state.revision})"
        )
        raise InvalidRequestError(Code.FUTURE_REVISION, message)
    if not op.all_versions:
        for revision in filter(state.incarnation.gaps.is_lost, (op.after, op.through)):
            message = f"revision {revision} was lost when the cluster was restored from a backup"
            raise InvalidRequestError(Code.COMPACTED, message)
    first = _read_token(state, op) if op.token else _Position(op.start, b"")
    reader = _ChangesReader(state, op)
    position = yield from reader.read(first)
    page = KeyRange(first.key, position.end_of_page if position else op.end)
    items = reader.finish()
    cuts = yield from read_floors(state, page, above=op.after)
    token = encode(position) if position else b""
    return pack_response(state.revision, [ChangesResult(items, token, cuts, reader.hidden)])


def _read_token(state: State, op: ops.Changes) -> _Position:
    try:
        position = _decode_position(op.token)
    except DecodeError, RecursionError:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid page token") from None
    state.check_nonce(position.nonce)
    # An earlier version may have been erased, and still be stored.
    is_between = last_id_in(op.after) < position.visited_id <= last_id_in(op.through)
    is_valid = is_between or not position.visited_id
    if not (is_valid and KeyRange(op.start, op.end).contains(position.key)):
        raise InvalidRequestError(Code.BAD_REQUEST, "page token does not belong to this request")
    return position


class _ChangesReader:
    """Collects one page. It takes at least one step forward before it checks whether it is full.

    Attributes:
        hidden: The hidden folders that were passed over, and may have changed.
    """

    def __init__(self, state: State, op: ops.Changes) -> None:
        self.hidden: list[bytes] = []
        self._state = state
        self._op = op
        self._items_by_key: dict[bytes, list[Item | None]] = defaultdict(list)
        self._names = NameFilter(op.start) if op.skip_hidden else None
        self._after_id = last_id_in(op.after)
        self._through_id = last_id_in(op.through)
        self._remaining_bytes = MAX_LIST_BYTES
        self._remaining_us = _PAGE_US
        self._step_start_us = state.budget.spent_us

    def read(self, first: _Position) -> Steps[_Position | None]:
        """Read from a position on, and return that of the next page, if there is one."""
        state = self._state
        start, end = first.key, self._op.end
        while self._op.after < self._op.through:
            batch = list(islice(state.keys.ever_between(start, end), KEYS_PER_STEP))
            state.budget.charge(len(batch) // 2)
            for key in batch:
                if key < start:
                    continue
                if self._names and b"." in key and (found := self._names.find(key)):
                    self._note_hidden(found.keys)
                    start = found.keys.end
                elif latest_id(state.key_index.get(key)) <= self._after_id:
                    if key is not batch[-1]:
                        continue
                    start = key + b"\0"
                elif self._is_cut(key):
                    start = state.floors.end_of_range(key)
                else:
                    resumed = first if key == first.key and first.visited_id else None
                    if position := (yield from self._add_key(key, resumed)):
                        return position
                    start = key + b"\0"
                is_last = start > batch[-1] and len(batch) < KEYS_PER_STEP
                if is_last or not start or start >= end > b"":
                    return None
                yield from self._pause_if_due()
                if self._is_full():
                    return _Position(start, state.incarnation.nonce)
            if not batch:
                break
        return None

    def finish(self) -> list[Item | None]:
        """Return the items, except for differences that a cut has made wrong in the meantime."""
        by_key = self._items_by_key
        return [item for key, items in by_key.items() if not self._is_cut(key) for item in items]

    def _is_cut(self, key: bytes) -> bool:
        return not self._op.all_versions and self._state.floors.at(key) > self._op.after

    def _note_hidden(self, folder: KeyRange) -> None:
        state = self._state
        # The caller may not be allowed to read the keys beyond its range.
        end = min(folder.end, self._op.end or folder.end)
        keys = list(islice(state.keys.ever_between(folder.start, end), _HIDDEN_KEYS_CHECKED + 1))
        state.budget.charge(OPERATION_US + len(keys))
        has_changed = any(latest_id(state.key_index.get(key)) > self._after_id for key in keys)
        if has_changed or len(keys) > _HIDDEN_KEYS_CHECKED:
            self.hidden.append(folder.start)
            self._remaining_bytes -= len(folder.start)

    def _is_full(self) -> bool:
        return self._remaining_bytes <= 0 or self._remaining_us <= 0

    def _pause_if_due(self) -> Steps[None]:
        if (spent_us := self._state.budget.spent_us - self._step_start_us) >= STEP_US:
            self._remaining_us -= spent_us
            yield
            self._step_start_us = self._state.budget.spent_us

    # -- one key ---------------------------------------------------------------------------------
    def _add_key(self, key: bytes, resumed: _Position | None) -> Steps[_Position | None]:
        """Add what the request wants of a key. If the page is full first, return the position."""
        op = self._op
        if resumed:
            visited = find_version(self._state, key, resumed.visited_id)
            last = None
            version = visited and self._previous(visited)
        else:
            last = version = yield from self._seek(key, self._through_id)
        if op.all_versions:
            return (yield from self._add_versions(version))
        if op.author is not None:
            return (yield from self._add_run(key, version, last, resumed))
        if last and last.id > self._after_id:
            self._add_difference((yield from self._seek(key, self._after_id, last)), last)
        return None

    def _add_versions(self, version: Version | None) -> Steps[_Position | None]:
        """Add a version and those before it."""
        while version and version.id > self._after_id:
            if self._op.author in (None, version.author):
                self._add(version.key, version)
            yield from self._pause_if_due()
            if self._is_full():
                return _Position(version.key, self._state.incarnation.nonce, version.id)
            version = self._previous(version)
        return None

    def _add_run(
        self, key: bytes, version: Version | None, last: Version | None, resumed: _Position | None
    ) -> Steps[_Position | None]:
        """Go back from a version to before the author's last run, and add the difference."""
        is_in_run = resumed is not None and resumed.is_in_run
        while version and version.id > self._after_id:
            if is_in_run and version.author != self._op.author:
                break
            is_in_run = version.author == self._op.author
            yield from self._pause_if_due()
            if self._is_full():
                return _Position(key, self._state.incarnation.nonce, version.id, is_in_run)
            version = self._previous(version)
        if is_in_run and (last := last or (yield from self._seek(key, self._through_id))):
            self._add_difference(version, last)
        return None

    def _previous(self, version: Version) -> Version | None:
        version_id = next_id(self._state, version.key, version)
        return self._state.version(version_id) if version_id else None

    def _seek(
        self, key: bytes, target_id: int, version: Version | None = None
    ) -> Steps[Version | None]:
        """Return a key's newest version up to an id, starting at `version` or at its latest."""
        state = self._state
        searched_id = target_id
        links = 0
        while version is None or version.id > target_id:
            yield from self._pause_if_due()
            links += 1
            # A hot key has many links, but for the same reason appears early in the ledger.
            if version and searched_id < version.id and not links % _LINKS_PER_SEARCH:
                searched_id = max(searched_id, state.compacted_id)
                is_found, searched_id = state.keys.usage.find_write(key, searched_id)
                state.budget.charge(_LINKS_PER_SEARCH * OPERATION_US)
                if is_found and searched_id < version.id:
                    version = state.version(searched_id)
            if not (version_id := next_id(state, key, version)):
                return None
            version = state.version(version_id)
        return version

    def _add_difference(self, old: Version | None, last: Version) -> None:
        if old and old.value is None:
            old = None
        is_same = (old.value, old.lease) == (last.value, last.lease) if old else last.value is None
        if not is_same:
            self._add(last.key, old)
            self._add(last.key, last)

    def _add(self, key: bytes, version: Version | None) -> None:
        if version and self._op.keys_only:
            version = replace(version, value=None)
        self._items_by_key[key].append(version.to_item() if version else None)
        self._remaining_bytes -= version_bytes(version) if version else 0
