"""A single state machine on an in-memory disk, without Raft or a network.

Long reads are generators (`Steps`) that a node interleaves with other work. A session deduplicates
a client's retries.
"""

from typing import Any, NamedTuple

from msgspec.msgpack import encode

from dkv._errors import Code
from dkv._limits import INT_MAX
from dkv._packing import pack
from dkv._protocol.ops import Get, operation, operation_name
from dkv._protocol.schema import RawOp
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.apply import Applier, EntryResults
from dkv_actors.core.kv.compaction import compact
from dkv_actors.core.kv.reads.dispatch import decode_reads, execute_read
from dkv_actors.core.kv.reads.get import get
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import Steps, run_to_completion
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.entries import NO_CHECKSUM, EntryKind, create_entry, pack_bootstrapped
from dkv_actors.core.messages.payloads import (
    TRUSTED_CALLER,
    Caller,
    Request,
    pack_batch,
    pack_request,
)
from dkv_actors.state_machine.state_check import load_state
from tests.support.stores import MemoryStateStore, SimDisk


class OpResponse(NamedTuple):
    """The response to one operation. `revision` is the store's revision after the whole request."""

    code: Code
    revision: int
    result: Any
    mod_revision: int = 0
    message: str = ""


def unpack_op_responses(packed: bytes) -> list[OpResponse]:
    """Split a request's packed response into one response per operation."""
    errors, revision, results = unpack_response(packed)
    errors_by_index = {error.op_index: error for error in errors}
    responses = []
    for index, result in enumerate(results):
        error = errors_by_index.get(index) or errors_by_index.get(None)
        if error is None:
            responses.append(OpResponse(Code.OK, revision, result))
        else:
            responses.append(
                OpResponse(Code(error.code), revision, None, error.mod_revision, error.message)
            )
    return responses


def _execute_reads(state: State, ops: tuple[RawOp, ...]) -> Steps[bytes]:
    if ops[0][0] == "get" and not Get.from_wire(ops[0]).revision:
        # Gets of the current revision have a fast path.
        return get(state, tuple(map(Get.from_wire, ops)), TRUSTED_CALLER, INT_MAX)[0]
    return (yield from execute_read(state, decode_reads(pack(ops))[0], TRUSTED_CALLER))


class SteppedRead:
    """A read that a test advances step by step."""

    def __init__(self, state: State, ops: tuple[RawOp, ...]) -> None:
        self._steps = _execute_reads(state, ops)

    def step(self) -> bytes | None:
        """Return the packed response, or None if another step is needed."""
        try:
            return next(self._steps)
        except StopIteration as stop:
            return bytes(stop.value)


class Replica:
    """A state machine to which a test applies entries directly."""

    def __init__(self, limits: StateLimits | None = None, disk: SimDisk | None = None) -> None:
        self.disk = disk or SimDisk()
        self.limits = limits or StateLimits()
        self.state = State(MemoryStateStore(self.disk, 1), self.limits)
        self.cluster_time_ms = 0  # The next entry's timestamp, by which leases expire.
        self.term = 1
        self.quota = 0  # What the leader would record in the next entry.

    def apply_entry(self, kind: int, payload: bytes = b"") -> EntryResults:
        """Apply the next entry."""
        state = self.state
        return Applier(state).apply(
            create_entry(
                state.checksum or NO_CHECKSUM,
                index=state.applied_index + 1,
                term=self.term,
                kind=kind,
                cluster_time_ms=self.cluster_time_ms,
                timestamp_ms=1_000 + self.cluster_time_ms,
                payload=payload,
            )
        )

    def request(
        self,
        *ops: RawOp,
        author: str = "anna",
        session: int = 0,
        first_sequence: int = 0,
        lowest_sequence: int = 1,
    ) -> list[OpResponse]:
        """Apply a request, packed as a node packs it for the log.

        `first_sequence` is the session's sequence number for the first operation, and
        `lowest_sequence` is the lowest sequence number for which the client still awaits a
        response.
        """
        # The author is a writer, unless it must be an admin to compact.
        role = "admin" if "compact" in map(operation_name, ops) else "writer"
        caller = TRUSTED_CALLER if author == TRUSTED_CALLER.name else Caller(author, role)
        packed = pack_request(author, session, first_sequence, lowest_sequence, ops, caller)
        outcome = self.apply_entry(
            EntryKind.COMMANDS, pack_batch("n1", 1, 1, (packed,), self.quota)
        )
        (response,) = outcome.responses
        return unpack_op_responses(response)

    def execute(
        self, op: str, header: dict[str, Any] | None = None, **arguments: Any
    ) -> OpResponse:
        """Apply one operation. `header` holds keyword arguments for `request`."""
        return self.request(operation(op, **arguments), **(header or {}))[0]

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> OpResponse:
        return self.execute("put", key=key, value=value, expected=expected)

    def session(self, author: str = "anna") -> int:
        """Open a session and return its id."""
        session_id, _ttl_ms = self.execute("open_session", {"author": author}).result
        assert isinstance(session_id, int)
        return session_id

    def read(self, op: str, **arguments: Any) -> OpResponse:
        """Execute a read, in as many steps as it needs."""
        stepped_read = SteppedRead(self.state, (operation(op, **arguments),))
        while True:
            packed = stepped_read.step()
            if packed is not None:
                return unpack_op_responses(packed)[0]

    def value(self, key: bytes) -> Any:
        """Return a key's value, or None if the key does not exist."""
        item = self.read("get", key=key).result
        return item and item[0]

    def run_compaction(self) -> int:
        """Run compaction to completion, and return the number of deleted versions."""
        return sum(compact(self.state))

    def restart(self) -> Replica:
        """Return a replica with what the disk holds. Uncommitted changes are lost."""
        self.disk.lose_unsynced()
        replica = Replica(self.limits, self.disk)
        replica.scan()
        replica.cluster_time_ms = self.cluster_time_ms
        return replica

    def scan(self) -> None:
        """Verify and index the store, as a node does at startup before it serves anything."""
        run_to_completion(load_state(self.state))


def create_bootstrapped_replica(limits: StateLimits | None = None, nonce: bytes = b"") -> Replica:
    """Return a replica that is bootstrapped at the current release's feature level."""
    replica = Replica(limits)
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level, nonce))
    return replica


def write_as(replica: Replica, caller: Caller, *ops: RawOp) -> list[OpResponse]:
    """Apply a request without a session, with the identity and permissions of `caller`."""
    # The zeros are the session id and the three fields with which a session detects retries.
    request = encode(Request(caller.name, 0, 0, 0, b"", ops, caller.credentials))
    outcome = replica.apply_entry(EntryKind.COMMANDS, pack_batch("n1", 1, 1, (request,)))
    (response,) = outcome.responses
    return unpack_op_responses(response)
