"""`dkvctl history`, `diff` and `revert`: inspect and restore earlier values of keys."""

import time
from collections.abc import Iterable
from itertools import islice

import click

from dkv._errors import before_write
from dkv.client import Client, Item
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import as_name, raw_prefix_option, refuse_bare_name
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES, COUNT, KEY, REVISION
from dkv_cli.prompts import confirm
from dkv_services.admin.revert import plan_key_revert, plan_prefix_revert
from dkv_services.formatting.items import event_to_json, format_event_value, item_to_json
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import escape, format_count, format_lease_id


# -- history -------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=KEY)
@click.option("--limit", type=COUNT, metavar="N", help="Show only the N most recent changes.")
@click.pass_obj
def history(global_options: GlobalOptions, key: bytes, limit: int | None) -> None:
    """Print the uncompacted history of KEY, newest change first."""
    with global_options.client() as client:
        records = [event_to_json(event) for event in islice(client.history(key), limit)]
    if not records:
        raise CommandError(
            f'key "{escape(key)}" not found in the current data or the retained history',
            Exit.NOT_FOUND,
        )
    print_rows(
        global_options.output_format,
        records,
        ("revision", "time", "author", "op", "value"),
        _format_history_cells,
    )


def _format_history_cells(record: JsonObject) -> JsonObject:
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record["timestamp_ms"] // 1_000))
    return record | {
        "revision": record["mod_revision"],
        "time": timestamp,
        "op": record["event"],
        "value": format_event_value(record),
    }


# -- diff ----------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("prefix", type=BYTES)
@click.argument("first", type=REVISION)
@click.argument("second", type=REVISION, required=False)
@click.pass_obj
def diff(global_options: GlobalOptions, prefix: bytes, first: int, second: int | None) -> None:
    """Compare the keys under PREFIX at revisions FIRST and SECOND.

    SECOND defaults to the current revision. + marks an added key, - a deleted key, and ~ a changed
    value or lease. Exits with code 0 even if there are differences.
    """
    with global_options.client() as client:
        _print_differences(global_options.output_format, client.diff(prefix, first, second or 0))


def _print_differences(
    output_format: str, differences: Iterable[tuple[Item | None, Item | None]]
) -> None:
    if output_format in ("json", "jsonl"):
        print_rows(output_format, (_difference_to_json(old, new) for old, new in differences), ())
    else:
        for old, new in differences:
            click.echo(_format_difference(old, new))


def _difference_to_json(old: Item | None, new: Item | None) -> JsonObject:
    key = next(item.key for item in (old, new) if item)
    return {"key": key, "old": old and item_to_json(old), "new": new and item_to_json(new)}


def _format_difference(old: Item | None, new: Item | None) -> str:
    items = [item for item in (old, new) if item]
    revisions = " → ".join(str(item.mod_revision) for item in items)
    values = " → ".join(
        escape(item.value or b"")
        + (f" (lease {format_lease_id(item.lease)})" if item.lease else "")
        for item in items
    )
    if old and new:
        sign = "~"
    elif old:
        sign = "-"
    else:
        sign = "+"
    return f"{sign} {escape(items[0].key)}  {revisions}  {values}"


# -- revert --------------------------------------------------------------------------------------
@click.command(cls=CtlCommand)
@click.argument("key", type=BYTES)
@click.argument("revision", type=REVISION)
@click.option(
    "--prefix", is_flag=True, help="Revert all keys under the prefix KEY, such as config/."
)
@raw_prefix_option
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.option(
    "--yes",
    is_flag=True,
    help="Do not ask for confirmation when reverting a prefix would delete keys that did not "
    "exist at REVISION.",
)
@click.pass_obj
def revert(
    global_options: GlobalOptions,
    key: bytes,
    revision: int,
    prefix: bool,
    raw_prefix: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Restore KEY to its state at REVISION, using a new put or delete.

    History is preserved, so a revert can itself be reverted. With --prefix, keys that have or had a
    lease are skipped, and the rest are reverted in atomic batches of up to 128. Exits with code 4
    if a key is modified concurrently, or if KEY would be detached from its current lease.
    """
    if prefix:
        refuse_bare_name(key, raw_prefix, "For one key, omit --prefix.")
    elif raw_prefix:
        raise click.UsageError("--raw-prefix requires --prefix")
    elif not key:
        raise click.UsageError("KEY must not be empty; to revert all keys, add --prefix")
    with global_options.client() as client:
        plan_revert = plan_prefix_revert if prefix else plan_key_revert
        with before_write(will_write=not dry_run):
            changes, leased_count = plan_revert(client, key, revision)
        if leased_count:
            print_note(f"skipped {format_count(leased_count, 'key')} attached to a lease")
        if dry_run:
            _print_differences(global_options.output_format, changes)
            print_note(f"dry run: {format_count(len(changes), 'key')} would change")
        elif not changes:
            print_result(
                global_options.output_format,
                {"reverted": 0},
                f"nothing to revert since revision {revision}",
            )
        elif prefix:
            deletions = sum(change.target is None for change in changes)
            if deletions and not yes:
                question = (
                    f"Delete {format_count(deletions, 'key')} that did not exist at revision "
                    f"{revision}?"
                )
                confirm(question, "cancelled; nothing was reverted")
            _revert_prefix(global_options.output_format, client, as_name(key, raw_prefix), revision)
        else:
            _revert_key(global_options.output_format, client, key, revision, changes[0].target)


def _revert_key(
    output_format: str, client: Client, key: bytes, revision: int, target: Item | None
) -> None:
    new_revision = client.revert(key, revision).mod_revision
    message = (
        f"{escape(key)}  revision {new_revision}, reverted to revision "
        f"{revision}{'' if target else ' (key deleted)'}"
    )
    print_result(output_format, {"reverted": 1, "key": key, "mod_revision": new_revision}, message)


def _revert_prefix(output_format: str, client: Client, prefix: bytes, revision: int) -> None:
    undo_revision = client.page(prefix, limit=1, keys_only=True).store_revision
    count = client.revert_prefix(prefix, revision)
    message = (
        f"reverted {format_count(count, 'key')} to revision {revision}; to undo this, revert to "
        f"revision {undo_revision}"
    )
    print_result(output_format, {"reverted": count, "undo_revision": undo_revision}, message)
