"""Derives from a workload's progress records (marks) what a node must recover after a crash."""

from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.key_index import is_live
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.store import Meta
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.log_store import Watermark
from dkv_actors.core.messages.entries import Entry
from tests.support.storage_workload.marks import (
    ApplyStarted,
    FatalErrorRaised,
    LogState,
    Mark,
    PersistCompleted,
    PersistStarted,
    StateDurable,
)
from tests.support.stores import MemoryStateStore, SimDisk


def live_data(state: State) -> tuple[object, ...]:
    """Return the keys and leases that exist, the lease of each key, and the next lease expiry."""
    keys = {
        key: latest_version
        for key, latest_version in state.key_index.items()
        if is_live(latest_version)
    }
    return (
        keys,
        dict(state.leases.by_id),
        dict(state.leased_keys.lease_by_key),
        state.leases.next_expiry(),
    )


class History:
    """What the node has acknowledged and applied so far.

    Attributes:
        acknowledged_state: The state of the log after the last completed write.
        allowed_states: That state, and the results of any writes that have started since.
        watermark: The contents of the watermark file after the last completed write.
        durable_index: The index up to which state.db was reported to be durable.
        fatal_error: The message of the error that stopped the node, if any.
        metas: The expected metadata of state.db, by applied index.
        live_data: The expected keys and leases, by applied index.
        model: An in-memory state machine that has applied the same entries.
    """

    def __init__(self) -> None:
        self.acknowledged_state: LogState | None = None
        self.allowed_states: set[LogState] = set()
        self.watermark = Watermark(0, 0, bytes(8), 0, 0)
        self.durable_index = 0
        self.fatal_error = ""
        self.metas: dict[int, Meta] = {}
        self.live_data: dict[int, tuple[object, ...]] = {}
        self.model = State(MemoryStateStore(SimDisk(), 1), StateLimits())

    def record(self, mark: Mark) -> None:
        match mark:
            case PersistStarted():
                self.allowed_states.add(mark.log_state)
            case PersistCompleted():
                self.acknowledged_state = mark.log_state
                self.allowed_states = {mark.log_state}
                self.watermark = mark.watermark
            case ApplyStarted():
                for entry in mark.entries:
                    self._apply(entry)
            case StateDurable():
                self.durable_index = mark.index
            case FatalErrorRaised():
                self.fatal_error = mark.message

    def _apply(self, entry: Entry) -> None:
        if entry.index > self.model.applied_index + 1:
            raise AssertionError(f"{entry.index} is applied after {self.model.applied_index}")
        # After a restart, the node applies entries again that the model has already applied.
        if entry.index == self.model.applied_index + 1:
            Applier(self.model).apply(entry)
            self.metas[entry.index] = self.model.meta()
            self.live_data[entry.index] = live_data(self.model)
