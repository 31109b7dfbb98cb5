"""Reads change nothing: one replica gets every kind of read between its entries, the others get
none, and their states stay equal.

The reads are all operations of the table that are no changes, and the comparison covers every
attribute of the state. So a new read and a new attribute are tested without a line here.
"""

import inspect
from array import array
from collections import deque
from collections.abc import Generator, Iterator, Mapping
from random import Random
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints

import pytest

from dkv.kv.leases import LeasedKeys, Leases
from dkv.kv.sorted_set import SortedSet
from dkv.kv.state import State
from dkv.limits import MS, SECOND, ClusterLimits
from dkv.packing import pack
from dkv.protocol.ops import OPERATIONS, named_arguments, operation
from dkv.protocol.schema import RawOp
from tests.support.random_operations import KEYS, WRITES, RandomOperations
from tests.support.requests import execute_op, leased_put
from tests.support.seeds import seeds
from tests.support.simulator.world import World

READS = tuple(name for name, kind in OPERATIONS.items() if not kind.is_mutation)
TOKENS = {"token", "cursor"}
PAGED = [name for name in READS if TOKENS & named_arguments((name,)).keys()]
ROUNDS = 6
STEPS = 12
# Attributes of the state that may differ between replicas, because no result depends on them.
LOCAL = {
    # They make reads faster, or measure them.
    "get_cache",
    "recorded_changes",
    "budget",
    # What was committed.
    "_committed_meta",
    "_unwritten",
    # Tools.
    "store",
    "validator",
}


def plain(value: Any) -> Any:
    """Return all that an object holds, in a form that can be compared."""
    if isinstance(value, int | bytes | str | NoneType):
        return value
    if isinstance(value, Mapping):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple | deque | set | array):
        return [*map(plain, sorted(value) if isinstance(value, set) else value)]
    if isinstance(value, SortedSet):
        return [each for block in value._blocks for each in block]
    names = set(getattr(value, "__slots__", None) or vars(value)) - LOCAL
    return {name: plain(getattr(value, name)) for name in names}


class Reading(RandomOperations):
    """A cluster in which only the node `reader` is asked anything."""

    def __init__(self, seed: int) -> None:
        self.world = World(seed, limits=ClusterLimits(state_hash_entries=16), traced=False)
        self.world.serve()
        dice = Random(seed)
        self.reader = dice.choice(self.world.names)
        super().__init__(dice, lambda: self.world.nodes[self.reader].state.revision)
        self.answered: set[str] = set()

    def step(self) -> None:
        """Send reads of every kind. Some still wait or run while the next entries are applied."""
        dice = self.rng
        lease = self.rng.randint(1, 3)
        # These have a next page only after much data, so their tokens are made here.
        state = self.world.nodes[self.reader].state
        nonce = state.incarnation.nonce
        row = dice.randint(0, state.last_id)
        self.tokens["leases"].append(dice.choice(KEYS) + nonce)
        self.tokens["space"].append(pack((row, state.last_id, nonce)))
        for name in READS * 3:
            self._read(self.op((name,)))
        attach = [leased_put(key, lease) for key in dice.sample(KEYS, 3)]
        writes = [("grant", lease, 2_000), *attach] if dice.random() < 0.3 else [self.op(WRITES)]
        for op in writes:
            execute_op(self.world, self.reader, op)
        self.world.run(dice.choice((0, 0, 200 * MS)))

    def _read(self, op: RawOp) -> None:
        number = self.world.send(self.reader, op, ttl_ms=1_000)
        self.world.on_outcomes(
            number, 1, lambda told: self._continue(op, told[0].ok, told[0].result)
        )

    def _continue(self, op: RawOp, is_ok: bool, result: Any) -> None:
        """Keep the tokens of a result for later reads, and sometimes ask for the next page."""
        if not is_ok:
            return
        name = op[0]
        fields = named_arguments(op)
        self.answered.add(name)
        if any(fields.get(each) for each in TOKENS):
            self.answered.add(f"{name} continued")
        parts = result if isinstance(result, list | tuple) else ()
        for token in [part for part in parts if isinstance(part, bytes) and part]:
            self.tokens[name].append(token)
            if "token" in fields and self.rng.random() < 0.7:
                self._read(operation(name, **fields | {"token": token}))

    def compare(self) -> None:
        """Wait until the replicas have applied and deleted the same, and compare all they hold."""
        states = [node.state for node in self.world.nodes.values()]
        self.world.run_until(
            lambda: all(
                (s.applied_index, s.purged_id) == (states[0].applied_index, s.compacted_id)
                for s in states
            ),
            60 * SECOND,
        )
        held = []
        for state in states:
            state.records.checksum()  # packs what has changed, as a commit may have done
            held.append(plain(state) | {"versions": state.store.scan(0)})
        differing = {name for name in held[0] for other in held if other[name] != held[0][name]}
        assert not differing, f"seed {self.world.seed}: replicas differ in {sorted(differing)}"


def read_at_one_replica(seed: int) -> set[str]:
    """Check the property with this seed. Returns the kinds of reads that had a result."""
    reading = Reading(seed)
    for number in range(ROUNDS):
        if number % 2:
            assert execute_op(reading.world, reading.reader, ("compact", None, 5)).ok
        for _ in range(STEPS):
            reading.step()
        reading.compare()
    return reading.answered


@pytest.mark.parametrize("seed", seeds(2))
def test_reads_change_nothing(seed: int) -> None:
    # `present` needs a real certificate, and never reaches the state.
    wanted = {*READS, *[f"{name} continued" for name in PAGED]}
    assert wanted - read_at_one_replica(seed) <= {"present"}


def can_be_changed(hint: Any) -> bool:
    if get_origin(hint) in (tuple, Iterator, Generator, UnionType):
        return any(map(can_be_changed, get_args(hint)))
    is_frozen_struct = hasattr(hint, "__struct_config__") and hint.__struct_config__.frozen
    if is_frozen_struct or hasattr(hint, "_fields"):
        return any(map(can_be_changed, get_type_hints(hint).values()))
    return hint not in (int, bool, bytes, str, None, NoneType, ...)


@pytest.mark.parametrize("kind", [State, LeasedKeys, Leases])
def test_the_state_hands_out_only_values_that_cannot_be_changed(kind: type) -> None:
    """mypy checks that the methods return what they say."""
    for name, member in vars(kind).items():
        function = getattr(member, "fget", member)
        if inspect.isfunction(function) and not name.startswith("_"):
            assert not can_be_changed(get_type_hints(function)["return"]), name
