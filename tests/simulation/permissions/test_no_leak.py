"""Two histories that differ only in keys that a name may not read give it the same frames.

The hidden keys differ in their names and values, but not in their lengths. They lie before, between
and after the keys that the name has.

An event tells its place in its revision, and the end of a lease deletes keys in their order. So a
hidden key that may share a lease with visible ones keeps its place among these in both histories
(odd seeds). Otherwise its name is drawn freely (even seeds).
"""

from random import Random

import pytest

from dkv.protocol.schema import RawOp
from tests.simulation.permissions.authenticated_world import ROOT, AuthenticatedWorld
from tests.simulation.permissions.checker import Message, PermissionChecker
from tests.simulation.permissions.request_generator import RequestGenerator
from tests.support.model.generator import KEYS, PREFIXES
from tests.support.model.generator import ROOT as TOP
from tests.support.model.permissions import Identity
from tests.support.outcome import Outcome, parse_outcomes
from tests.support.sizes import seed_ranges

SPY = Identity("spy")
_GAPS = [
    [TOP + name for name in (b"0/1", b"a.1", b"a.2")],
    [TOP + name for name in (b"a01", b"a02", b"b.1")],
    [TOP + b"b01", *KEYS[8:]],
]
_APART = 9  # a lease that no visible key gets
_VALUES = (b"1", b"2", b"7", b"x")  # some can be added to, and compares ask for them
_STEPS = 200


class History:
    """One node. `variant` decides about the names and values of the hidden keys."""

    def __init__(self, seed: int, variant: int) -> None:
        self.world = AuthenticatedWorld(seed, ("n1",))
        self.judge = PermissionChecker(self.world)
        self.frames: list[bytes] = []  # all that the spy is sent
        self._rng = Random(f"hidden {seed} {variant}")
        pools = _GAPS if seed % 2 else [[key for gap in _GAPS for key in gap]]
        count = 6 // len(pools)
        self._names = [key for pool in pools for key in self._rng.sample(pool, count)]
        self.world.serve()
        self.world.connections[SPY.certificate] = self._heard

    def _heard(self, frame: bytes) -> None:
        self.frames.append(frame)
        self.world._reply(frame)

    def ask(self, who: Identity, *ops: RawOp) -> list[Outcome]:
        """A number in place of a key stands for a hidden key."""
        if ops[0][0] in ("put", "delete") and isinstance(ops[0][1], int):
            name, number, *rest = ops[0]
            value = (self._rng.choice(_VALUES),) if name == "put" else ()
            ops = ((name, self._names[number], *value, *rest),)
        told: list[Outcome] = []
        self.judge.send("n1", Message(who, ops), told.extend)
        self.world.run_until(lambda: bool(told))
        return told


def check_no_leak(seed: int) -> None:
    dice = Random(f"leak {seed}")
    one = History(seed, 1)
    other = History(seed, 2)
    questions = RequestGenerator(dice, one.judge.model)

    def ask(who: Identity, *ops: RawOp) -> None:
        questions.heard(ops[0], one.ask(who, *ops)[0])
        other.ask(who, *ops)
        told = [[*parse_outcomes(x.frames[-1])] for x in (one, other) if x.frames]
        assert one.frames == other.frames, f"seed {seed}: {ops} tells {told}"

    ask(ROOT, ("access_grant", SPY.name, PREFIXES[0], True))
    ask(ROOT, ("access_grant", SPY.name, PREFIXES[1], dice.random() < 0.5))
    ask(ROOT, ("grant", _APART, 2_000))
    for _ in range(_STEPS):
        pick = dice.random()
        number = dice.randrange(6)
        lease = dice.choice([0, *(x for x in one.judge.model.ttls if x != _APART)])
        if pick < 0.2:
            ask(ROOT, ("put", number, None, lease if seed % 2 else lease and _APART))
        elif pick < 0.23:
            ask(ROOT, ("delete", number))
        elif pick < 0.33:
            ask(ROOT, ("put", dice.choice(KEYS[:8]), b"1", None, lease))
        elif pick < 0.35:
            ask(
                ROOT,
                dice.choice((("compact", None, 6), ("grant", 1, 2_000), ("grant", _APART, 2_000))),
            )
        elif pick < 0.55:
            ask(SPY, *questions.writes(SPY, several=False))
        else:
            ask(SPY, *questions.reads(SPY))
    assert one.judge.model.snapshots != other.judge.model.snapshots, "the histories do not differ"


@pytest.mark.parametrize("seeds", seed_ranges(2, 10, 200))
def test_hidden_keys_change_no_answer(seeds: range) -> None:
    for seed in seeds:
        check_no_leak(seed)
