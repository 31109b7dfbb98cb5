"""Prints the results of `dkvctl queue`."""

import re
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime

from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import escape
from dkv._text.time_span import format_time_span
from dkv._unix_time import format_timestamp
from dkv.recipes import JobInfo, JobReport, QueueHealth, QueueStatus
from dkv.recipes._base import to_bytes
from dkv_cli.ctl.pauses import format_pause, pause_to_json
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows, print_warning
from dkv_services.formatting.json_values import JsonObject, duration_to_json, time_to_json
from dkv_services.formatting.text import format_count

_STATUS_COLUMNS = (
    "name",
    "waiting",
    "running",
    "delayed",
    "dead",
    "failing",
    "oldest",
    "longest",
    "pause",
)
_JOB_COLUMNS = ("id", "state", "attempts", "time", "host", "duration", "error", "location")
_LETTER_COLUMNS = ("id", "attempts", "error", "host", "time", "location")
_MAX_SHOWN_IDS = 10
_ADVICE_BY_CAUSE = {
    "not_found": "not found; see `{list}`, for a dead letter with --dead",
    "running": "a worker holds it",
    "name_taken": "another job has its unique name",
    "unmarked": "it may come from another queue; if not, pass its id",
    "no_space": "the storage quota is exceeded",
}


def print_statuses(output_format: str, statuses: Sequence[QueueStatus]) -> None:
    """Print the result of `status`."""
    _print_status_rows(output_format, statuses, [_status_to_json(status) for status in statuses])
    for status in statuses:
        for name in status.unreadable:
            print_warning(
                f"the dead letters of {escape(status.name)} in {escape(name)} are not counted, "
                "because you may not read them"
            )


def print_health(output_format: str, results: Sequence[QueueHealth]) -> None:
    """Print the result of `check`, and raise `CommandError` if there are problems."""
    rows = [
        _status_to_json(each.status) | {"problems": [found._asdict() for found in each.problems]}
        for each in results
    ]
    _print_status_rows(output_format, [each.status for each in results], rows)
    lines = [
        f"  {escape(each.status.name)}: {escape(problem.message)}"
        for each in results
        for problem in each.problems
    ]
    if lines:
        heading = f"found {format_count(len(lines), 'problem')}:"
        raise CommandError("\n".join([heading, *lines]), Exit.UNHEALTHY)


def _status_to_json(status: QueueStatus) -> JsonObject:
    return {
        "name": to_bytes(status.name),
        "waiting": status.waiting,
        "running": status.running,
        "delayed": status.delayed,
        "dead": status.dead,
        "failing": status.failing,
        "oldest_age_ms": duration_to_json(status.oldest_age),
        "longest_running_ms": duration_to_json(status.longest_running),
        "longest_running_job": _to_optional_bytes(status.longest_running_job),
        "longest_running_host": _to_optional_bytes(status.longest_running_host),
        "pause": pause_to_json(status.pause) if status.pause else None,
        "exists": status.exists,
        "dead_letter_queues": [to_bytes(name) for name in status.dead_letter_queues],
        "unreadable": [to_bytes(name) for name in status.unreadable],
        "stuck_job": status.stuck_job,
    }


def _print_status_rows(
    output_format: str, statuses: Sequence[QueueStatus], rows: list[JsonObject]
) -> None:
    now = datetime.now(UTC)
    by_name = {to_bytes(status.name): status for status in statuses}

    def to_cells(row: JsonObject) -> JsonObject:
        status = by_name[row["name"]]
        return row | {
            "oldest": _format_ms(row["oldest_age_ms"]),
            "longest": _format_ms(row["longest_running_ms"]),
            "pause": format_pause(status.pause, now) if status.pause else None,
        }

    print_rows(output_format, rows, _STATUS_COLUMNS, to_cells)


def print_jobs(output_format: str, jobs: Sequence[JobInfo], *, dead: bool, values: bool) -> None:
    """Print the result of `list`."""
    columns = (*(_LETTER_COLUMNS if dead else _JOB_COLUMNS), *(("value",) if values else ()))
    rows = (_job_to_json(job, values=values) for job in jobs)
    print_rows(output_format, rows, columns, _job_to_cells)
    if count := sum(job.is_unmarked for job in jobs):
        print_note(
            f"{format_count(count, 'dead letter')} may come from other queues, so --all skips "
            "them; see `is_unmarked` in -o json"
        )


def print_job(output_format: str, job: JobInfo, *, values: bool) -> None:
    """Print the result of `get`."""
    row = _job_to_json(job, values=values)
    cells = _job_to_cells(row) | {"location": job.location}
    names = [name for name in _JOB_COLUMNS if cells[name] not in (None, "", b"")]
    width = max(map(len, _JOB_COLUMNS)) + len(":")
    lines = [
        f"{name + ':':{width}} {cells[name] if name == 'attempts' else escape(cells[name])}"
        for name in (*names, *(("value",) if values else ()))
    ]
    print_result(output_format, row, "\n".join(lines))


def _job_to_json(job: JobInfo, *, values: bool) -> JsonObject:
    return {
        "id": to_bytes(job.id),
        "state": job.state,
        "attempts": job.attempts,
        "time_ms": time_to_json(job.time),
        "host": to_bytes(job.host),
        "error": job.error,
        "location": job.location,
        "is_unmarked": job.is_unmarked,
        "duration_ms": duration_to_json(job.duration),
    } | ({"value": job.value} if values else {})


def _job_to_cells(row: JsonObject) -> JsonObject:
    return row | {
        "duration": _format_ms(row["duration_ms"]),
        "time": None if row["time_ms"] is None else format_timestamp(row["time_ms"]),
        # A terminal cuts off the end of the last column, which matters more than the directory.
        "location": re.split(r"[/\\]", row["location"])[-1],
    }


def _format_ms(span_ms: int | None) -> str | None:
    return None if span_ms is None else format_time_span(span_ms / 1_000)


def _to_optional_bytes(text: str | None) -> bytes | None:
    return None if text is None else to_bytes(text)


def print_report(
    output_format: str,
    report: JobReport,
    name: bytes,
    verb: str,
    noun: str,
    *,
    cancel_options: str = "",
) -> None:
    """Print the result of `retry` or `cancel`, and raise `CommandError` if jobs were skipped.

    Args:
        output_format: The output format.
        report: The result.
        name: The queue's name.
        verb: What was done, such as "retried".
        noun: To what, such as "dead letter".
        cancel_options: For `cancel`, the options with which it removes what a worker holds.
    """
    record = {
        "count": report.count,
        "skipped": [{"id": to_bytes(key), "cause": cause} for key, cause in report.skipped.items()],
        "other_queues": report.other_queues,
    }
    print_result(output_format, record, f"{verb} {format_count(report.count, noun)}")
    if report.other_queues:
        print_note(f"left {format_count(report.other_queues, noun)} of other queues alone")
    if report:
        return
    queue = quote_argument(name, "NAME")
    ids_by_cause = defaultdict(list)
    for job_id, cause in report.skipped.items():
        ids_by_cause[cause].append(job_id)
    lines = [f"skipped {format_count(len(report.skipped), noun)}:"]
    for cause, ids in ids_by_cause.items():
        for job_id in ids[:_MAX_SHOWN_IDS]:
            advice = _ADVICE_BY_CAUSE[cause].format(list=format_command("queue list", queue))
            if cause == "running" and cancel_options:
                arguments = (queue, quote_argument(job_id, "ID"))
                command = format_command("queue cancel", *arguments, options=cancel_options)
                advice += f"; to end it, use `{command}`"
            lines.append(f"  {escape(job_id)}: {advice}")
        if len(ids) > _MAX_SHOWN_IDS:
            lines.append(f"  and {len(ids) - _MAX_SHOWN_IDS:,} more like that; -o json lists all")
    is_missing = not report.count and set(ids_by_cause) == {"not_found"}
    raise CommandError("\n".join(lines), Exit.NOT_FOUND if is_missing else Exit.FAILED)
