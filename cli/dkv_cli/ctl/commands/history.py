"""`dkvctl history` and `diff`: inspect earlier values of keys."""

import time
from datetime import datetime
from typing import Any

import click

from dkv._text.escaping import escape
from dkv.client import Client, Compacted, Difference
from dkv.client._history.cuts import describe_start
from dkv_cli.ctl.diff_output import print_differences
from dkv_cli.ctl.filter_options import build_filter, change_filter_options
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import prefix_flag
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_rows
from dkv_cli.parameter_types import BYTES, COUNT, KEY
from dkv_cli.time_types import LOCAL_TIME, REVISION_OR_TIME
from dkv_services.admin.history import read_history
from dkv_services.change_filter import ChangeFilter, event_kind
from dkv_services.formatting.items import event_to_json, format_event_value
from dkv_services.formatting.json_values import JsonObject

_MAX_CLOCK_LEAD_S = 60  # How far the cluster's clock may be ahead of this host's.


# -- history -------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=KEY, required=False)
@click.option(
    "--prefix", type=BYTES, metavar="PREFIX", help="Show all keys with this prefix, instead of KEY."
)
@change_filter_options(LOCAL_TIME)
@click.option("--limit", type=COUNT, metavar="N", help="Show only the N most recent changes.")
@click.option(
    "--values", is_flag=True, help="With --prefix, include the values, which may be secret."
)
@click.pass_obj
def history(
    global_options: GlobalOptions,
    /,
    key: bytes | None,
    prefix: bytes | None,
    limit: int | None,
    values: bool,
    **filters: Any,
) -> None:
    """Print who changed KEY, or the keys under a prefix, and when. The newest change comes first.

    Deleted keys are included. Times without a zone are local. If older versions were compacted,
    it says where the history begins, and exits with code 4 if --since, --until or --since-revision
    is before that.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix PREFIX")
    wanted = build_filter(prefix=key or prefix, **filters)
    with global_options.client() as client:
        events, cut_at, error = read_history(
            client, wanted, single_key=bool(key), keys_only=not values, limit=limit
        )
    if key and not events and wanted == ChangeFilter(key):
        message = f'key "{escape(key)}" not found in the current data or the retained history'
        if key.endswith(b"/"):
            message += " (for the keys in this folder, write --prefix before it)"
        raise CommandError(
            f"{message}; {describe_start(cut_at)}" if cut_at else message, Exit.NOT_FOUND
        )
    records = [event_to_json(event) for event in events]
    columns = ["revision", "time", "author", "op", "value"]
    if not key:
        columns[-1:] = ["key", "value"] if values else ["key"]
        for record, event in zip(records, events, strict=True):
            record["event"] = event_kind(event).value
            if not values:
                del record["value"]
    if records or global_options.output_format == "json":
        print_rows(global_options.output_format, records, columns, _format_history_cells)
    if error:
        raise error
    # A periodic run with --since-revision often finds nothing, and should stay silent.
    if not records and wanted.since_revision is None:
        print_note("no matching changes")
    if cut_at:
        print_note(describe_start(cut_at))


def _format_history_cells(record: JsonObject) -> JsonObject:
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record["timestamp_ms"] // 1_000))
    return record | {
        "revision": record["mod_revision"],
        "time": timestamp,
        "op": record["event"],
        "value": format_event_value(record) if "value" in record else None,
    }


# -- diff ----------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("prefix", type=BYTES)
@prefix_flag
@click.argument("first", type=REVISION_OR_TIME)
@click.argument("second", type=REVISION_OR_TIME, required=False)
@click.pass_obj
def diff(
    global_options: GlobalOptions,
    /,
    prefix: bytes,
    first: int | datetime,
    second: int | datetime | None,
    **_flags: bool,
) -> None:
    """Compare the keys under PREFIX at FIRST and SECOND.

    Each is a revision, or a time such as 2h or 2026-11-24T09:30:00Z. Times without a zone are
    local. SECOND defaults to now. + marks an added key, - a deleted key, and ~ a changed value or
    lease. Exits with code 0 even if there are differences. If the history of some keys begins
    later, it prints the others, names those, and exits with code 4.
    """
    differences: list[Difference] = []
    with global_options.client() as client:
        revisions = [to_revision(client, prefix, point) for point in (first, second or 0)]
        try:
            differences.extend(client.diff(prefix, *revisions))
        except Compacted:
            if differences:
                print_differences(global_options.output_format, differences)
            raise
    if not differences:
        refuse_future(first)
    print_differences(global_options.output_format, differences)


def to_revision(
    client: Client, name: bytes, point: int | datetime, single_key: bool = False
) -> int:
    """Return the revision that an argument gives, which may be a time."""
    if isinstance(point, int):
        return point
    return client.revision_at(name, point, single_key=single_key)


def refuse_future(point: int | datetime) -> None:
    """Explain an empty result. A slip in the time zone must not look like nothing had changed."""
    if isinstance(point, datetime) and point.timestamp() > time.time() + _MAX_CLOCK_LEAD_S:
        raise click.UsageError(f"{point.isoformat()} is in the future; check the time and its zone")
