"""`manage.py dkv_worker`, with real processes and a cluster in memory."""

import json
import re
import signal
import time
from typing import Any

import pytest
from django.tasks import default_task_backend
from django.tasks.exceptions import TaskResultDoesNotExist

from dkv.django import TaskAborted
from dkv.django.management.commands.dkv_worker import Command
from dkv_cli.ctl.commands.queue_work import work
from dkv_cli.ctl.main import cli
from tests.support.waiting import wait_until
from tests.system.frameworks.django_tasks.shop import tasks
from tests.system.frameworks.django_tasks.site import Site

pytestmark = pytest.mark.nightly


def put(site: Site, name: str, age_s: float = 0) -> Any:
    """Add the job of a task that this process does not know."""
    return site.queue.put(json.dumps({"task": name, "enqueued_at": time.time() - age_s}))


def test_result_follows_its_task(site: Site) -> None:
    gate = site.directory / "gate"
    result = tasks.wait_for.enqueue(str(gate))
    worker = site.start_worker()
    site.wait_for("started", result)
    result.refresh()
    assert (result.status, result.attempts, result.finished_at) == ("RUNNING", 1, None)
    assert result.started_at
    worker_ids = result.worker_ids
    gate.touch()
    assert site.finish(result).return_value is None
    assert result.enqueued_at < result.started_at < result.finished_at
    assert result.worker_ids == worker_ids
    assert site.events("started", result) == [["RUNNING", 1, "Backend"]]
    assert site.events("finished", result) == [["SUCCESSFUL", 1, []]]
    line = f"({tasks.wait_for.module_path}), attempt 1: done"
    wait_until(lambda: line in worker.output, "the log names the task")
    site.cluster.advance(599)
    result.refresh()
    site.cluster.advance(62)
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()
    assert site.finish(tasks.echo.enqueue(7)).return_value == 7


def test_async_task_gets_its_context_and_a_task_enqueues(site: Site) -> None:
    site.start_worker()
    result = site.finish(tasks.describe.enqueue(1, b=2))
    assert result.return_value == [result.id, 1, "reports", [1], {"b": 2}]
    successor = tasks.echo.get_result(site.finish(tasks.fan_out.enqueue()).return_value)
    assert site.finish(successor).return_value == "from a task"


@pytest.mark.parametrize("arguments", ["", "reports default"])
def test_queues_are_served_in_order(site: Site, arguments: str) -> None:
    results = [tasks.echo.using(queue_name=name).enqueue() for name in ["reports", "default"] * 2]
    site.start_worker(arguments)
    for result in results:
        site.finish(result)
    order = [0, 2, 1, 3] if arguments else [1, 3, 0, 2]
    assert site.order_of_starts() == [results[index].id for index in order]


def test_task_has_one_attempt_and_its_message_is_not_stored(site: Site) -> None:
    worker = site.start_worker()
    result = site.finish(tasks.decline.enqueue("secret"))
    assert (result.status, result.attempts) == ("FAILED", 1)
    (error,) = result.errors
    assert error.exception_class is tasks.Declined
    assert "in decline" in error.traceback
    assert "Declined: SECRET" in worker.output
    assert not [item for item in site.kv.list("shop/") if b"SECRET" in item.value]
    assert site.finish(tasks.leave.enqueue()).errors[0].exception_class is SystemExit
    site.queue.retry(result.id)
    site.wait_for("finished", result, 2)
    assert site.events("finished", result) == [["FAILED", 1, ["Declined"]]] * 2


def test_task_overrides_the_workers_limits(site: Site) -> None:
    gate = site.directory / "gate"
    site.start_worker("--max-attempts 2 --time-limit 2s --processes 2")
    patient = tasks.wait_for.enqueue(str(gate))
    site.wait_for("started", patient)
    results = [tasks.succeed_at.enqueue(3), tasks.succeed_at.enqueue(4), tasks.sleep.enqueue(999)]
    for result in results:
        site.finish(result)
    assert [site.events("finished", result) for result in results] == [
        [["SUCCESSFUL", 3, []]],
        [["FAILED", 3, ["ZeroDivisionError"]]],
        [["FAILED", 2, ["TaskAborted"]]],
    ]
    assert [result.attempts for result in results] == [3, 3, 2]
    gate.touch()
    assert site.finish(patient).status == "SUCCESSFUL"


def test_task_that_waits_for_a_retry_shows_its_error(site: Site) -> None:
    site.start_worker("--retry-delay 1h")
    result = tasks.succeed_at.enqueue(2)
    wait_until(lambda: result.refresh() or result.errors, "the task fails")
    assert (result.status, result.attempts) == ("READY", 1)
    assert result.errors[0].exception_class is ZeroDivisionError


def test_hang_lock_abort_and_leak_harm_no_other_task(site: Site) -> None:
    gate = site.directory / "gate"
    bystander = tasks.wait_for.enqueue(str(gate))
    killed = [tasks.hang.enqueue(), tasks.keep_the_lock.enqueue(), tasks.abort.enqueue()]
    leaks = [tasks.leak.enqueue(200) for _ in range(2)]
    emails = [tasks.echo.enqueue(number) for number in range(5)]
    worker = site.start_worker("--processes 2 --max-memory 200MiB")
    errors = [site.finish(result).errors[0] for result in killed]
    assert [error.traceback for error in errors] == [
        *["time limit exceeded"] * 2,
        "killed by SIGABRT",
    ]
    assert {error.exception_class for error in errors} == {TaskAborted}
    assert [site.events("finished", result) for result in killed] == [
        [["FAILED", attempts, ["TaskAborted"]]] for attempts in (1, 2, 1)
    ]
    assert len({site.finish(result).return_value for result in leaks}) == 2
    assert [site.finish(result).return_value for result in emails] == list(range(5))
    worker.process.send_signal(signal.SIGTERM)
    wait_until(lambda: "stopping" in worker.output, "the worker stops claiming")
    gate.touch()
    assert site.finish(bystander).status == "SUCCESSFUL"
    assert all(len(site.events("started", each)) == 1 for each in (bystander, *leaks, *emails))
    assert worker.process.wait(60) == 0


@pytest.mark.parametrize("keep_results", [600, None])
def test_task_that_has_returned_never_runs_again(site: Site, keep_results: int | None) -> None:
    site.configure(keep_results=keep_results)
    worker = site.start_worker("--max-attempts 3")
    results = [tasks.make.enqueue("large"), tasks.make.enqueue("object")]
    results.append(tasks.echo.enqueue("upset the receiver"))
    site.wait_for("finished", results[-1])
    wait_until(lambda: site.queue.count() == 0, "the queue is empty")
    assert [site.events("finished", result) for result in results] == [
        [["SUCCESSFUL", 1, []]],
        [["FAILED", 1, ["TypeError"]]],
        [["SUCCESSFUL", 1, []]],
    ]
    assert site.queue.dead_letters.count() == 0
    wait_until(lambda: "the receiver is upset" in worker.output, "the log has the error")
    (line,) = re.findall(rf"{results[1].id} .*\), attempt 1: (.*)", worker.output)
    assert re.fullmatch("failed after .*: the return value is not JSON", line)
    if keep_results:
        assert site.finish(results[1]).errors[0].exception_class is TypeError
        assert site.finish(results[0]).status == "SUCCESSFUL"
        with pytest.raises(ValueError, match="too large to keep"):
            _ = results[0].return_value
    else:
        assert site.kv.count("shop/default/.results/") == 0


def test_unknown_task_runs_once_it_is_deployed(site: Site) -> None:
    job_id = put(site, "newer.tasks.count")
    site.start_worker()
    wait_until(lambda: site.queue.get(job_id).error == "unknown task", "it is postponed")
    assert site.queue.get(job_id).attempts == 0
    source = "from django.tasks import task\n@task(takes_context=True)\ndef count(context): "
    (site.directory / "newer").mkdir()
    (site.directory / "newer/tasks.py").write_text(f"{source}return context.attempt")
    item = wait_until(lambda: site.kv.get(f"shop/default/.results/{job_id}"), "it has run")
    assert item.json()["ending"]["value"] == 1


@pytest.mark.parametrize(
    ("statement", "error", "location"),
    [
        ("os.abort()", "import failed: killed by SIGABRT", ""),
        ("1 / 0", "import failed: ZeroDivisionError", "broken_tasks.py:3 in <module>"),
    ],
)
def test_task_whose_import_fails_keeps_its_attempts(
    site: Site, statement: str, error: str, location: str
) -> None:
    (site.directory / "broken_tasks.py").write_text(
        "import os\nfrom django.tasks import task\n"
        f"os.path.exists('mended') or {statement}\n"
        "@task\ndef report(): pass"
    )
    old_id, job_id = (put(site, "broken_tasks.report", age_s) for age_s in (2 * 86_400, 0))
    site.start_worker()
    wait_until(lambda: site.queue.get(job_id).error, "the import fails", timeout_s=90)
    old, job = map(site.queue.get, (old_id, job_id))
    assert (old.state, old.error, job.attempts, job.error) == ("dead", error, 0, error)
    assert job.location.endswith(location)
    (site.directory / "mended").touch()
    wait_until(lambda: site.kv.get(f"shop/default/.results/{job_id}"), "it has run", timeout_s=90)


def test_task_whose_body_has_not_run_is_a_dead_letter(site: Site) -> None:
    site.configure(keep_results=None)
    results = [tasks.generate.enqueue(), tasks.forget_to_await.enqueue()]
    site.start_worker()
    site.wait_for("finished", results[-1])
    assert [job.error for job in site.queue.list("dead")] == ["TypeError"] * 2


def test_job_can_name_only_a_task(site: Site) -> None:
    (site.directory / "script.py").write_text("def main(): open('ran', 'w')\nmain()")
    names = [f"{tasks.__name__}.not_a_task", f"{tasks.echo.module_path}.func", "script.main"]
    ids = [put(site, name, age_s=2 * 86_400) for name in ("os.abort", *names)]
    ids.append(site.queue.put("not JSON"))
    site.start_worker()
    site.finish(tasks.echo.enqueue())
    assert [(job.state, job.error) for job in map(site.queue.get, ids)] == [
        *[("dead", "unknown task")] * 4,
        ("dead", "not a task"),
    ]
    assert not (site.directory / "ran").exists()
    assert "called" not in (site.directory / "events").read_text()


def test_dead_workers_task_runs_again_until_it_has_killed_three(site: Site) -> None:
    result = tasks.wait_for.enqueue("nothing")
    for count in (1, 2, 3):
        worker = site.start_worker()
        site.wait_for("started", result, count)
        worker.kill_host()
        site.cluster.advance(31)
    worker = site.start_worker()
    assert site.finish(result).errors[0].traceback == "interrupted"
    line = wait_until(lambda: re.search(r"\), attempt 2: (.*)", worker.output), "the task's line")
    assert re.fullmatch("failed after .*: no attempt left", line[1])
    assert site.events("started", result) == [["RUNNING", 1, "Backend"]] * 3
    assert site.events("finished", result) == [["FAILED", 1, ["TaskAborted"]]]


def test_second_backend_has_its_own_worker(site: Site) -> None:
    dummy = {"BACKEND": "dkv.django.DummyBackend", "QUEUES": []}
    site.configure(TASKS={"default": dummy, "b": site.entry})
    site.start_worker("--backend b")
    result = site.finish(tasks.echo.using(backend="b").enqueue(7))
    assert (result.return_value, result.backend) == (7, "b")
    assert default_task_backend.results == []


@pytest.mark.parametrize("max_age", [0, None])
def test_connections_are_treated_as_in_a_request(
    site: Site, postgres: dict[str, Any], max_age: int | None
) -> None:
    database = postgres | {"CONN_MAX_AGE": max_age, "CONN_HEALTH_CHECKS": True}
    site.configure(DATABASES={"default": database}, DEBUG=True)
    site.start_worker()
    first, second = (site.finish(each.enqueue()) for each in (tasks.query, tasks.query_async))
    assert (first.return_value[0] == second.return_value[0]) == (max_age is None)
    assert second.return_value[1] == 1
    broken = tasks.query.enqueue("SELECT pg_terminate_backend(pg_backend_pid())")
    assert site.finish(broken).errors[0].exception_class.__name__ == "OperationalError"
    assert site.finish(tasks.query.enqueue()).status == "SUCCESSFUL"


def test_log_survives_the_projects_logging_setting(site: Site) -> None:
    site.configure(LOGGING={"version": 1})
    worker = site.start_worker()
    site.finish(tasks.decline.enqueue("no money"))
    wait_until(lambda: "attempt 1: failed" in worker.output, "the task's line")
    assert worker.output.count("Declined: NO MONEY") == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("emails", "'emails' is not in QUEUES; use default, reports"),
        ("default default", "given twice"),
        ("--backend other", "TASKS has no entry 'other'"),
        ("--time-limit 30", "needs a unit"),
        ("--time-limit 0", "omit it for no limit"),
        ("--max-memory 500", "such as 500MiB"),
        ("--ttl 0", "TTL must be greater than 0"),
        ("--processes 0", "not a whole number above 0"),
    ],
)
def test_invalid_arguments_are_explained(site: Site, arguments: str, message: str) -> None:
    worker = site.start_worker(arguments)
    assert worker.process.wait(60) != 0
    assert message in worker.output
    assert "Traceback" not in worker.output


def test_command_has_the_options_of_dkvctl() -> None:
    usage = Command().create_parser("manage.py", "dkv_worker").format_usage()
    shared = {each.name for each in cli.params}
    options = {each.opts[0] for each in work.params[1:] if each.name not in shared}
    assert {name for name in options if f"[{name} " not in usage} == {"--handler"}


def test_finished_task_stays_finished_if_a_receiver_crashes(site: Site) -> None:
    site.configure(keep_results=None)
    result = tasks.echo.enqueue("crash the receiver")
    worker = site.start_worker()
    wait_until(lambda: ", attempt 1: " in worker.output, "the job ends", timeout_s=90)
    assert ", attempt 1: done" in worker.output
    assert site.events("finished", result) == [["SUCCESSFUL", 1, []]]


def test_import_is_not_the_tasks_time(site: Site) -> None:
    put(site, tasks.__name__.replace("shop.tasks", "shop.slow_tasks.report"))
    worker = site.start_worker("--time-limit 1s")
    wait_until(lambda: ", attempt 1: " in worker.output, "the job ends", timeout_s=90)
    assert ", attempt 1: done" in worker.output
