"""`dkvctl schedule`: list, check, pause and trigger schedules."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import click

from dkv._text.escaping import escape
from dkv._text.time_span import format_time_span
from dkv.recipes import RunAttempt, RunNotStarted, ScheduleControl, ScheduleNotFound, ScheduleStatus
from dkv.recipes._base import to_bytes
from dkv.recipes._scheduled_task import DEFAULT_MAX_OVERDUE_S, parse_statuses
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
from dkv_services.formatting.json_values import JsonObject, time_to_json
from dkv_services.formatting.text import format_count

_COLUMNS = ("name", "last_run", "next_due", "schedule")


@click.group(cls=CtlGroup)
def schedule() -> None:
    """List, check, pause and trigger schedules.

    These are the commands of `dkvctl cron`, Python's ScheduledTasks, and the entries of dkv's
    scheduler for Celery. `list` and `check` need only read access.
    """


@schedule.command(name="list")
@click.argument("prefix", type=BYTES)
@click.pass_obj
def list_schedules(global_options: GlobalOptions, prefix: bytes) -> None:
    """Show the last outcome, and the due time or pause, of each schedule under PREFIX.

    Other keys are passed over. So one that has never started, or whose record is damaged, shows
    only in `dkvctl schedule check`. For exact times, hosts and long expressions, add -o json.

    \b
    Example:
      dkvctl schedule list schedules/
    """
    now = datetime.now(UTC)
    with global_options.client() as client:
        statuses = parse_statuses(client.list(prefix, full=True), now)
    _print_statuses(global_options.output_format, statuses, map(_status_to_json, statuses))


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
    """Check that the named schedules are healthy, for monitoring.

    Exits with code 8, and says why, if a record is missing or damaged, if the latest run has
    failed, was interrupted or was skipped, or if it exceeds --max-overdue or --max-duration.
    A failure or interruption counts until an attempt succeeds. A schedule that has never been due
    is healthy. A paused one fails only for --max-duration, or once a pause without an end is a day
    old.

    \b
    Example:
      dkvctl schedule check schedules/report schedules/invoices --max-duration 1h
    """
    with global_options.client() as client:
        results = [
            ScheduleControl(client, name).check(max_overdue=max_overdue, max_duration=max_duration)
            for name in names
        ]
    rows = []
    lines = []
    for health in results:
        problems = [problem._asdict() for problem in health.problems]
        rows.append(_status_to_json(health.status) | {"problems": problems})
        lines += [f"  {escape(health.status.name)}: {each.message}" for each in health.problems]
    _print_statuses(global_options.output_format, [health.status for health in results], rows)
    if lines:
        heading = f"found {format_count(len(lines), 'problem')}:"
        raise CommandError("\n".join([heading, *lines]), Exit.UNHEALTHY)


@schedule.command(name="pause")
@click.argument("name", type=KEY)
@duration_option
@click.pass_obj
def pause_schedule(global_options: GlobalOptions, name: bytes, duration: float | None) -> None:
    """Let no run of the schedule NAME start by itself.

    A run in progress continues. Runs that are due during the pause are not made up. Pausing a
    paused schedule replaces the end of its pause. `dkvctl schedule check` fails once a pause
    without an end is a day old.

    \b
    Example:
      dkvctl schedule pause schedules/invoices --for 12h
    """
    with _control(global_options, name) as control:
        pause = control.pause(duration)
    print_paused(global_options.output_format, name, pause)


@schedule.command()
@click.argument("name", type=KEY)
@click.pass_obj
def resume(global_options: GlobalOptions, name: bytes) -> None:
    """End the pause of the schedule NAME, if it has one.

    \b
    Example:
      dkvctl schedule resume schedules/invoices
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
    """Let one replica run the schedule NAME now, even if it is paused.

    The run waits for one that is in progress, gets one attempt, and moves no due time. The command
    returns when a replica has taken it up; `dkvctl schedule list` shows its outcome. If none does
    in time, the request is withdrawn, and the command exits with code 4.

    \b
    Example:
      dkvctl schedule run schedules/invoices
    """
    with _control(global_options, name) as control:
        started = control.run(timeout=timeout)
    result = {
        "name": name,
        "due_at_ms": time_to_json(started.due),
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


def _status_to_json(status: ScheduleStatus) -> JsonObject:
    return {
        "name": to_bytes(status.name),
        "schedule": status.schedule,
        "outcome": status.outcome,
        "next_due_at_ms": time_to_json(status.next_due),
        "last_run": _attempt_to_json(status.last_run) if status.last_run else None,
        "pause": pause_to_json(status.pause) if status.pause else None,
    }


def _attempt_to_json(attempt: RunAttempt) -> JsonObject:
    return {
        "due_at_ms": time_to_json(attempt.due),
        "attempt": attempt.attempt,
        "host": attempt.host,
        "started_at_ms": time_to_json(attempt.started_at),
        "finished_at_ms": time_to_json(attempt.finished_at),
        "error": attempt.error,
        "requested_by": attempt.requested_by,
    }


def _print_statuses(
    output_format: str, statuses: list[ScheduleStatus], rows: Iterable[JsonObject]
) -> None:
    now = datetime.now(UTC)
    cells = {to_bytes(status.name): _format_cells(status, now) for status in statuses}
    print_rows(output_format, rows, _COLUMNS, lambda row: cells[row["name"]], fit=True)


def _format_cells(status: ScheduleStatus, now: datetime) -> JsonObject:
    return {
        "name": to_bytes(status.name),
        "last_run": _format_last_run(status, now),
        "next_due": _format_next_due(status, now),
        "schedule": status.schedule,
    }


def _format_last_run(status: ScheduleStatus, now: datetime) -> str:
    last = status.last_run
    text: str = status.outcome or "none yet"
    if last and status.outcome == "running":
        text = f"running {format_time_span((now - last.started_at).total_seconds())}"
    if last and last.requested_by is not None and status.outcome != "skipped":
        text += f" (run by {last.requested_by})"
    if status.last_failure and status.outcome in ("running", "released"):
        return f"{status.last_failure.outcome}, {text}"
    return text


def _format_next_due(status: ScheduleStatus, now: datetime) -> str | None:
    if status.pause:
        return format_pause(status.pause, now)
    if status.next_due is None:
        return None
    wait_s = (status.next_due - now).total_seconds()
    span = format_time_span(abs(wait_s))
    return f"in {span}" if wait_s >= 0 else f"{span} late"
