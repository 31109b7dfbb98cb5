"""After a power cut at any point, a node restarts with everything that it has acknowledged.

The real stores run while their system calls are traced. The trace is used to build thousands of
crash images: directories as a power cut could have left them. The real startup code then opens each
image. A failure prints its seed:

    DKV_SEED=7 pytest --suite nightly tests/storage/crash
"""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from dkv_actors.core.messages.messages import StateCommitted
from dkv_actors.runtime.storage.sqlite import PAGE_BYTES
from tests.storage.crash.disk import CRASH_MODES, Disk
from tests.storage.crash.recording import Event, EventKind, Recording, build_recorder
from tests.storage.crash.replay import check_crash_image, replay_event
from tests.support.external.c_compiler import NEEDS_PRELOAD
from tests.support.host.scratch import scratch_directory
from tests.support.seeds import fresh_seeds
from tests.support.storage_workload.history import History
from tests.support.storage_workload.marks import PersistCompleted, unpack
from tests.support.storage_workload.workload import WAL_BYTES, Workload

SEED = 1
CONTROL_IMAGES = 200  # For the negative control, in which syncing is disabled.
RUNS_PER_DIRECTORY = 6
MIN_IMAGES_PER_PREALLOCATION = 50
# At startup, a node preallocates the WAL of log.db. After a clean shutdown, this is the number of
# the sync call that precedes the preallocation.
_SYNC_BEFORE_PREALLOCATION = 6

pytestmark = [*NEEDS_PRELOAD, pytest.mark.ci]


@pytest.fixture
def scratch() -> Iterator[Path]:
    with scratch_directory() as directory:
        yield directory


def record_runs(scratch: Path, seed: int, mode: str) -> list[Event]:
    """Record several runs on one directory, most of which are killed during a write."""
    recording = Recording(build_recorder(scratch), scratch, seed)
    rng = Random(seed)
    for _ in range(RUNS_PER_DIRECTORY):
        # `kill_sync=N` kills the process at its Nth sync call. `mode` is normally "concurrent".
        # With "unsynced", log commits are not synced.
        recording.run(mode, kill_sync=rng.randint(1, 80))
    return recording.events()


def choose_crash_points(events: list[Event], seed: int, images: int) -> list[int]:
    """Choose the events after which the power is cut.

    A third are arbitrary events and a third are acknowledgements. The rest are the first
    acknowledgements after a restart, which cover data that the previous run wrote.
    """
    rng = Random(seed)
    acks = []
    first_acks = []
    just_started = True
    for number, event in enumerate(events):
        # A node opens its lock file first.
        just_started |= event.name == "lock"
        if (event.kind, event.name) == (EventKind.WRITE, "marks") and type(
            unpack(event.content)
        ) is PersistCompleted:
            acks.append(number)
            if just_started:
                first_acks.append(number)
            just_started = False
    return sorted(rng.choice((range(len(events)), acks, first_acks)[n % 3]) for n in range(images))


def find_wal_preallocations(events: list[Event]) -> list[range]:
    """Return the ranges of events in which a startup extended the WAL of log.db."""
    spans = []
    start = 0
    for number, event in enumerate(events):
        if (
            event.name == "log.db" and event.kind == EventKind.SYNC
        ):  # A checkpoint precedes the preallocation.
            start = number
        elif event.name == "marks" and start:
            if number - start > WAL_BYTES // PAGE_BYTES:
                spans.append(range(start, number))
            start = 0
    return spans


def check_crash_points(
    events: list[Event], scratch: Path, seed: int, crash_points: list[int]
) -> list[str]:
    """Cut the power after each of these events, and return all recovery problems."""
    disk = Disk()
    history = History()
    problems = []
    offset = 0
    for number, crash_point in enumerate(crash_points):
        for event in events[offset : crash_point + 1]:
            replay_event(event, disk, history)
        offset = crash_point + 1
        # The crash mode determines which unsynced writes survive.
        crash_mode = CRASH_MODES[number % len(CRASH_MODES)]
        problem = check_crash_image(
            scratch / "image", disk, history, crash_mode, Random(f"{seed}/{number}")
        )
        if problem:
            problems.append(f"seed {seed}, after event {crash_point} ({crash_mode}): {problem}")
    return problems


@pytest.mark.parametrize(
    ("seed", "images"),
    [
        (SEED, 300),
        *(
            pytest.param(seed, 5_000, id=f"fresh {number}", marks=pytest.mark.nightly)
            for number, seed in enumerate(fresh_seeds(4), 1)
        ),
    ],
)
def test_acknowledged_data_survives_power_cut(scratch: Path, seed: int, images: int) -> None:
    events = record_runs(scratch, seed, "concurrent")
    problems = check_crash_points(events, scratch, seed, choose_crash_points(events, seed, images))
    assert not problems, f"{len(problems)} of {images} images:\n" + "\n".join(problems[:10])


def test_power_cut_during_wal_preallocation_loses_nothing(scratch: Path) -> None:
    recording = Recording(build_recorder(scratch), scratch, SEED)
    assert recording.run()
    assert not recording.run(kill_sync=_SYNC_BEFORE_PREALLOCATION)  # Follows a clean shutdown.
    assert recording.run()  # Follows a kill.
    assert recording.run()  # Follows a clean shutdown.
    events = recording.events()
    spans = find_wal_preallocations(events)
    assert len(spans) == 3
    crash_points = [
        number for span in spans for number in span[:: len(span) // MIN_IMAGES_PER_PREALLOCATION]
    ]
    problems = check_crash_points(events, scratch, SEED, crash_points)
    assert not problems, f"{len(problems)} of {len(crash_points)} images:\n" + "\n".join(
        problems[:10]
    )


@pytest.mark.nightly
def test_checker_detects_data_loss_if_commits_do_not_sync(scratch: Path) -> None:
    events = record_runs(scratch, SEED, "unsynced")
    problems = check_crash_points(
        events, scratch, SEED, choose_crash_points(events, SEED, CONTROL_IMAGES)
    )
    assert any("acknowledged" in problem for problem in problems), f"seed {SEED}"


def test_commit_is_reported_even_if_store_polled_it_first(scratch: Path) -> None:
    workload = Workload(scratch, 1, 1, "concurrent")
    workload.acknowledge_recovered_log()
    # Run until the state machine has a background commit to state.db in progress.
    while (index := workload.machine._commits.in_flight_index) is None:
        workload.turn()
    # Consume the result of the commit before the state machine is notified. Compaction does this
    # when it must delete a key version that is still being committed.
    workload.state_store.poll_commit(wait=True)
    workload.machine_turn(StateCommitted())
    assert workload.durable_index == index
    workload.run()
