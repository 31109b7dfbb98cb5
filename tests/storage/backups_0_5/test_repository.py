"""Today's tools and agent on a repository of dkv 0.5.0."""

from pathlib import Path

import pytest

from dkv_services.backup.agent.agent import MAINTENANCE_INTERVAL_S
from dkv_services.backup.encryption import read_identities
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import RestoreTarget, plan_restore
from dkv_services.backup.stores import open_store
from dkv_services.backup.verification import verify_timeline
from tests.support.backup.agent_harness import agent_harness
from tests.support.backup.version_0_5 import IDENTITY_FILE, extract, recorded_states

pytest.importorskip("pyrage")
pytestmark = pytest.mark.ci


def test_restore_by_time_never_ends_inside_a_write_of_several_revisions(tmp_path: Path) -> None:
    expected = recorded_states()["second-timeline"]
    first, last = expected.spanning_write
    [time_ms] = {ms for _, _, revision, *_, ms in expected.history if first <= revision <= last}
    store = open_store(str(extract("repository", tmp_path)))
    repository = Repository(store, read_identities(IDENTITY_FILE))
    timeline = repository.timelines()[-1]
    assert (
        plan_restore(repository, timeline, RestoreTarget(time_ms=time_ms - 1)).revision == first - 1
    )
    assert plan_restore(repository, timeline, RestoreTarget(time_ms=time_ms)).revision == last


def test_agent_adds_a_timeline_and_leaves_the_old_ones_intact(tmp_path: Path) -> None:
    directory = extract("repository", tmp_path)
    old_objects = {
        path.relative_to(directory).as_posix(): path.read_bytes() for path in directory.glob("*/*")
    }
    [identity] = read_identities(IDENTITY_FILE)
    with agent_harness() as harness:
        harness.store.objects.update(old_objects)
        agent = harness.start_agent(recipients=[identity.recipient], retention_s=1)
        harness.kv.put("new", "1")
        agent.settle(MAINTENANCE_INTERVAL_S)
        assert harness.restore(identity) == {b"new": b"1"}
    assert old_objects.items() < harness.store.objects.items()
    repository = Repository(harness.store, [identity])
    results = [verify_timeline(repository, item, print) for item in repository.timelines()]
    assert [result.problems for result in results] == [[], [], []]
