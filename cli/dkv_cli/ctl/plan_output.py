"""Print the changes that a plan would make. Values are shown only on request."""

import time
from collections.abc import Iterable, Iterator
from itertools import islice
lazy from difflib import unified_diff

import click

from dkv._limits import KIB
from dkv._text.escaping import escape
from dkv._text.time_span import format_time_span
from dkv.client import ChangePlan, Difference, SkippedKey
from dkv_cli.output import write_raw
from dkv_services.admin.import_export.private_keys import holds_private_key
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_size

_SIGNS = {"create": "+", "update": "~", "delete": "-"}
_MAX_ALIGNED_KEY_CHARS = 60
# The time that difflib takes can grow with the square of the number of lines, or worse.
_MAX_COMPARED_LINES = 5_000
_MAX_COMPARED_BYTES = 256 * KIB

values_option = click.option(
    "--values", is_flag=True, help="Also show how the values change. They may contain secrets."
)


def plan_to_json(plan: ChangePlan, *, with_values: bool) -> list[JsonObject]:
    """Return an object for each change. Its revision, author and time are of the key's last one."""
    records = []
    for change in plan.changes:
        record: JsonObject = {
            "key": change.key,
            "action": _action_of(change),
            "mod_revision": change.old.mod_revision if change.old else None,
            "author": change.author or None,
            "timestamp_ms": change.timestamp_ms or None,
        }
        if with_values:
            record |= {"old_value": _old_value(change), "value": _new_value(change)}
        records.append(record)
    return records


def skipped_to_json(skipped: Iterable[SkippedKey]) -> list[JsonObject]:
    """Return an object for each key or hidden folder that was left alone."""
    return [{"key": each.key, "reason": each.reason, "author": each.author} for each in skipped]


def show_plan(output_format: str, plan: ChangePlan, *, with_values: bool) -> None:
    """Print a plan in the format table or raw. In JSON, it is part of the command's result."""
    if output_format == "table":
        print_plan(plan, with_values=with_values)
    elif output_format == "raw":
        _print_raw_plan(plan, with_values=with_values)


def _print_raw_plan(plan: ChangePlan, *, with_values: bool) -> None:
    """Print each change's sign, key and perhaps new value, unescaped and separated by tabs."""
    for change in plan.changes:
        cells = [_SIGNS[_action_of(change)].encode(), change.key]
        if with_values:
            cells.append(_new_value(change) or b"")
        write_raw(b"\t".join(cells) + b"\n")


def print_plan(plan: ChangePlan, *, with_values: bool, err: bool = False) -> None:
    """Print a line for each change, and perhaps below it how the value changes."""
    keys = [escape(change.key) for change in plan.changes]
    width = min(max(map(len, keys), default=0), _MAX_ALIGNED_KEY_CHARS)
    for key, change in zip(keys, plan.changes, strict=True):
        line = f"{_SIGNS[_action_of(change)]} {key}"
        if last_change := _describe_last_change(change):
            line = f"{line:{width + 2}}    {last_change}"
        click.echo(line, err=err)
        if with_values:
            for line in compare_values(change):
                click.echo(f"    {line}", err=err)


def _action_of(change: Difference) -> str:
    if change.new is None:
        return "delete"
    return "update" if change.old else "create"


def _old_value(change: Difference) -> bytes | None:
    return change.old.value if change.old else None


def _new_value(change: Difference) -> bytes | None:
    return change.new.value if change.new else None


def _describe_last_change(change: Difference) -> str:
    facts = [f"by {escape(change.author)}"] if change.author else []
    if change.timestamp_ms:
        facts.append(f"{format_time_span(time.time() - change.timestamp_ms / 1_000)} ago")
    return f"{'last changed' if change.old else 'deleted'} {', '.join(facts)}" if facts else ""


def compare_values(change: Difference) -> Iterator[str]:
    """Yield the escaped lines of a unified diff, or one line that says why there is none."""
    old, new = _old_value(change), _new_value(change)
    values = [value for value in (old, new) if value is not None]
    if reason := next(filter(None, map(_why_not_compared, values)), ""):
        yield f"({reason}: {' -> '.join(format_size(len(value)) for value in values)})"
        return
    old_lines, new_lines = (_split_lines(value or b"") for value in (old, new))
    # Many values are a word without a line break, which is worth a remark only if that changes.
    marks_end = len({value.endswith(b"\n") for value in values if value}) > 1
    needs_positions = len(values) > 1 and max(len(old_lines), len(new_lines)) > 1
    for line in islice(unified_diff(old_lines, new_lines), 2, None):  # Skips the files' names.
        if needs_positions or not line.startswith("@@"):
            yield escape(line.removesuffix("\n"))
        if marks_end and not line.endswith("\n"):
            yield "(no line break at the end)"


def _why_not_compared(value: bytes) -> str:
    if len(value) > _MAX_COMPARED_BYTES or value.count(b"\n") > _MAX_COMPARED_LINES:
        return "too large to show"
    if holds_private_key(value):
        return "private key, not shown"
    return "binary" if b"\0" in value or value.decode(errors="ignore").encode() != value else ""


def _split_lines(value: bytes) -> list[str]:
    return [line.decode() for line in value.splitlines(keepends=True)]
