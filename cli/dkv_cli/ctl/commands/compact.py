"""`dkvctl compact`: erase old values."""

import sys
from typing import Any

import click

from dkv._limits import INT_MAX
from dkv._prefixes import is_bare
from dkv._protocol.revisions import count_back
from dkv._text.escaping import quote_key
from dkv.client import Client
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import as_name, raw_prefix_option
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES
from dkv_cli.prompts import confirm
from dkv_services.admin.history_reach import read_floors
from dkv_services.formatting.text import format_size


@click.command(cls=CtlCommand)
@click.argument("revision", type=click.IntRange(0, INT_MAX), required=False)
@click.option(
    "--keep", type=click.IntRange(0, INT_MAX), metavar="N", help="Keep the last N revisions."
)
@click.option(
    "--prefix",
    type=BYTES,
    metavar="PREFIX",
    help="Erase only the history under this prefix. A name such as db means that key and db/.",
)
@raw_prefix_option
@click.option("--dry-run", is_flag=True, help="Show what would be erased, without compacting.")
@click.option("--yes", is_flag=True, help="Do not ask first. Only a terminal is ever asked.")
@click.pass_obj
def compact(
    global_options: GlobalOptions,
    revision: int | None,
    keep: int | None,
    prefix: bytes | None,
    raw_prefix: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Erase the history before REVISION, or all but the last --keep revisions.

    Nodes compact by themselves, so use this only to get rid of old values. Without --prefix, it
    discards the long history of all keys, so no earlier change can be reverted. Current keys and
    values are kept, and space is reclaimed in the background. Reads at earlier revisions then fail
    with the error `compacted`, including lists and backups already in progress.

    \b
    Example:
      dkvctl compact --keep 0 --prefix config/db/password
    """
    if revision is not None and keep is not None:
        raise click.UsageError("REVISION cannot be used with --keep")
    if revision is None and keep is None and not dry_run:
        raise click.UsageError("give a REVISION or --keep; --keep 0 discards all history")
    if prefix == b"":
        raise click.UsageError("the prefix is empty; to erase the history of all keys, omit it")
    if raw_prefix and prefix is None:
        raise click.UsageError("--raw-prefix requires --prefix")
    point = {"keep": keep or 0} if revision is None else {"revision": revision}
    with global_options.client() as client:
        if prefix is None:
            _compact_all(global_options, client, point, dry_run, yes)
        else:
            _compact_prefix(
                global_options, client, as_name(prefix, raw_prefix), point, dry_run, yes
            )


def _compact_all(
    global_options: GlobalOptions, client: Client, point: dict[str, Any], dry_run: bool, yes: bool
) -> None:
    status = client.status()
    state = status.state_machine
    latest, old_start = state.revision, state.compact_revision
    target = count_back(point.get("revision", latest), point.get("keep", 0), state.revision_gaps)
    floors = read_floors(client, status, b"") if state.long_history_bytes else ()
    if ends_undo := any(floor.revision < target for floor in floors):
        size = format_size(state.long_history_bytes)
        print_note(
            f"warning: compacting discards the long history before revision {target} (it has "
            f"{size} in all), so no earlier change of any key can be reverted; to erase only some "
            "keys, add --prefix"
        )
    if not dry_run:
        if ends_undo and not yes and sys.stdin.isatty():
            place = global_options.describe_cluster()
            confirm("Discard the long history", place, "cancelled; nothing was compacted")
        new_start = client.compact(**point)
        message = f"compacted history up to revision {target if ends_undo else new_start}"
        print_result(global_options.output_format, {"compact_revision": new_start}, message)
        return
    new_start = client.compact(**point, dry_run=True)
    message = (
        f"would compact history up to revision {target} (last compacted at {old_start}, current "
        f"revision {latest})"
    )
    if new_start == old_start and not ends_undo:
        message = f"nothing to compact: history already starts at revision {old_start}"
    record = {"revision": latest, "compact_revision": old_start, "new_compact_revision": new_start}
    print_result(global_options.output_format, record, message)


def _compact_prefix(
    global_options: GlobalOptions,
    client: Client,
    name: bytes,
    point: dict[str, Any],
    dry_run: bool,
    yes: bool,
) -> None:
    keys = f"under {quote_key(name)}"
    if is_bare(name):
        keys = f"of the key {quote_key(name)} and under {quote_key(name + b'/')}"
    with logging_to_stderr("dkv.client", with_times=False):
        will_ask = not (dry_run or yes) and sys.stdin.isatty()
        if will_ask and client.compact(**point, prefix=name, dry_run=True):
            place = global_options.describe_cluster()
            confirm(f"Erase the history {keys}", place, "cancelled; nothing was erased")
        start = client.compact(**point, prefix=name, dry_run=dry_run)
    if not start:
        raise CommandError(f"found no versions {keys} to erase; check the name", Exit.NOT_FOUND)
    message = (
        f"{'would erase' if dry_run else 'erased'} the history {keys} before revision {start}; "
        "current values are kept"
    )
    print_result(global_options.output_format, {"prefix": name, "history_start": start}, message)
