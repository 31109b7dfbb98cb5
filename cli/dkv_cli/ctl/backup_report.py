"""The output of `dkvctl backup list`, `verify` and `log`."""

import click

from dkv._text.escaping import escape
from dkv._unix_time import format_timestamp_ms
from dkv_actors.core.kv.version import Version
from dkv_cli.output import print_rows
from dkv_services.backup.catalog import RestorableRange, Timeline
from dkv_services.backup.coverage import Problem, Span, find_missing_objects, find_spans
from dkv_services.backup.verification import Verification
from dkv_services.change_filter import event_kind
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count, format_lease_id, format_size


def timeline_to_json(timeline: Timeline) -> JsonObject:
    """Return what the names of a timeline's objects say about it."""
    return {
        "timeline": timeline.id,
        "forked": timeline.branch is not None,
        "snapshots": len(timeline.bases),
        "segments": len(timeline.segments),
        "size_bytes": sum(item.size for item in timeline.objects),
        "encrypted": all(item.is_encrypted for item in timeline.objects if item.size),
        "ranges": list(map(_span_to_json, find_spans(timeline))),
        "problems": list(map(_problem_to_json, find_missing_objects(timeline))),
    }


def verification_to_json(result: Verification) -> JsonObject:
    """Return the fields of `timeline_to_json` for the intact objects, and all problems."""
    record = timeline_to_json(result.intact)
    if not result.ranges:
        record["ranges"] = []
    record["problems"] = [
        _problem_to_json(problem) | _last_point_to_json(result.range_before(problem))
        for problem in result.problems
    ]
    return record


def _span_to_json(span: Span) -> JsonObject:
    return {
        "status": span.status,
        "first_revision": span.first_revision,
        "last_revision": span.last_revision,
        "first_time": None if span.first_ms is None else format_timestamp_ms(span.first_ms),
        "last_time": None if span.last_ms is None else format_timestamp_ms(span.last_ms),
    }


def _problem_to_json(problem: Problem) -> JsonObject:
    return {"object": problem.name, "message": problem.reason}


def _last_point_to_json(before: RestorableRange | None) -> JsonObject:
    return {
        "last_restorable_revision": before.last_revision if before else None,
        "last_restorable_time": format_timestamp_ms(before.last_ms) if before else None,
    }


def print_timelines(output_format: str, records: list[JsonObject]) -> None:
    """Print results of `timeline_to_json` or `verification_to_json`."""
    if output_format in ("json", "jsonl"):
        print_rows(output_format, records, ())
        return
    for position, record in enumerate(records):
        if position:
            click.echo()
        click.echo(
            f"Timeline {record['timeline']}: {format_count(record['snapshots'], 'snapshot')}, "
            f"{format_count(record['segments'], 'segment')}, {format_size(record['size_bytes'])}, "
            f"{'encrypted' if record['encrypted'] else 'has unencrypted objects'}"
        )
        if record["forked"]:
            click.echo("  one branch of a fork")
        if record["ranges"]:
            _print_ranges(record["ranges"])
        else:
            click.echo("  nothing is restorable")
        for problem in record["problems"]:
            _print_problem(problem)


def _print_ranges(ranges: list[JsonObject]) -> None:
    # A `Table` would truncate its last column on a narrow terminal, and users copy these values.
    for span in ranges:
        times = f"{span['first_time']} to {span['last_time']}, " if span["first_time"] else ""
        revisions = f"revisions {span['first_revision']} to {span['last_revision']}"
        click.echo(f"  {span['status']:<10}  {times}{revisions}")


def _print_problem(problem: JsonObject) -> None:
    click.echo(f"Problem: {escape(problem['message'])}\n  object: {problem['object']}")
    if time := problem.get("last_restorable_time"):
        revision = problem["last_restorable_revision"]
        click.echo(f"  last restorable point before it: revision {revision} ({time})")


def log_entry_to_json(entry: Version | Span, with_value: bool) -> JsonObject:
    """Return the fields of one line of `dkvctl backup log`."""
    if isinstance(entry, Span):
        # Every line has a revision, so that a script can resume from whichever was the last.
        return {
            "event": entry.status,
            "first_revision": entry.first_revision,
            "revision": entry.last_revision,
        }
    record: JsonObject = {
        "time": format_timestamp_ms(entry.timestamp_ms),
        "revision": entry.revision,
        "undo_revision": entry.revision - 1,
        "author": entry.author,
        "event": event_kind(entry),
        "key": entry.key,
        "lease": format_lease_id(entry.lease),
    }
    return record | {"value": entry.value} if with_value else record
