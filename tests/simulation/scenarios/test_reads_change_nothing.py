"""Tests that reads have no side effects on the replicated state.

One replica serves every kind of read while the others serve none, and their states must stay equal.
The reads come from `OPERATIONS` and the comparison covers every attribute of the state, so new
operations and attributes are tested automatically.
"""

import inspect
from array import array
from collections import deque
from collections.abc import Generator, Iterator, Mapping
from enum import EnumType
from random import Random
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints

import pytest

from dkv._limits import MS, SECOND
from dkv._packing import pack
from dkv._protocol.ops import OPERATIONS, named_arguments, operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.leases import LeasedKeys, Leases
from dkv_actors.core.kv.sorted_set import SortedSet
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import Steps
from dkv_actors.core.limits import StateLimits
from dkv_actors.state_machine.compactor import BACKUP_TIMEOUT_US
from tests.support.protocol.random_operations import KEYS, WRITES, RandomOperations
from tests.support.protocol.requests import execute_op, leased_put
from tests.support.seeds import seeds
from tests.support.simulator.world import World

READS = tuple(name for name, kind in OPERATIONS.items() if not kind.is_mutation)
TOKEN_FIELDS = {"token", "cursor"}
PAGINATED_READS = [name for name in READS if TOKEN_FIELDS & named_arguments((name,)).keys()]
ROUNDS = 6
STEPS = 12
# Attributes of the state that may differ between replicas, because no result depends on them.
LOCAL_ATTRIBUTES = {
    # Caches and work accounting.
    "cache",
    "recorded_changes",
    "budget",
    "_probe",
    # Progress of the commits to state.db.
    "_committed_meta",
    "_unwritten",
    # Collaborators that are not part of the state.
    "store",
    "validator",
}


def to_comparable(value: Any) -> Any:
    """Convert an object recursively to lists and dicts that can be compared."""
    if isinstance(value, int | bytes | str | NoneType):
        return value
    if isinstance(value, Mapping):
        return {key: to_comparable(item) for key, item in value.items()}
    if isinstance(value, list | tuple | deque | set | array):
        return [*map(to_comparable, sorted(value) if isinstance(value, set) else value)]
    if isinstance(value, SortedSet):
        return [item for block in value._blocks for item in block]
    names = set(getattr(value, "__slots__", None) or vars(value)) - LOCAL_ATTRIBUTES
    return {name: to_comparable(getattr(value, name)) for name in names}


class ReadWorkload(RandomOperations):
    """Sends random operations to a cluster, all through the node `reader`."""

    def __init__(self, seed: int) -> None:
        # Compare state hashes every 16 entries. `traced=False` skips hashing the messages.
        self.world = World(seed, limits=StateLimits(state_hash_entries=16), traced=False)
        self.world.serve()
        rng = Random(seed)
        self.reader = rng.choice(self.world.names)
        super().__init__(rng, lambda: self.world.nodes[self.reader].state.revision)
        self.successful_reads: set[str] = set()

    def step(self) -> None:
        """Send reads of every kind. Some still wait or run while the next entries are applied."""
        rng = self.rng
        lease = self.rng.randint(1, 3)
        # `leases`, `changes` and `space` (disk usage by prefix) paginate only with a lot of data,
        # so construct their page tokens here.
        state = self.world.nodes[self.reader].state
        # Every token includes the cluster's nonce.
        nonce = state.incarnation.nonce
        version_id = rng.randint(0, state.last_id)
        self.tokens["leases"].append(rng.choice(KEYS) + nonce)
        self.tokens["space"].append(pack((version_id, state.last_id, nonce)))
        token = pack((rng.choice(KEYS), nonce, version_id, rng.random() < 0.5))
        self._read(operation("changes", through=state.revision, author="insecure", token=token))
        for name in READS * 3:
            self._read(self.op((name,)))
        leased_puts = [leased_put(key, lease) for key in rng.sample(KEYS, 3)]
        writes = (
            [("lease_grant", lease, 2_000), *leased_puts]
            if rng.random() < 0.3
            else [self.op(WRITES)]
        )
        for op in writes:
            execute_op(self.world, self.reader, op)
        self.world.run(rng.choice((0, 0, 200 * MS)))

    def _read(self, op: RawOp) -> None:
        request_id = self.world.send(self.reader, op, ttl_ms=1_000)
        self.world.on_outcomes(
            request_id,
            1,
            lambda outcomes: self._handle_result(op, outcomes[0].ok, outcomes[0].result),
        )

    def _handle_result(self, op: RawOp, is_ok: bool, result: Any) -> None:
        """Save a result's tokens for later reads, and sometimes request the next page."""
        if not is_ok:
            return
        name = op[0]
        fields = named_arguments(op)
        self.successful_reads.add(name)
        if any(fields.get(field) for field in TOKEN_FIELDS):
            self.successful_reads.add(f"{name} continued")
        parts = result if isinstance(result, list | tuple) else ()
        for token in [part for part in parts if isinstance(part, bytes) and part]:
            self.tokens[name].append(token)
            if "token" in fields and self.rng.random() < 0.7:
                self._read(operation(name, **fields | {"token": token}))

    def compare(self) -> None:
        """Wait until the replicas have applied and purged equally far, then compare them."""
        states = [node.state for node in self.world.nodes.values()]
        # Compacted versions are deleted in the background. `purged_id` tracks the progress.
        self.world.run_until(
            lambda: all(
                (state.applied_index, state.purged_id)
                == (states[0].applied_index, state.compacted_id)
                for state in states
            ),
            BACKUP_TIMEOUT_US + 60 * SECOND,  # An abandoned backup postpones purging.
        )
        contents = []
        for state in states:
            # Records (sessions, leases and access rules) are serialized lazily, for example at a
            # commit. Computing their checksum forces this, so that commit timing does not matter.
            state.records.checksum()
            contents.append(to_comparable(state) | {"versions": state.store.scan(0)})
        differing = {
            name for name in contents[0] for other in contents if other[name] != contents[0][name]
        }
        assert not differing, f"seed {self.world.seed}: replicas differ in {sorted(differing)}"


def read_at_one_replica(seed: int) -> set[str]:
    """Run the workload, and return the kinds of reads that succeeded."""
    workload = ReadWorkload(seed)
    for number in range(ROUNDS):
        if number % 2:
            # Compact all but the last five revisions.
            assert execute_op(workload.world, workload.reader, ("compact", None, 5)).ok
        for _ in range(STEPS):
            workload.step()
        workload.compare()
    return workload.successful_reads


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_reads_change_nothing(seed: int) -> None:
    # `authenticate` authenticates a client. It needs a real certificate, and never reads the state.
    expected = {*READS, *[f"{name} continued" for name in PAGINATED_READS]}
    assert expected - read_at_one_replica(seed) <= {"authenticate"}


def is_mutable(hint: Any) -> bool:
    if get_origin(hint) in (tuple, frozenset, Iterator, Generator, Steps, UnionType):
        return any(map(is_mutable, get_args(hint)))
    is_frozen_struct = hasattr(hint, "__struct_config__") and hint.__struct_config__.frozen
    if is_frozen_struct or hasattr(hint, "_fields"):
        return any(map(is_mutable, get_type_hints(hint).values()))
    return not isinstance(hint, EnumType) and hint not in (
        int,
        bool,
        bytes,
        str,
        None,
        NoneType,
        ...,
    )


@pytest.mark.parametrize("kind", [State, LeasedKeys, Leases])
def test_state_returns_only_immutable_values(kind: type) -> None:
    """Checking the annotations is enough, because mypy verifies them."""
    for name, member in vars(kind).items():
        function = getattr(member, "fget", member)
        if inspect.isfunction(function) and not name.startswith("_"):
            assert not is_mutable(get_type_hints(function)["return"]), name
