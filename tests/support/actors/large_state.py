"""A workload that takes a state machine with many keys through all of its long-running work.

A test counts the work of each turn, and a benchmark measures its time.

The BOOTSTRAPPED entry sets a new cluster's feature level.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from threading import Event
from typing import Any

from msgspec.structs import astuple

from dkv._limits import INT_MAX, MAX_IMPLICIT_KEYS, MAX_LEASE_ID, MAX_NAME_BYTES, NEVER_US
from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv._protocol.results import BackupMetadata, LeasesResult, ungroup_leases
from dkv._protocol.schema import RawOp
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.state import State
from dkv_actors.core.limits import MAX_SHORT_LEASE_TTL_MS, StateLimits
from dkv_actors.core.messages.address import Instant, Outbox
from dkv_actors.core.messages.entries import EntryKind, create_entry, pack_bootstrapped
from dkv_actors.core.messages.messages import (
    Apply,
    ChunkRead,
    ChunkRequest,
    ClientRead,
    InstallSnapshot,
    Read,
    ReadChunk,
    ReadResponse,
    StateCommitted,
    Stop,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, pack_batch, pack_request
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.actors.replica import unpack_op_responses

# Calls a function, and returns its cost in any unit.
Meter = Callable[[Callable[[], object]], int]


class MeteredStateMachine:
    """A state machine on real files, which appends the cost of each turn to `costs`."""

    def __init__(self, directory: Path, meter: Meter, costs: list[int], cleanup: ExitStack) -> None:
        self._committed = Event()
        self._meter = meter
        self.costs = costs
        data_directory = DataDirectory(directory, wake=self._committed.set)
        cleanup.callback(data_directory.close)
        state = State(data_directory.state_store(7), StateLimits())
        self.machine = StateMachine(state, data_directory, "n1", 1, Counters())
        self.now_us = 1
        self.run()

    def run_turn(self, *messages: Any) -> list[Any]:
        outbox: Outbox = []
        now = Instant(self.now_us, 0)
        cost = self._meter(lambda: outbox.extend(self.machine.handle(list(messages), now)))
        self.costs.append(cost)
        return [msg for _destination, msg in outbox]

    def run(self, *messages: Any) -> list[Any]:
        """Run turns until the actor is idle, and return all messages that it has sent."""
        outbox = self.run_turn(*messages)
        commits = self.machine._commits
        # Commits to disk run in the background. `deadline` is when the actor wants its next turn: 0
        # for immediately, and `NEVER_US` if it is idle.
        while commits.in_flight_index or self.machine.deadline != NEVER_US:
            if self.machine.deadline and (commits.in_flight_index or not commits.has_capacity):
                self._committed.wait(0.01)
            self._committed.clear()
            if self.machine.deadline != NEVER_US:
                self.now_us = max(self.now_us, self.machine.deadline)
            outbox += self.run_turn(StateCommitted())
        return outbox

    def apply_entry(self, kind: EntryKind, payload: bytes, cluster_time_ms: int = 0) -> None:
        state = self.machine._runner.state
        entry = create_entry(
            state.checksum,
            index=state.applied_index + 1,
            term=1,
            kind=kind,
            cluster_time_ms=cluster_time_ms,
            timestamp_ms=0,
            payload=payload,
        )
        self.run(Apply((entry,)))

    def write(self, *ops: RawOp, author: str = "") -> None:
        self.apply_entry(
            EntryKind.COMMANDS, pack_batch("n1", 1, 1, (pack_request(author, 0, 0, 0, ops),))
        )

    def read(self, name: str, caller: Caller = TRUSTED_CALLER, **fields: Any) -> Any:
        read = ClientRead(b"client", NEVER_US, pack([operation(name, **fields)]), caller)
        outbox = self.run(Read(1, 0, (read,)))
        (read_response,) = [msg for msg in outbox if isinstance(msg, ReadResponse)]
        return unpack_op_responses(read_response.responses[0])[0].result

    def count_keys(self, **fields: Any) -> int:
        _items, count, *_ = self.read("list", count_only=True, **fields)
        return int(count)

    def receive_snapshot(self, sender: MeteredStateMachine) -> None:
        outbox = self.run(InstallSnapshot(1, sender.machine._runner.state.applied_index))
        while requests := [msg for msg in outbox if isinstance(msg, ChunkRequest)]:
            responses = sender.run(ReadChunk("n2", b"", *astuple(requests[0])))
            outbox = self.run(*[msg.chunk for msg in responses if isinstance(msg, ChunkRead)])


class _Phases:
    """Groups the costs of turns by the phase of a workload."""

    def __init__(self) -> None:
        self.costs: list[int] = []
        self.costs_by_phase: dict[str, list[int]] = {}

    @contextmanager
    def measure(self, phase: str) -> Iterator[None]:
        self.costs.clear()
        yield
        self.costs_by_phase[phase] = self.costs.copy()


def measure_turns(
    key_count: int, directory: Path, meter: Meter, cleanup: ExitStack
) -> dict[str, list[int]]:
    """Run the workload, and return the cost of each turn, by phase.

    Args:
        key_count: The size of the state: a multiple of 1,000, and at least 32,000.
        directory: Where to create the data directories.
        meter: Measures one turn.
        cleanup: Receives the callbacks that close the data directories.
    """
    rng = Random(1)
    phases = _Phases()
    costs = phases.costs
    measure = phases.measure
    leader = MeteredStateMachine(directory / "n1", meter, costs, cleanup)
    follower = MeteredStateMachine(directory / "n2", meter, costs, cleanup)
    with measure("puts"):
        leader.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
        for _ in range(key_count // 1_000):
            leader.write(*[("put", b"k" + rng.randbytes(12), bytes(32)) for _ in range(1_000)])
    with measure("a count"):
        assert leader.count_keys() == key_count
    with measure("a count at the first revision"):
        assert leader.count_keys(start=b"k", end=b"l", revision=2) == 1
    with measure("a list with the total count"):
        _items, _count, _token, total, *_ = leader.read("list", limit=10_000, total=True)
        assert total == key_count
    with measure("a snapshot"):
        follower.receive_snapshot(leader)
    with measure("lease expiry"):
        leader.write(("lease_grant", 1, 2_000))
        keys = [b"l%d" % number for number in range(MAX_IMPLICIT_KEYS)]
        leader.write(*[operation("put", key=key, value=b"", lease=1) for key in keys])
        leader.apply_entry(EntryKind.EXPIRE, b"", cluster_time_ms=2_000)
    with measure("entries that delete 4,000 keys each"):
        for _ in range(8):
            leader.write(*[operation("delete_range", start=b"k", limit=1_000)] * 4)
    with measure("a snapshot that replaces a large state"):
        follower.receive_snapshot(leader)
        assert follower.count_keys() == key_count - 32_000
    with measure("compaction"):
        leader.write(operation("compact"))
    leader.run_turn(Stop())
    follower.run_turn(Stop())
    with measure("a restart"):
        # The stopped instance holds its directory lock until the cleanup.
        (directory / "n1" / "lock").unlink()
        restarted_leader = MeteredStateMachine(directory / "n1", meter, costs, cleanup)
        assert restarted_leader.count_keys() == key_count - 32_000
    restarted_leader.run_turn(Stop())
    return phases.costs_by_phase


def measure_lease_turns(
    lease_count: int, directory: Path, meter: Meter, cleanup: ExitStack
) -> dict[str, list[int]]:
    """Like `measure_turns`, for leases that have one key each and an owner with the longest name.

    `lease_count` is a multiple of 500.
    """
    rng = Random(1)
    phases = _Phases()
    leader = MeteredStateMachine(directory / "n1", meter, phases.costs, cleanup)
    follower = MeteredStateMachine(directory / "n2", meter, phases.costs, cleanup)
    with phases.measure("lease grants"):
        leader.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
        for _ in range(lease_count // 500):
            leases = [rng.randint(1, MAX_LEASE_ID) for _ in range(500)]
            grants = [("lease_grant", lease, MAX_SHORT_LEASE_TTL_MS) for lease in leases]
            puts = [operation("put", key=b"%x" % lease, value=b"", lease=lease) for lease in leases]
            leader.write(*grants, *puts, author="a" * MAX_NAME_BYTES)
        assert leader.count_keys() == lease_count
    with phases.measure("a page of leases"):
        leader.read("leases")
    with phases.measure("a page of hidden leases"):
        leader.write(("access_role_grant", "@web", b"web/", b"web0", True))
        assert not LeasesResult.from_wire(leader.read("leases", Caller("web"))).leases
    with phases.measure("the start of a backup"):
        _versions, _last_id, metadata = leader.read("snapshot")
        assert len(ungroup_leases(BackupMetadata.from_wire(metadata).leases)) == lease_count
        # More would not cross a slow link before the connection's heartbeat times out.
        assert len(pack(metadata)) < 16 * lease_count
    leader.read("snapshot", revision=1, after=INT_MAX - 1)  # This ends the backup.
    sender_costs: list[int] = []
    leader.costs = sender_costs
    with phases.measure("receiving a snapshot of leases"):
        follower.receive_snapshot(leader)
        assert follower.count_keys() == lease_count
    phases.costs_by_phase["sending a snapshot of leases"] = sender_costs
    leader.costs = phases.costs
    with phases.measure("mass expiry"):
        while leader.machine.status().leases:
            leader.apply_entry(EntryKind.EXPIRE, b"", cluster_time_ms=MAX_SHORT_LEASE_TTL_MS)
        assert leader.count_keys() == 0
    leader.run_turn(Stop())
    follower.run_turn(Stop())
    return phases.costs_by_phase
