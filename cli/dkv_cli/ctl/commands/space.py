"""The commands `dkvctl compact` and `dkvctl df`: delete old versions, and show used space."""

from typing import Any

import click
from rich.filesize import decimal

from dkv.formatting.json_values import JsonObject
from dkv.kv.revision_gaps import gaps_from_pairs
from dkv.limits import INT_MAX, MAX_SPACE_DEPTH
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES

_COLUMNS = ("prefix", "keys", "live", "history")
_BYTES = ("state_bytes", "live_bytes", "free_bytes")


@click.command(cls=CtlCommand)
@click.argument("revision", type=click.IntRange(0, INT_MAX), required=False)
@click.option(
    "--keep", type=click.IntRange(0, INT_MAX), metavar="N", help="Keep the last N revisions."
)
@click.option(
    "--dry-run", is_flag=True, help="Only show where history would begin; change nothing."
)
@click.pass_obj
def compact(
    global_options: GlobalOptions, revision: int | None, keep: int | None, dry_run: bool
) -> None:
    """Delete the versions of keys from before REVISION (default: the newest one).

    Existing keys and their newest values stay. The space is freed in the background. Reads of an
    earlier revision are refused from then on, and lists or backups that are still reading one end
    with the error `compacted`.
    """
    if revision is not None and keep is not None:
        raise click.UsageError("REVISION excludes --keep")
    with global_options.client() as kv:
        if dry_run:
            record = _plan(kv.status()["machine"], revision, keep)
            print_result(global_options.output_format, record, _words(record))
            return
        end = kv.compact(revision, keep=keep)
    print_result(
        global_options.output_format, {"compacted": end}, f"history begins at revision {end}"
    )


def _plan(machine: dict[str, Any], revision: int | None, keep: int | None) -> JsonObject:
    newest = machine["revision"]
    now = machine["compacted"]
    asked = newest if revision is None else revision
    if asked > newest:
        raise click.UsageError(f"there is no revision {asked} yet: the newest is {newest}")
    asked = gaps_from_pairs(machine.get("revision_gaps", ())).count_back(asked, keep or 0)
    return {"revision": newest, "compacted": now, "compacted_after": max(asked, now)}


def _words(plan: JsonObject) -> str:
    now = plan["compacted"]
    end = plan["compacted_after"]
    if end == now:
        return f"nothing would change: history begins at revision {now} already"
    return (
        f"history would begin at revision {end} instead of {now}; the newest is {plan['revision']}"
    )


@click.command(cls=CtlCommand)
@click.argument("prefix", type=BYTES, default=b"")
@click.option(
    "--depth",
    type=click.IntRange(0, MAX_SPACE_DEPTH),
    default=1,
    show_default=True,
    help="How many levels of the names (a/b/) to list separately.",
)
@click.pass_obj
def df(global_options: GlobalOptions, prefix: bytes, depth: int) -> None:
    """Show how much space keys take, grouped by the first levels of their names.

    With PREFIX, only keys that begin with it are counted. LIVE is the size of keys and newest
    values; HISTORY is what `dkvctl compact` would free; both without the database's overhead. The
    last line has the file sizes of the node that answered. That node reads all of its data for this
    command.
    """
    with global_options.client() as kv:
        found = kv.space(prefix, depth=depth)
        status = kv.status()
    rows = [
        {
            "prefix": row.name,
            "keys": row.keys,
            "live_bytes": row.live_bytes,
            "history_bytes": row.history_bytes,
        }
        for row in found
    ]
    print_rows(global_options.output_format, rows, _COLUMNS, _cells)
    print_note(_files(status))


def _cells(row: JsonObject) -> JsonObject:
    live = decimal(row["live_bytes"])
    history = decimal(row["history_bytes"])
    return {**row, "live": live, "history": history}


def _files(status: dict[str, Any]) -> str:
    machine = status["machine"]
    log = status["log"]
    state, live, free = (decimal(machine[field]) for field in _BYTES)
    message = f"{status['node']['name']}: state.db {state}, in use {live}, free {free}"
    message += f"; log.db {decimal(log['log_bytes'])}"
    if machine["quota"]:
        message += f"; quota {decimal(machine['quota'])}"
        message += ", reached: puts are refused" if machine["quota_reached"] else ""
    return message + f"; history begins at revision {machine['compacted']}"
