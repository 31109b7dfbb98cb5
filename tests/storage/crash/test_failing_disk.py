"""After a failed sync or a partial write, a node exits without acknowledging anything more.

The recorder is a preloaded C library that traces the workload's writes and syncs, and can make the
nth call fail.
"""

from pathlib import Path
from random import Random

import pytest

from tests.storage.crash.disk import Disk
from tests.storage.crash.recording import Event, EventKind, Recording, build_recorder
from tests.storage.crash.replay import check_crash_image, replay_event
from tests.support.external.c_compiler import NEEDS_PRELOAD
from tests.support.storage_workload.history import History
from tests.support.storage_workload.marks import (
    FatalErrorRaised,
    PersistCompleted,
    StateDurable,
    unpack,
)

SEED = 5
FILES = ("watermark", "log.db", "log.db-wal", "state.db", "state.db-wal")
# For each fault, the call that it affects and the event that records the failure.
FAULTS = {
    "fail_sync": (EventKind.SYNC, EventKind.FAILED_SYNC),
    "fail_write": (EventKind.WRITE, EventKind.FAILED_WRITE),
}

pytestmark = [*NEEDS_PRELOAD, pytest.mark.ci]


@pytest.fixture(scope="module")
def recorder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_recorder(tmp_path_factory.mktemp("recorder"))


@pytest.fixture(scope="module")
def baseline_events(recorder: Path, tmp_path_factory: pytest.TempPathFactory) -> list[Event]:
    """Record the same run without a failure, to know when each file is written and synced."""
    recording = Recording(recorder, tmp_path_factory.mktemp("baseline").resolve(), SEED)
    # In this mode each commit is awaited, so the order of system calls is reproducible.
    assert recording.run("sequential")
    return recording.events()


def find_call_number(events: list[Event], kind: str, name: str, fraction: float) -> int:
    """Pick the call `fraction` of the way through a file's calls. Return its overall number."""
    calls = [e.name for e in events if e.kind == kind and e.name != "marks"]
    file_calls = [number for number, file in enumerate(calls, 1) if file == name]
    return file_calls[int(fraction * len(file_calls))]


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("fraction", [0.0, 0.6])
def test_node_exits_after_disk_failure_without_further_acknowledgements(
    recorder: Path,
    baseline_events: list[Event],
    tmp_path: Path,
    fault: str,
    name: str,
    fraction: float,
) -> None:
    kind, failure_kind = FAULTS[fault]
    recording = Recording(recorder, tmp_path.resolve(), SEED)
    faults = {fault: find_call_number(baseline_events, kind, name, fraction)}
    assert not recording.run("sequential", **faults)
    disk = Disk()
    history = History()
    marks_after_failure = []
    failed = False
    for event in recording.events():
        failed |= (event.kind, event.name) == (failure_kind, name)
        if failed and (event.kind, event.name) == (EventKind.WRITE, "marks"):
            marks_after_failure.append(type(unpack(event.content)))
        replay_event(event, disk, history)
    assert marks_after_failure[-1:] == [FatalErrorRaised]
    assert not {PersistCompleted, StateDurable} & set(marks_after_failure), marks_after_failure
    # Whether all unsynced writes are lost or kept, recovery must find no problem.
    for crash_mode in ("lost", "kept"):
        assert not check_crash_image(tmp_path / "image", disk, history, crash_mode, Random(SEED))
