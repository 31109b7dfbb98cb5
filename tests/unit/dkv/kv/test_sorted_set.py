"""A sorted set: it always equals a sorted list, whatever is added and removed."""

import gc
from bisect import bisect_right
from itertools import islice
from random import Random

import pytest

from dkv.kv.sorted_set import SortedSet


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("share", [0.3, 0.5, 0.9], ids=["shrinks", "stays", "grows"])
def test_a_sorted_set_holds_the_same_as_a_sorted_list(seed: int, share: float) -> None:
    dice = Random(seed)
    held = sorted(Random(seed).sample(range(1, 100_000), 700))
    found = SortedSet(0)
    found.extend(iter(held))
    for _ in range(1_500):
        value = dice.randrange(1, 100_000)
        if dice.random() < share and value not in held:
            found.add(value)
            held.insert(bisect_right(held, value), value)
        elif held:
            found.remove(held.pop(dice.randrange(len(held))))
        value = dice.choice((0, 100_000, dice.randrange(100_000), *held[:1], *held[-1:]))
        place = bisect_right(held, value)
        assert found.floor(value) == (held[place - 1] if place else None)
        assert [*islice(found.iter_from(value + 1), 5)] == held[place : place + 5]
    assert [*found.iter_from(0)] == held


def test_a_sorted_set_can_become_empty_again() -> None:
    keys = SortedSet(b"")
    assert (list(keys.iter_from(b"")), keys.floor(b"z")) == ([], None)
    for number in range(300):
        keys.add(b"%03d" % number)
    for number in range(300):
        keys.remove(b"%03d" % number)
    assert (list(keys.iter_from(b"")), keys.floor(b"z")) == ([], None)
    keys.add(b"")
    assert list(keys.iter_from(b"")) == [b""]


def test_the_garbage_collector_never_has_many_blocks_to_look_into() -> None:
    values = SortedSet(0)
    thresholds = gc.get_threshold()
    gc.set_threshold(0)  # it does not run by itself
    try:
        values.extend(range(0, 1_000_000, 4))
        for value in range(1, 1_000_000, 128):
            values.add(value)
        assert sum(map(len, filter(gc.is_tracked, values._blocks))) < 60_000
    finally:
        gc.set_threshold(*thresholds)
