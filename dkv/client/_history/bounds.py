"""Find the revisions that can be read, and where the history of a range begins."""

from typing import Any, NamedTuple

from dkv._errors import Code, request_error
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import HistoryResult
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from dkv.client._history.cuts import EMPTY_REVISION, compacted_error, summarize
from dkv.client._history.scan import read_floors
from dkv.client._procedure import Procedure, call_all
from dkv.client._results import HistoryStart

# A busy cluster compacts all the time, so a read of the oldest changes may lose the race with it.
MAX_TRIES = 5


class HistoryBounds(NamedTuple):
    """What a reader of a range has to know first.

    Attributes:
        start: The compacted revision.
        revision: The store's current revision.
        has_long_history: Whether the cluster's feature level allows for one.
    """

    start: HistoryStart
    revision: int
    has_long_history: bool

    @property
    def oldest(self) -> int:
        """The oldest revision that can be listed, or replayed from."""
        return self.start.store_revision or EMPTY_REVISION

    def check(self, revision: int) -> None:
        """Raise a `Rejected` if no key can be read at a revision."""
        if revision < self.oldest and not self.has_long_history:
            raise compacted_error(f"revision {revision}", self.start)
        if revision > self.revision:
            current = f"the current revision is {self.revision}"
            message = f"revision {revision} does not exist yet ({current})"
            raise request_error(Code.FUTURE_REVISION, message, "no")


def read_bounds(keys: KeyRange, consistency: str = calls.LINEARIZABLE) -> Procedure[HistoryBounds]:
    """Read the bounds of a key or a prefix. This needs access only to `keys`."""
    requests: list[CallSpec[Any]] = [last_change(keys.start or b"\0", consistency)]
    if keys != KeyRange.only(keys.start):
        # If access is denied, the advice of this call covers the whole range.
        requests.insert(0, calls.page(keys.start, consistency, {"limit": 1, "keys_only": True}))
    *_page, (result, revision) = yield from call_all(requests)
    oldest = result.compact_revision
    if oldest is None:
        message = "the node is too old to tell where the history begins; upgrade the cluster"
        raise request_error(Code.UNSUPPORTED, message, "no")
    is_compacted = oldest > EMPTY_REVISION
    return HistoryBounds(
        HistoryStart(oldest, result.compact_timestamp_ms) if is_compacted else HistoryStart(0, 0),
        max(revision, oldest),
        has_long_history=result.feature_level >= ops.Changes.kind.level,
    )


def read_start(keys: KeyRange, consistency: str) -> Procedure[HistoryStart]:
    """Do what `Client.history_start` describes."""
    bounds = yield from read_bounds(keys, consistency)
    if not (bounds.start and bounds.has_long_history):
        return bounds.start
    return summarize(keys, (yield from read_floors(keys, consistency)).floors)


def last_change(key: bytes, consistency: str) -> CallSpec[tuple[HistoryResult, int]]:
    """Build a read of a key's newest version, whose result includes the store's revision."""

    def parse(response: CallResult) -> tuple[HistoryResult, int]:
        return HistoryResult.from_wire(response.result), response.revision

    op = ops.History(key, limit=1, serializable=calls.serializable_flag(consistency))
    return CallSpec(calls.encode(op), parse)
