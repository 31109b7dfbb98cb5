"""A node with a damaged data directory starts with all that it had acknowledged, or refuses.

The directories come from real stores and actors. Then bits are flipped, pages zeroed, swapped or
replaced by older ones, and files cut off, deleted or replaced by older copies. What the node serves
is compared with what was written. A loss must be noticed by the start or by the leader's first
letter. A failure prints the number of its variant:

    DKV_SEED=71 pytest tests/storage/corruption
"""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from tests.storage.contract.steps import directory
from tests.storage.corruption.damage import damage
from tests.storage.corruption.opening import REFUSED, REFUSED_BY_MATCH, STARTED, Wrong, verdict
from tests.storage.corruption.origin import KINDS, Files, Origin, make
from tests.support.sizes import seed_ranges

LIVES = 8  # per kind
CONTROLS = 100
REASONS = {"STORAGE_FAULT", "WRONG_DIRECTORY", "NEWER_NEEDED", "DISK_UNWRITABLE", "MISCONFIGURED"}


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    with directory() as found:
        yield found


@pytest.fixture(scope="module")
def origins(place: Path) -> list[Origin]:
    return [make(place, seed, kind) for seed in range(1, LIVES + 1) for kind in KINDS]


def variant(origins: list[Origin], number: int) -> tuple[Origin, str, Files]:
    dice = Random(f"corruption {number}")
    origin = dice.choice(origins)
    return origin, *damage(origin, dice)


@pytest.mark.parametrize("numbers", seed_ranges(quick=400, slow=3_000, long=20_000))
def test_a_damaged_directory_starts_with_everything_or_is_refused(
    place: Path, origins: list[Origin], numbers: range
) -> None:
    found: Counter[str] = Counter()
    for number in numbers:
        origin, done, files = variant(origins, number)
        try:
            how, words = verdict(place, origin, files)
        except Exception as error:
            raise AssertionError(f"DKV_SEED={number}: {origin.name}, {done}") from error
        assert how == STARTED or words.split(":")[0] in REASONS, (number, done, words)
        found[how] += 1
    print(f"\n{len(numbers)} damaged directories: {dict(found)}")
    if len(numbers) > 1:  # the damage is real, but not always fatal
        assert min(found[STARTED], found[REFUSED]) > len(numbers) // 5
        assert found[REFUSED_BY_MATCH] > len(numbers) // 100


def test_an_undamaged_directory_starts(place: Path, origins: list[Origin]) -> None:
    for number in range(CONTROLS):
        origin = origins[number % len(origins)]
        assert verdict(place, origin, origin.files) == (STARTED, "")


# -- the test notices what is wrong ----------------------------------------------------------------
def test_the_check_notices_wrong_values(place: Path, origins: list[Origin]) -> None:
    """The directory of another node is intact, but not what this node had promised."""
    one, *_, other = sorted(origins[:: len(KINDS)], key=lambda origin: origin.handed)
    with pytest.raises(Wrong):
        verdict(place, one, other.files)


def test_the_check_notices_a_forgotten_promise(place: Path, origins: list[Origin]) -> None:
    """All files are older, and the leader has heard of nothing: it stands for one that forgot to
    say so."""
    origin = origins[0]
    promised = origin.history.promised
    assert promised is not None
    assert verdict(place, origin, origin.older)[0] == REFUSED_BY_MATCH
    origin.history.promised = promised._replace(index=0)
    try:
        with pytest.raises(Wrong, match="does not tell"):
            verdict(place, origin, origin.older)
    finally:
        origin.history.promised = promised
