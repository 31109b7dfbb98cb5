"""After a power cut at any moment the node starts, and has everything that it promised.

The two real stores run under a recorder of their system calls. From its trace, thousands of
directories are created as a power cut could have left them. The real start-up code opens each.

    DKV_SEED=7 DKV_IMAGES=100000 pytest tests/storage/crash
"""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from dkv.messages.messages import StateCommitted
from dkv_actors.storage.sqlite import PAGE_BYTES
from tests.storage.crash.disk import CUTS, Disk
from tests.storage.crash.history import History
from tests.storage.crash.marks import Promised, unpack
from tests.storage.crash.recording import Event, Recording, build_recorder, compiler
from tests.storage.crash.replay import judge_image, take
from tests.storage.crash.workload import WAL_BYTES, Life
from tests.support.sizes import IS_LONG

SEED = int(os.environ.get("DKV_SEED") or 0) or Random().randrange(1, 2**32)
IMAGES = int(os.environ.get("DKV_IMAGES") or (20_000 if IS_LONG else 5_000))
QUICK_IMAGES = 300
CONTROL_IMAGES = 200
DIRECTORIES = 4  # each with its own history, from its own seed
LIVES = 6
GROWTH_IMAGES = 50  # at least, each time that the WAL is made longer
_BEFORE_GROWTH = 6  # the number of a sync at a start after an orderly stop

pytestmark = pytest.mark.skipif(compiler() is None, reason="no C compiler to build the recorder")


@pytest.fixture
def place() -> Iterator[Path]:
    """Create a folder, in memory if possible: the test decides what is durable, not this disk."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as directory:
        yield Path(directory).resolve()


def record(place: Path, seed: int, mode: str) -> list[Event]:
    """Record several runs of one directory, most of them killed in the middle of a turn."""
    recording = Recording(build_recorder(place), place, seed)
    rng = Random(seed)
    for _ in range(LIVES):
        recording.live(mode, kill_sync=rng.randint(1, 80))
    return recording.events()


def moments(events: list[Event], seed: int, images: int) -> list[int]:
    """Choose the events after which the power is cut. A third are any events, a third are promises,
    and a third are the first promises after a start, because these cover what an earlier run has
    written."""
    rng = Random(seed)
    promised = []
    first = []
    fresh = True
    for number, event in enumerate(events):
        fresh |= event.name == "lock"
        if (event.kind, event.name) == ("W", "marks") and type(unpack(event.content)) is Promised:
            promised.append(number)
            first += [number] * fresh
            fresh = False
    return sorted(rng.choice((range(len(events)), promised, first)[n % 3]) for n in range(images))


def growths(events: list[Event]) -> list[range]:
    """Return, for each start that made the log's WAL longer, the events in which it did so."""
    found = []
    began = 0
    for number, event in enumerate(events):
        if event.name == "log.db" and event.kind == "S":  # the checkpoint before it
            began = number
        elif event.name == "marks" and began:
            if number - began > WAL_BYTES // PAGE_BYTES:
                found.append(range(began, number))
            began = 0
    return found


def judge(events: list[Event], place: Path, seed: int, cuts: list[int]) -> list[str]:
    """Cut the power after each of these events, and return what was wrong afterwards."""
    disk = Disk()
    history = History()
    wrong = []
    at = 0
    for number, moment in enumerate(cuts):
        for event in events[at : moment + 1]:
            take(event, disk, history)
        at = moment + 1
        how = CUTS[number % len(CUTS)]
        found = judge_image(place / "image", disk, history, how, Random(f"{seed}/{number}"))
        if found:
            wrong.append(f"seed {seed}, after event {moment} ({how}): {found}")
    return wrong


@pytest.mark.parametrize(
    ("directory", "images"),
    [
        (DIRECTORIES, QUICK_IMAGES),
        *(
            pytest.param(
                n, -(-IMAGES // DIRECTORIES), marks=(pytest.mark.slow, pytest.mark.scalable)
            )
            for n in range(DIRECTORIES)
        ),
    ],
)
def test_a_node_has_all_that_it_promised_after_a_power_cut(
    place: Path, directory: int, images: int
) -> None:
    seed = SEED + directory
    events = record(place, seed, "full")
    wrong = judge(events, place, seed, moments(events, seed, images))
    assert not wrong, f"{len(wrong)} of {images} images:\n" + "\n".join(wrong[:10])


@pytest.mark.slow
def test_a_power_cut_while_the_wal_is_prepared_loses_nothing(place: Path) -> None:
    recording = Recording(build_recorder(place), place, SEED)
    assert recording.live()
    assert not recording.live(kill_sync=_BEFORE_GROWTH)  # after an orderly stop
    assert recording.live()  # after a kill
    assert recording.live()  # after an orderly stop
    events = recording.events()
    found = growths(events)
    assert len(found) == 3
    cuts = [number for growth in found for number in growth[:: len(growth) // GROWTH_IMAGES]]
    wrong = judge(events, place, SEED, cuts)
    assert not wrong, f"{len(wrong)} of {len(cuts)} images:\n" + "\n".join(wrong[:10])


@pytest.mark.slow
def test_the_recorder_notices_losses_if_commits_do_not_sync(place: Path) -> None:
    events = record(place, SEED, "normal")
    wrong = judge(events, place, SEED, moments(events, SEED, CONTROL_IMAGES))
    assert any("promised" in words or "acknowledged" in words for words in wrong), f"seed {SEED}"


def test_a_commit_is_reported_although_the_store_has_noticed_its_end_first(place: Path) -> None:
    life = Life(place, 1, 1, "full")
    life.begin()
    while (index := life.machine._commits.in_flight_index) is None:
        life.turn()
    life.table.poll_commit(
        wait=True
    )  # as compaction does, before it deletes a version of that commit
    life.machine_turn(StateCommitted())
    assert life.durable == index
    life.live()
