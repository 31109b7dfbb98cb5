"""Django finds and runs the tasks that earlier releases have stored."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.tasks import default_task_backend

from tests.support.compatibility.releases import samples
from tests.support.compatibility.user_files.django_tasks import (
    ARGS,
    KWARGS,
    NOW_S,
    TASK,
    VALUE,
    WORKER,
)
from tests.support.compatibility.user_files.queues import DUE
from tests.support.compatibility.user_files.recording import load_keys
from tests.system.frameworks.django_tasks.site import Site

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.usefixtures("stored_tasks"),
    samples("django_tasks.json"),
]

_SOURCE = """\
from django.tasks import task

import tests.system.frameworks.django_tasks.shop.tasks  # Its receivers record the signals.

class Declined(Exception):
    pass

@task
def echo(*args, **kwargs):
    return [args, kwargs]
"""


@pytest.fixture
def stored_tasks(site: Site, sample: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (site.directory / "sample_tasks.py").write_text(_SOURCE)
    monkeypatch.syspath_prepend(site.directory)
    load_keys(site.kv, sample)
    yield
    sys.modules.pop("sample_tasks", None)


def test_results_keep_their_calls_and_endings(site: Site) -> None:
    ids = [item.key.decode().rpartition("/")[2] for item in site.kv.list("shop/default/.results/")]
    results = [default_task_backend.get_result(job_id) for job_id in ids]
    for result in results:
        assert (result.task.module_path, result.args, result.kwargs) == (TASK, ARGS, KWARGS)
        times = (result.enqueued_at, result.started_at, result.finished_at)
        assert [time.timestamp() - NOW_S for time in times] == [0, 1, 2]
        assert result.worker_ids == [WORKER]
    assert [result.status for result in results] == ["SUCCESSFUL"] * 3 + ["FAILED"]
    with_value, without_value, too_large, not_json = results
    assert (with_value.return_value, without_value.return_value) == (VALUE, None)
    with pytest.raises(ValueError, match="too large"):
        _ = too_large.return_value
    assert not_json.errors[0].exception_class is TypeError


def test_failed_tasks_keep_their_errors(site: Site) -> None:
    jobs = site.queue.list("failing") + site.queue.list("dead")
    results = [default_task_backend.get_result(job.id) for job in jobs]
    assert [
        (result.status, result.attempts, [error.exception_class for error in result.errors])
        for result in results
    ] == [
        ("READY", 1, [sys.modules["sample_tasks"].Declined]),
        ("READY", 0, []),
        ("FAILED", 1, [ValueError]),
    ]


def test_waiting_task_runs_and_deferred_one_keeps_its_time(site: Site) -> None:
    jobs = [job for job in site.queue.list() if not job.error]
    waiting, deferred = (default_task_backend.get_result(job.id) for job in jobs)
    site.start_worker()
    assert site.finish(waiting).return_value == [ARGS, KWARGS]
    deferred.refresh()
    assert (deferred.status, deferred.task.run_after) == ("READY", DUE)
