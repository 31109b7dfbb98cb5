"""`dkvctl schedule`: list, check, pause and trigger scheduled jobs."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import click

from dkv._host.text import escape
from dkv._schedule_record import Attempt
from dkv.recipes import RunNotStarted, ScheduleControl, ScheduleNotFound
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.ctl.pauses import (
    duration_option,
    format_pause,
    pause_to_json,
    print_paused,
    print_resumed,
)
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result, print_rows
from dkv_cli.parameter_types import BYTES, DURATION, KEY
from dkv_services.admin.scheduled_jobs import (
    DEFAULT_MAX_OVERDUE_S,
    JobStatus,
    find_problems,
    list_jobs,
    read_job,
)
from dkv_services.formatting.json_values import JsonObject, to_unix_ms
from dkv_services.formatting.text import format_count, format_time_span

_COLUMNS = ("name", "last_run", "next_due", "schedule")


@click.group(cls=CtlGroup)
def schedule() -> None:
    """List, check, pause and trigger scheduled jobs.

    These are the jobs of `dkvctl cron`, of Python's ScheduledTask, and of dkv's scheduler for
    Celery. `list` and `check` need only read access.
    """


@schedule.command(name="list")
@click.argument("prefix", type=BYTES)
@click.pass_obj
def list_schedules(global_options: GlobalOptions, prefix: bytes) -> None:
    """Show the last outcome, next due time or pause, and schedule of each job under PREFIX.

    Other keys are passed over. So a job that has never started, or whose record is damaged, shows
    only in `dkvctl schedule check`. For exact times, hosts and long schedules, add -o json.

    \b
    Example:
      dkvctl schedule list jobs/
    """
    with global_options.client() as client:
        jobs = list_jobs(client, prefix)
    now = datetime.now(UTC)
    _print_jobs(global_options.output_format, jobs, (_job_to_json(job, now) for job in jobs), now)


@schedule.command()
@click.argument("names", metavar="NAME...", type=KEY, nargs=-1, required=True)
@click.option(
    "--max-overdue",
    type=DURATION,
    default=f"{DEFAULT_MAX_OVERDUE_S // 60}m",
    show_default=True,
    metavar="DURATION",
    help="How long a run may be due without starting.",
)
@click.option(
    "--max-duration",
    type=DURATION,
    metavar="DURATION",
    help="How long a run may be in progress.  [default: no limit]",
)
@click.pass_obj
def check(
    global_options: GlobalOptions,
    names: tuple[bytes, ...],
    max_overdue: float,
    max_duration: float | None,
) -> None:
    """Check that the named jobs are healthy, for monitoring.

    Exits with code 8, and says why, if a job's record is missing or damaged, if its latest run has
    failed, was interrupted or was skipped, or if it exceeds --max-overdue or --max-duration.
    A failure or interruption counts until an attempt succeeds. A job that has never been due is
    healthy. A paused job fails only for --max-duration, or once a pause without an end is a day
    old.

    \b
    Example:
      dkvctl schedule check jobs/report jobs/invoices --max-duration 1h
    """
    now = datetime.now(UTC)  # After the reads, their delay would count against the jobs.
    with global_options.client() as client:
        jobs = [read_job(client, name) for name in names]
    rows = []
    lines = []
    for job in jobs:
        problems = list(find_problems(job, now, max_overdue, max_duration))
        rows.append(_job_to_json(job, now) | {"problems": [each._asdict() for each in problems]})
        lines += [f"  {escape(job.name)}: {problem.message}" for problem in problems]
    _print_jobs(global_options.output_format, jobs, rows, now)
    if lines:
        heading = f"found {format_count(len(lines), 'problem')}:"
        raise CommandError("\n".join([heading, *lines]), Exit.UNHEALTHY)


@schedule.command(name="pause")
@click.argument("name", type=KEY)
@duration_option
@click.pass_obj
def pause_schedule(global_options: GlobalOptions, name: bytes, duration: float | None) -> None:
    """Let no scheduled run of the job NAME start.

    A run in progress continues. Runs that are due during the pause are not made up. Pausing a
    paused job replaces the end of its pause. `dkvctl schedule check` fails once a pause without an
    end is a day old. Replicas before dkv 2.0.0 ignore pauses.

    \b
    Example:
      dkvctl schedule pause jobs/invoices --for 12h
    """
    with _control(global_options, name) as control:
        pause = control.pause(duration)
    print_paused(global_options.output_format, name, pause)


@schedule.command()
@click.argument("name", type=KEY)
@click.pass_obj
def resume(global_options: GlobalOptions, name: bytes) -> None:
    """End the pause of the job NAME, if it has one.

    \b
    Example:
      dkvctl schedule resume jobs/invoices
    """
    with _control(global_options, name) as control:
        was_paused = control.resume()
    print_resumed(global_options.output_format, name, was_paused=was_paused)


@schedule.command()
@click.argument("name", type=KEY)
@click.option(
    "--timeout",
    type=DURATION,
    metavar="DURATION",
    help="How long to wait for a replica to take up the request.  [default: until a run in "
    "progress has ended, and then 30s]",
)
@click.pass_obj
def run(global_options: GlobalOptions, name: bytes, timeout: float | None) -> None:
    """Let one replica run the job NAME now, even if it is paused.

    The run waits for one that is in progress, gets one attempt, and moves no due time. The command
    returns when a replica has taken it up; `dkvctl schedule list` shows its outcome. If none does
    in time, the request is withdrawn, and the command exits with code 4.

    \b
    Example:
      dkvctl schedule run jobs/invoices
    """
    with _control(global_options, name) as control:
        started = control.run(timeout=timeout)
    result = {
        "name": name,
        "due_at_ms": to_unix_ms(started.due),
        "requested_by": started.requested_by,
        "host": started.host,
    }
    text = f"started {escape(name)} on {escape(started.host)}"
    print_result(global_options.output_format, result, text)


@contextmanager
def _control(global_options: GlobalOptions, name: bytes) -> Iterator[ScheduleControl]:
    try:
        with global_options.client() as client:
            yield ScheduleControl(client, name)
    except ScheduleNotFound as error:
        raise CommandError(str(error), Exit.NOT_FOUND) from None
    except RunNotStarted as error:
        raise CommandError(str(error), Exit.FAILED) from None


def _job_to_json(job: JobStatus, now: datetime) -> JsonObject:
    pause = job.active_pause(now)
    return {
        "name": job.name,
        "schedule": job.record.schedule if job.record else None,
        "outcome": job.outcome,
        "next_due_at_ms": None if pause else to_unix_ms(job.next_due),
        "last_run": _attempt_to_json(last) if (last := job.latest_attempt) else None,
        "pause": pause_to_json(pause) if pause else None,
    }


def _attempt_to_json(attempt: Attempt) -> JsonObject:
    return {
        "due_at_ms": to_unix_ms(attempt.due),
        "attempt": attempt.attempt,
        "host": attempt.host,
        "started_at_ms": to_unix_ms(attempt.started_at),
        "finished_at_ms": to_unix_ms(attempt.finished_at),
        "error": attempt.error,
        "requested_by": attempt.requested_by,
    }


def _print_jobs(
    output_format: str, jobs: list[JobStatus], rows: Iterable[JsonObject], now: datetime
) -> None:
    cells = {job.name: _format_cells(job, now) for job in jobs}
    print_rows(output_format, rows, _COLUMNS, lambda row: cells[row["name"]], fit=True)


def _format_cells(job: JobStatus, now: datetime) -> JsonObject:
    return {
        "name": job.name,
        "last_run": _format_last_run(job, now),
        "next_due": _format_next_due(job, now),
        "schedule": job.record.schedule if job.record else None,
    }


def _format_last_run(job: JobStatus, now: datetime) -> str:
    last = job.latest_attempt
    text: str = job.outcome or "none yet"
    if last and job.outcome == "running":
        text = f"running {format_time_span((now - last.started_at).total_seconds())}"
    if last and last.requested_by is not None and job.outcome != "skipped":
        text += f" (run by {last.requested_by})"
    return f"{failure.outcome}, {text}" if (failure := job.previous_failure) else text


def _format_next_due(job: JobStatus, now: datetime) -> str | None:
    if pause := job.active_pause(now):
        return format_pause(pause, now)
    if job.next_due is None:
        return None
    wait_s = (job.next_due - now).total_seconds()
    span = format_time_span(abs(wait_s))
    return f"in {span}" if wait_s >= 0 else f"{span} late"
