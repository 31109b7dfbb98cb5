"""`dkvctl history`, `diff` and `revert`: inspect and restore earlier values of keys."""

import sys
import time
from datetime import datetime
from typing import Any

import click

from dkv._errors import before_write
from dkv._host.text import escape
from dkv.client import ChangePlan, Client, Difference
from dkv.client._history.bounds import describe_start
from dkv_cli.ctl.diff_output import print_differences
from dkv_cli.ctl.filter_options import build_filter, change_filter_options
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.plan_output import print_plan
from dkv_cli.ctl.raw_prefix import as_name, raw_prefix_option, refuse_bare_name
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows, print_warning
from dkv_cli.parameter_types import BYTES, COUNT, IDENTIFIER, KEY
from dkv_cli.prompts import confirm
from dkv_cli.time_types import LOCAL_TIME, REVISION_OR_TIME
from dkv_services.admin.history import read_history
from dkv_services.admin.revert import count_hidden, find_authors, plan_key_revert
from dkv_services.change_filter import ChangeFilter, event_kind
from dkv_services.formatting.items import event_to_json, format_event_value
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count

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
@click.argument("first", type=REVISION_OR_TIME)
@click.argument("second", type=REVISION_OR_TIME, required=False)
@click.pass_obj
def diff(
    global_options: GlobalOptions,
    prefix: bytes,
    first: int | datetime,
    second: int | datetime | None,
) -> None:
    """Compare the keys under PREFIX at FIRST and SECOND.

    Each is a revision, or a time such as 2h or 2026-11-24T09:30:00Z. Times without a zone are
    local. SECOND defaults to now. + marks an added key, - a deleted key, and ~ a changed value or
    lease. Exits with code 0 even if there are differences.
    """
    with global_options.client() as client:
        revisions = [_to_revision(client, prefix, point) for point in (first, second or 0)]
        differences = list(client.diff(prefix, *revisions))
    if not differences:
        _refuse_future(first)
    print_differences(global_options.output_format, differences)


def _to_revision(
    client: Client, name: bytes, point: int | datetime, single_key: bool = False
) -> int:
    if isinstance(point, int):
        return point
    return client.revision_at(name, point, single_key=single_key)


def _refuse_future(point: int | datetime) -> None:
    """Explain an empty result. A slip in the time zone must not look like nothing had changed."""
    if isinstance(point, datetime) and point.timestamp() > time.time() + _MAX_CLOCK_LEAD_S:
        raise click.UsageError(f"{point.isoformat()} is in the future; check the time and its zone")


# -- revert --------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=BYTES)
@click.argument("point", type=REVISION_OR_TIME, metavar="REVISION")
@click.option(
    "--prefix", is_flag=True, help="Revert all keys under the prefix KEY, such as config/."
)
@raw_prefix_option
@click.option(
    "--author",
    type=IDENTIFIER,
    metavar="NAME",
    help="Undo only the changes by this client. Keys that another has changed afterwards are "
    "skipped and listed.",
)
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.option(
    "--yes",
    is_flag=True,
    help="Do not ask before reverting a prefix. Without a terminal, this is needed only if keys "
    "would be deleted.",
)
@click.pass_obj
def revert(
    global_options: GlobalOptions,
    key: bytes,
    point: int | datetime,
    prefix: bool,
    raw_prefix: bool,
    author: str | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Restore KEY to its state at REVISION, using a new put or delete.

    REVISION can also be a time, such as 2h or 2026-11-24T09:30:00Z. Times without a zone are local.

    History is preserved, so a revert can itself be reverted. With --prefix, keys that have or had a
    lease are skipped, and the rest are reverted in one revision. If they are more than 4,096 or do
    not fit into one request, it warns first, and takes several. Exits with code 4 if a key is
    modified concurrently, if KEY would be detached from its current lease, or if --author skips a
    key because someone else has changed it since.
    """
    if prefix:
        refuse_bare_name(key, raw_prefix, "For one key, omit --prefix.")
    elif raw_prefix:
        raise click.UsageError("--raw-prefix requires --prefix")
    elif not key:
        raise click.UsageError("KEY must not be empty; to revert all keys, add --prefix")
    output_format = global_options.output_format
    with global_options.client() as client:
        with before_write(will_write=not dry_run):
            revision = _to_revision(client, key, point, single_key=not prefix)
            if prefix or author:
                name = as_name(key, raw_prefix)
                plan = client.plan_revert(name, revision, author=author, single_key=not prefix)
                changes = plan.changes
                _print_caveats(plan)
            else:
                plan = None
                changes = tuple(filter(None, [plan_key_revert(client, key, revision)]))
        if not changes and not (plan is not None and plan.skipped):
            _refuse_future(point)
        if dry_run:
            print_differences(output_format, changes)
            print_note(f"dry run: {format_count(len(changes), 'key')} would change")
        elif plan is not None:
            if prefix and not yes:
                _confirm(plan, revision)
            _apply_revert(output_format, client, plan, revision, author)
            if prefix and author and not changes:
                authors = find_authors(client, plan, revision)
                if authors and author not in authors:
                    print_note(f"the changes are by {', '.join(map(escape, authors))}")
        else:
            _revert_key(output_format, client, key, revision, changes)


def _print_caveats(plan: ChangePlan) -> None:
    if leased_count := sum(skipped.reason == "leased" for skipped in plan.skipped):
        print_note(f"skipped {format_count(leased_count, 'key')} attached to a lease")
    for skipped in plan.skipped:
        if skipped.reason == "changed":
            print_note(f"skipped {escape(skipped.key)}: changed since by {escape(skipped.author)}")
    if hidden_count := count_hidden(plan):
        print_note(
            f"this includes {format_count(hidden_count, 'hidden key')}. In a queue, newer jobs are "
            "deleted, and finished ones run again; --author undoes only one client's changes"
        )
    if not plan.is_atomic:
        print_warning(
            f"this revert is not atomic: the changes of {format_count(len(plan.changes), 'key')} "
            "do not fit into one revision, so readers will see the states in between"
        )


def _confirm(plan: ChangePlan, revision: int) -> None:
    """Show a person the plan, and ask. A script needs --yes only if keys would be deleted."""
    deletions = sum(change.new is None for change in plan.changes)
    if plan and sys.stdin.isatty():
        print_plan(plan, with_values=False, err=True)
    elif not deletions:
        return
    question = (
        f"Delete {format_count(deletions, 'key')} that did not exist at revision {revision}?"
        if deletions
        else f"Revert {format_count(len(plan.changes), 'key')}?"
    )
    confirm(question, "cancelled; nothing was reverted")


def _apply_revert(
    output_format: str, client: Client, plan: ChangePlan, revision: int, author: str | None
) -> None:
    result = client.apply_plan(plan)
    record: JsonObject = {
        "reverted": result.count,
        "atomic": result.is_atomic,
        "store_revision": result.store_revision,
        "undo_revision": result.undo_revision,
        "skipped": [
            {"key": skipped.key, "reason": skipped.reason, "author": skipped.author}
            for skipped in plan.skipped
        ],
    }
    keys = format_count(result.count, "key")
    if not result:
        whose = f" of the changes by {escape(author)}" if author else ""
        message = f"nothing to revert{whose} since revision {revision}"
    else:
        done = (
            f"undid the changes by {escape(author)} to {keys}"
            if author
            else f"reverted {keys} to revision {revision}"
        )
        how = (
            f"in revision {result.store_revision}"
            if result.is_atomic
            else "in several revisions (not atomic)"
        )
        message = f"{done}, {how}; to undo this, revert to revision {result.undo_revision}"
    print_result(output_format, record, message)
    if count := sum(skipped.reason == "changed" for skipped in plan.skipped):
        problem = f"did not revert {format_count(count, 'key')} that others have changed since"
        raise CommandError(f"{problem}; see `dkvctl history`", Exit.FAILED)


def _revert_key(
    output_format: str, client: Client, key: bytes, revision: int, changes: tuple[Difference, ...]
) -> None:
    if not changes:
        print_result(output_format, {"reverted": 0}, f"nothing to revert since revision {revision}")
        return
    new_revision = client.revert(key, revision).mod_revision
    message = (
        f"{escape(key)}  revision {new_revision}, reverted to revision "
        f"{revision}{'' if changes[0].new else ' (key deleted)'}"
    )
    print_result(output_format, {"reverted": 1, "key": key, "mod_revision": new_revision}, message)
