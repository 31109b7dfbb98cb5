"""Print the differences between two revisions, for `dkvctl diff`."""

import time
from collections.abc import Iterable

import click

from dkv._text.escaping import escape
from dkv._text.time_span import format_time_span
from dkv.client import Difference, Item
from dkv_cli.ctl.plan_output import compare_values
from dkv_cli.output import print_rows
from dkv_services.admin.import_export.private_keys import holds_private_key
from dkv_services.formatting.items import item_to_json
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_lease_id

_MAX_INLINE_BYTES = 1_024


def print_differences(output_format: str, differences: Iterable[Difference]) -> None:
    """Print a line for each key. Values of one line are part of it, and others follow as a diff."""
    if output_format in ("json", "jsonl"):
        print_rows(output_format, map(_to_json, differences), ())
        return
    for difference in differences:
        items = [item for item in difference if item]
        is_inline = all(map(_fits_line, items))
        click.echo(_format_line(difference, items, is_inline))
        if not is_inline:
            for line in compare_values(difference):
                click.echo(f"    {line}")


def _to_json(difference: Difference) -> JsonObject:
    old, new = difference
    return {
        "key": difference.key,
        "old": old and item_to_json(old),
        "new": new and item_to_json(new),
        "author": difference.author,
        "timestamp_ms": difference.timestamp_ms,
    }


def _fits_line(item: Item) -> bool:
    value = item.value or b""
    is_short = len(value) <= _MAX_INLINE_BYTES and b"\n" not in value[:-1]
    return is_short and not holds_private_key(value)


def _format_line(difference: Difference, items: list[Item], with_values: bool) -> str:
    sign = "~" if len(items) == 2 else "-" if difference.old else "+"
    revisions = " → ".join(str(item.mod_revision) for item in items)
    last_change = [f"by {escape(difference.author)}"] if difference.author else []
    if difference.timestamp_ms:
        last_change += [f"{format_time_span(time.time() - difference.timestamp_ms / 1_000)} ago"]
    states = [
        (escape(item.value or b"") if with_values else "")
        + (f" (lease {format_lease_id(item.lease)})" if item.lease else "")
        for item in items
    ]
    cells = [f"{sign} {escape(difference.key)}", revisions, ", ".join(last_change)]
    return "  ".join(filter(None, [*cells, " → ".join(states) if any(states) else ""]))
