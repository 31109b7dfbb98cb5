"""One state machine with a disk in memory, without log and network."""

from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.kv.apply import Applier, EntryResults
from dkv.kv.compaction import compact
from dkv.kv.reads.dispatch import decode_reads, execute_read
from dkv.kv.reads.get import get
from dkv.kv.response import unpack_response
from dkv.kv.state import State
from dkv.kv.steps import Steps, run_to_completion
from dkv.limits import INT_MAX, ClusterLimits
from dkv.messages.entries import (
    NO_CERTIFICATE,
    NO_CHECKSUM,
    EntryKind,
    create_entry,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.packing import pack
from dkv.protocol.ops import Get, operation
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE
from dkv_actors.state_machine.state_check import check_store
from tests.support.stores import MemoryStateStore, SimDisk


class OpResponse(NamedTuple):
    """What came of one operation. `revision` is the store's after the whole request."""

    code: Code
    revision: int
    result: Any
    key_revision: int = 0
    message: str = ""


def unpack_op_responses(packed: bytes) -> list[OpResponse]:
    """Return the answer to each operation of a request."""
    errors, revision, results = unpack_response(packed)
    refused = {error.op_index: error for error in errors}
    answers = []
    for place, result in enumerate(results):
        error = refused.get(place) or refused.get(None)
        if error is None:
            answers.append(OpResponse(Code.OK, revision, result))
        else:
            rest = error.key_revision, error.message
            answers.append(OpResponse(Code(error.code), revision, None, *rest))
    return answers


def _answer(state: State, ops: tuple[RawOp, ...]) -> Steps[bytes]:
    if ops[0][0] == "get" and not any(ops[0][3:]):
        return get(state, tuple(map(Get.from_wire, ops)), NO_CERTIFICATE, INT_MAX)[0]
    return (yield from execute_read(state, decode_reads(pack(ops))[0], NO_CERTIFICATE))


class SteppedRead:
    """A read that a test advances step by step."""

    def __init__(self, state: State, ops: tuple[RawOp, ...]) -> None:
        self._steps = _answer(state, ops)

    def step(self) -> bytes | None:
        """Return the packed answer, or None if another step is needed."""
        try:
            return next(self._steps)
        except StopIteration as end:
            return bytes(end.value)


class Replica:
    def __init__(self, limits: ClusterLimits | None = None, disk: SimDisk | None = None) -> None:
        self.disk = disk or SimDisk()
        self.limits = limits or ClusterLimits()
        self.state = State(MemoryStateStore(self.disk, 1), self.limits)
        self.cluster_time_ms = 0

    def apply_entry(self, kind: int, payload: bytes = b"") -> EntryResults:
        """Apply the next entry."""
        state = self.state
        return Applier(state).apply(
            create_entry(
                state.checksum or NO_CHECKSUM,
                index=state.applied_index + 1,
                term=1,
                kind=kind,
                cluster_time_ms=self.cluster_time_ms,
                wall_ms=1_000 + self.cluster_time_ms,
                payload=payload,
            )
        )

    def request(
        self,
        *ops: RawOp,
        author: str = "anna",
        session: int = 0,
        first: int = 0,
        lowest: int = 1,
    ) -> list[OpResponse]:
        """Apply a request, packed as the gateway packs it."""
        packed = pack_request(author, session, first, lowest, ops)
        outcome = self.apply_entry(EntryKind.COMMANDS, pack_batch("n1", 1, 1, (packed,)))
        (answer,) = outcome.responses
        return unpack_op_responses(answer)

    def execute(self, op: str, place: dict[str, Any] | None = None, **values: Any) -> OpResponse:
        """Apply one operation. `place` has author, session, first and lowest."""
        return self.request(operation(op, **values), **(place or {}))[0]

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> OpResponse:
        return self.execute("put", key=key, value=value, expected=expected)

    def session(self, author: str = "anna") -> int:
        number, _ttl_ms = self.execute("open_session", {"author": author}).result
        assert isinstance(number, int)
        return number

    def read(self, op: str, **values: Any) -> OpResponse:
        """Execute a read, in as many steps as it needs."""
        reading = SteppedRead(self.state, (operation(op, **values),))
        while True:
            packed = reading.step()
            if packed is not None:
                return unpack_op_responses(packed)[0]

    def value(self, key: bytes) -> Any:
        found = self.read("get", key=key).result
        return found and found[0]

    def run_compaction(self) -> int:
        """Run compaction to its end, and return how many versions it deleted."""
        return sum(compact(self.state))

    def restart(self) -> "Replica":
        """Return a replica with what the disk holds. Uncommitted changes are lost."""
        self.disk.lose_unsynced()
        again = Replica(self.limits, self.disk)
        again.scan()
        again.cluster_time_ms = self.cluster_time_ms
        return again

    def scan(self) -> None:
        """Run the startup check, which comes before the first entry and read."""
        run_to_completion(check_store(self.state.store, self.state.keys))
        self.state.mark_loaded()


def create_bootstrapped_replica() -> Replica:
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    return replica
