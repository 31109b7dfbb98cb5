"""Collects the marks before a power cut, and says which states of the directory are allowed."""

from dkv.kv.apply import Applier
from dkv.kv.key_index import is_live
from dkv.kv.state import State
from dkv.kv.store import Meta
from dkv.limits import ClusterLimits
from dkv.messages.entries import Entry
from dkv_actors.storage.interfaces import Watermark
from tests.storage.crash.marks import Applying, Faulted, Intended, Kept, Mark, Promise, Promised
from tests.support.stores import MemoryStateStore, SimDisk


def alive(state: State) -> tuple[object, ...]:
    """Return the keys and leases that exist, the lease of each key, and the next deadline."""
    keys = {key: head for key, head in state.key_index.items() if is_live(head)}
    return (
        keys,
        dict(state.leases.by_id),
        dict(state.leased_keys.lease_by_key),
        state.leases.next_expiry(),
    )


class History:
    """`possible`: the last promise, and what a turn that has not ended would promise."""

    def __init__(self) -> None:
        self.promised: Promise | None = None
        self.possible: set[Promise] = set()
        self.watermark = Watermark(0, 0, bytes(8), 0, 0)
        self.kept = 0  # the index up to which the state machine reported state.db as durable
        self.faulted = ""
        self.metas: dict[int, Meta] = {}  # applied index → what state.db must then say
        self.alive: dict[int, tuple[object, ...]] = {}  # applied index → what then exists
        self.model = State(MemoryStateStore(SimDisk(), 1), ClusterLimits())

    def take(self, mark: Mark) -> None:
        match mark:
            case Intended():
                self.possible.add(mark.promise)
            case Promised():
                self.promised = mark.promise
                self.possible = {mark.promise}
                self.watermark = Watermark(*mark[1:])
            case Applying():
                for entry in mark.entries:
                    self._apply(entry)
            case Kept():
                self.kept = mark.index
            case Faulted():
                self.faulted = mark.message

    def _apply(self, entry: Entry) -> None:
        if (
            entry.index > self.model.applied_index + 1
        ):  # the first entry belongs to the directory itself
            raise AssertionError(f"{entry.index} is applied after {self.model.applied_index}")
        if entry.index == self.model.applied_index + 1:
            Applier(self.model).apply(entry)
            self.metas[entry.index] = self.model.meta()
            self.alive[entry.index] = alive(self.model)
