"""The queues that earlier releases have stored open, whole."""

import gzip
import json
import time

import pytest

from dkv.django._call import TaskCall, parse_call
from dkv.django._results import TaskEnding, find_task
from dkv.recipes import WorkQueue
from dkv_cli.exit_codes import Exit
from tests.storage.golden import sample_node
from tests.support.client.memory_ctl import Ctl
from tests.support.compatibility.releases import samples
from tests.support.compatibility.user_files.django_tasks import (
    ARGS,
    KWARGS,
    NOW_S,
    TASK,
    VALUE,
    WORKER,
)
from tests.support.compatibility.user_files.queues import DUE, IMPORTED_JOBS
from tests.support.compatibility.user_files.recording import DAY_S
from tests.support.processes.cluster import Cluster


@pytest.mark.ci
@samples("queue.tar.gz")
def test_jobs_keep_their_order_ids_and_failures(sample, tmp_path):
    ids = json.loads(sample.with_name("queue.json").read_text())

    def drain(queue):
        jobs = []
        while job := queue.claim(timeout=0):
            with job:
                assert job.id == ids[job.text]
                jobs.append((job.text, job.attempt, job.interrupted))
        return jobs

    with Cluster(tmp_path, size=1, secure=False) as cluster:
        sample_node.extract_directory(sample, cluster.data_dir("n1"))
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            queue = WorkQueue(kv, "emails", max_attempts=2)
            assert drain(queue) == [
                ("interrupted", 1, True),
                ("retried", 2, False),
                ("waiting", 1, False),
            ]
            assert queue.count() == 1
            [delayed] = queue.list("delayed")
            assert (delayed.id, delayed.attempts) == (ids["delayed"], 1)
            if sample.parent.name.startswith("1."):  # There, the delay is a lease.
                for lease in list(kv.leases()):
                    kv.lease_revoke(lease)
                assert drain(WorkQueue(kv, "emails")) == [("delayed", 2, False)]
            assert drain(queue.dead_letters) == [("dead", 1, False)]


@samples("queue_options.json")
def test_queue_stays_paused_until_it_is_resumed(kv):
    queue = WorkQueue(kv, "emails")
    assert queue.status().pause.until is None
    assert queue.claim(timeout=0) is None
    assert queue.resume()
    with queue.claim(timeout=0) as job:
        # Of its three interruptions, only the last counts as a failure.
        assert (job.text, job.attempt, job.interrupted) == ("crashing", 2, True)


@samples("queue_options.json")
def test_ended_pause_and_running_job_are_recognized(kv):
    queue = WorkQueue(kv, "resumed")
    [running] = queue.list()
    assert (running.state, "(pid " in running.host) == ("running", True)
    queue.put("next")
    with queue.claim(timeout=0) as job:
        assert job.text == "next"


@samples("queue_options.json")
def test_unique_and_delayed_jobs_keep_their_names_and_times(kv):
    queue = WorkQueue(kv, "emails")
    jobs = {job.value: job for job in queue.list(values=True)}
    assert [(value, job.state) for value, job in jobs.items()] == [
        (b"crashing", "waiting"),
        (b"unique", "waiting"),
        (b"delayed", "delayed"),
        (b"delayed and unique", "delayed"),
    ]
    assert jobs[b"delayed"].time == jobs[b"delayed and unique"].time == DUE
    for name, value in {"first name": b"unique", "second name": b"delayed and unique"}.items():
        assert queue.put("again", unique=name) == jobs[value].id
        assert queue.cancel(jobs[value].id)
        assert queue.put("again", unique=name) != jobs[value].id


@samples("queue_options.json")
def test_dead_letters_keep_their_queue_and_reason(kv):
    queue = WorkQueue(kv, "emails")
    letters = queue.list("dead", values=True)
    assert sorted(letter.value for letter in letters) == [b"dead", b"dead elsewhere"]
    for letter in letters:
        assert (letter.attempts, letter.error, letter.is_unmarked) == (1, "KeyError", False)
        assert letter.location.endswith(" in record_queue_options")
        assert "(pid " in letter.host
    queue.retry(all=True)
    assert {letter.id for letter in letters} <= {job.id for job in queue.list("waiting")}


@samples("import_progress.json")
def test_import_remembers_the_jobs_that_it_has_added(sample, memory, kv, tmp_path):
    def run_import(content, code=Exit.OK):
        (tmp_path / "input").write_bytes(content)
        return Ctl(memory).run(f"import {tmp_path / 'input'}", code).stderr

    queue = WorkQueue(kv, "emails")
    export = gzip.decompress(sample.with_name("queue_export.jsonl.gz").read_bytes())
    jobs = [line for line in export.splitlines(keepends=True) if b"/.jobs/" in line]
    run_import(export)
    # Out of order, the first jobs are known by their fingerprints, and the last are in doubt.
    run_import(b"".join(jobs[1:10]))
    assert "--doubtful-jobs" in run_import(jobs[-1], Exit.FAILED)
    run_import(b"".join(jobs))  # Another source, whose jobs are known by their digest.
    assert queue.count() == 0
    kv.delete_prefix("emails/.imports/")
    run_import(export)
    status = queue.status()
    assert (status.waiting, status.delayed) == (IMPORTED_JOBS + 1, 1)


@samples("import_refusal.json")
def test_import_adds_a_refused_job_once_its_name_is_free(sample, memory, kv):
    queue = WorkQueue(kv, "emails")
    for expected in (b"holder", b"refused"):
        [job] = queue.list(values=True)
        assert job.value == expected
        queue.cancel(job.id)
        Ctl(memory).run(f"import {sample.with_name('refused_job.jsonl')}")
    assert queue.count() == 0


@samples("stuck_job.json")
def test_stuck_job_is_reported(kv):
    queue = WorkQueue(kv, "emails")
    [job] = queue.list()
    assert queue.status().stuck_job == job.id


def by_value(jobs):
    return {job.value.decode(): job for job in jobs}


@samples("queue_failures.json")
def test_failing_jobs_keep_their_reasons_until_they_succeed(kv):
    queue = WorkQueue(kv, "emails")
    jobs = by_value(queue.list("failing", values=True))
    assert {value: (job.state, job.attempts, job.error) for value, job in jobs.items()} == {
        "raised": ("delayed", 1, "KeyError"),
        "retried": ("waiting", 2, "retry called"),
    }
    assert jobs["raised"].location.endswith(" in record_failures")
    assert all("(pid " in job.host for job in jobs.values())
    assert queue.status().failing == 2
    with queue.claim(timeout=0) as job:
        assert (job.text, job.attempt) == ("retried", 3)
    assert queue.cancel(jobs["raised"].id)
    assert kv.count("emails/.") == 0


@samples("queue_failures.json")
def test_jobs_that_were_given_up_keep_their_reasons(kv):
    queue = WorkQueue(kv, "given-up")
    letters = by_value(queue.list("dead", values=True))
    assert {value: (letter.attempts, letter.error) for value, letter in letters.items()} == {
        "failed": (1, "fail called"),
        "failed with a cause": (1, "ValueError"),
        "crashing": (1, "interrupted"),
    }
    assert letters["failed with a cause"].location.endswith(" in record_failures")
    for letter in letters.values():
        stored = kv.get(f"given-up/dead-letters/.reasons/{letter.id}").json()
        assert round(letter.time.timestamp() * 1000) == stored["time_ms"]
        assert "(pid " in letter.host
    queue.retry(all=True)
    assert (queue.status().waiting, kv.count("given-up/dead-letters/")) == (3, 0)


@samples("queue_failures.json")
def test_doomed_job_becomes_a_dead_letter_without_another_run(memory, kv):
    queue = WorkQueue(kv, "doomed")
    [job] = queue.list()
    assert queue.status().stuck_job == job.id
    memory.advance(max(job.time.timestamp() - time.time(), 0) + 1)
    assert queue.claim(timeout=0) is None
    [letter] = queue.list("dead")
    assert (letter.id, letter.attempts, letter.error) == (job.id, 1, "fail called")
    assert letter.host == job.host


@samples("queue_rerun.json")
def test_unique_job_runs_again_if_that_was_asked_during_its_run(kv):
    queue = WorkQueue(kv, "emails")
    [request] = kv.list("emails/.again/")
    [running] = queue.list("running")
    assert queue.put("ignored", unique="name") == running.id
    # The recorded worker is gone, so another takes over, and gets the request in mid-run.
    kv.lease_revoke(kv.get(f"emails/.claims/{running.id}").lease)
    with queue.claim(timeout=0):
        kv.put(request.key, request.value)
    with queue.claim(timeout=0) as rerun:
        assert (rerun.text, rerun.attempt) == ("first", 1)
        assert rerun.id != running.id
    assert kv.count("emails/") == 0


@samples("process_worker.json")
def test_killed_jobs_keep_their_reasons(kv):
    queue = WorkQueue(kv, "emails")
    jobs = by_value(queue.list("failing", values=True))
    assert {value: (job.attempts, job.error) for value, job in jobs.items()} == {
        "hang": (1, "time limit exceeded"),
        "kill": (1, "killed by SIGKILL"),
        "exit": (1, "exited with code 3"),
    }
    assert all("(pid " in job.host for job in jobs.values())
    queue.cancel_many(*(job.id for job in jobs.values()))
    assert kv.count("emails/.reasons/") == 0


@samples("process_worker.json")
def test_worker_shows_in_an_empty_queue_until_its_lease_ends(kv):
    queue = WorkQueue(kv, "reports")
    kv.delete_prefix("reports/.idle/")  # A busy worker has no such key.
    assert queue.status().exists
    [presence] = kv.list("reports/")
    kv.lease_revoke(presence.lease)
    assert not queue.status().exists


# tests/system/frameworks/django_tasks/test_stored_tasks.py gives the next sample to Django.
@samples("django_tasks.json")
def test_jobs_of_django_keep_their_calls_and_reasons(kv):
    queue = WorkQueue(kv, "shop/default")
    jobs = queue.list(values=True) + queue.list("dead", values=True)
    call = TaskCall(TASK, ARGS, KWARGS, NOW_S)
    assert {job.error: (job.attempts, parse_call(job.value)) for job in jobs if job.error} == {
        "sample_tasks.Declined": (1, call),
        "unknown task": (0, call),
        "ValueError": (1, call),
    }
    assert [parse_call(job.value) for job in jobs if not job.error] == [
        call,
        TaskCall(TASK, ARGS, KWARGS, NOW_S, run_after=DUE.timestamp()),
    ]
    # The postponed task has waited since before the keys were loaded.
    assert queue.status().oldest_age > DAY_S - 60


@samples("django_tasks.json")
def test_results_of_django_are_read_whole(kv):
    ids = [item.key.decode().rpartition("/")[2] for item in kv.list("shop/default/.results/")]
    found = [find_task(kv, ["shop/default"], job_id) for job_id in ids]
    assert [task.call for task in found] == [TaskCall(TASK, ARGS, KWARGS, NOW_S)] * 4
    common = (1, WORKER, NOW_S + 1, NOW_S + 2)
    assert [task.state for task in found] == [
        TaskEnding(*common, value=VALUE),
        TaskEnding(*common),
        TaskEnding(*common, is_value_lost=True),
        TaskEnding(*common, error="TypeError"),
    ]
