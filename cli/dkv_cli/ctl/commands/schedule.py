"""`dkvctl schedule`: list and check scheduled jobs."""

from collections.abc import Iterable
from datetime import UTC, datetime

import click

from dkv._schedule_record import Attempt
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_rows
from dkv_cli.parameter_types import BYTES, DURATION, KEY
from dkv_services.admin.scheduled_jobs import JobStatus, find_problems, list_jobs, read_job
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import escape, format_count, format_time_span

_COLUMNS = ("name", "last_run", "next_due", "schedule")


@click.group(cls=CtlGroup)
def schedule() -> None:
    """List and check scheduled jobs.

    These are the jobs of `dkvctl cron`, of Python's ScheduledTask, and of dkv's scheduler for
    Celery. Both commands need only read access.
    """


@schedule.command(name="list")
@click.argument("prefix", type=BYTES)
@click.pass_obj
def list_schedules(global_options: GlobalOptions, prefix: bytes) -> None:
    """Show the last outcome, next due time and schedule of each job under PREFIX.

    Other keys are passed over. So a job that has never started, or whose record is damaged, shows
    only in `dkvctl schedule check`. For exact times, hosts and long schedules, add -o json.

    \b
    Example:
      dkvctl schedule list jobs/
    """
    with global_options.client() as client:
        jobs = list_jobs(client, prefix)
    _print_jobs(global_options.output_format, jobs, map(_job_to_json, jobs), datetime.now(UTC))


@schedule.command()
@click.argument("names", metavar="NAME...", type=KEY, nargs=-1, required=True)
@click.option(
    "--max-overdue",
    type=DURATION,
    default="5m",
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
    healthy.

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
        rows.append(_job_to_json(job) | {"problems": [problem._asdict() for problem in problems]})
        lines += [f"  {escape(job.name)}: {problem.message}" for problem in problems]
    _print_jobs(global_options.output_format, jobs, rows, now)
    if lines:
        heading = f"found {format_count(len(lines), 'problem')}:"
        raise CommandError("\n".join([heading, *lines]), Exit.UNHEALTHY)


def _job_to_json(job: JobStatus) -> JsonObject:
    record = job.record
    return {
        "name": job.name,
        "schedule": record.schedule if record else None,
        "outcome": job.outcome,
        "next_due_at_ms": _to_ms(job.next_due),
        "last_run": _attempt_to_json(record.last_run) if record and record.last_run else None,
    }


def _attempt_to_json(attempt: Attempt) -> JsonObject:
    return {
        "due_at_ms": _to_ms(attempt.due),
        "attempt": attempt.attempt,
        "host": attempt.host,
        "started_at_ms": _to_ms(attempt.started_at),
        "finished_at_ms": _to_ms(attempt.finished_at),
        "error": attempt.error,
    }


def _to_ms(time: datetime | None) -> int | None:
    return round(time.timestamp() * 1_000) if time else None


def _print_jobs(
    output_format: str, jobs: list[JobStatus], rows: Iterable[JsonObject], now: datetime
) -> None:
    cells = {job.name: _format_cells(job, now) for job in jobs}
    print_rows(output_format, rows, _COLUMNS, lambda row: cells[row["name"]], fit=True)


def _format_cells(job: JobStatus, now: datetime) -> JsonObject:
    record = job.record
    last_run: str = job.outcome or "none yet"
    if job.outcome == "running" and record and record.last_run:
        duration_s = (now - record.last_run.started_at).total_seconds()
        last_run = f"running {format_time_span(duration_s)}"
    if failure := job.previous_failure:
        last_run = f"{failure.outcome}, {last_run}"
    next_due = None
    if job.next_due:
        wait_s = (job.next_due - now).total_seconds()
        span = format_time_span(abs(wait_s))
        next_due = f"in {span}" if wait_s >= 0 else f"{span} late"
    schedule = record.schedule if record else None
    return {"name": job.name, "last_run": last_run, "next_due": next_due, "schedule": schedule}
