"""`dkvctl compact` and `dkvctl df`: discard old revisions, and show space usage."""

import click

from dkv._limits import INT_MAX, MAX_SPACE_DEPTH
from dkv.client import Denied, NodeStatus
from dkv_actors.core.kv.revision_gaps import gaps_from_pairs
from dkv_actors.core.limits import KEY_OVERHEAD_BYTES
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import print_note, print_result, print_rows
from dkv_cli.parameter_types import BYTES
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count, format_size

_COLUMNS = ("prefix", "keys", "live", "quota_used", "history")


@click.command(cls=CtlCommand)
@click.argument("revision", type=click.IntRange(0, INT_MAX), required=False)
@click.option(
    "--keep", type=click.IntRange(0, INT_MAX), metavar="N", help="Keep the last N revisions."
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show the revision that history would be compacted to, without compacting.",
)
@click.pass_obj
def compact(
    global_options: GlobalOptions, revision: int | None, keep: int | None, dry_run: bool
) -> None:
    """Discard key history before REVISION, or all but the last --keep revisions.

    Current keys and values are kept, and space is reclaimed in the background. Reads at earlier
    revisions then fail with the error `compacted`, including lists and backups already in progress.
    """
    if revision is not None and keep is not None:
        raise click.UsageError("REVISION cannot be used with --keep")
    if revision is None and keep is None and not dry_run:
        raise click.UsageError("give a REVISION or --keep; --keep 0 discards all history")
    with global_options.client() as client:
        if dry_run:
            _print_compaction_preview(global_options.output_format, client.status(), revision, keep)
            return
        compact_revision = (
            client.compact(keep=keep or 0) if revision is None else client.compact(revision)
        )
    print_result(
        global_options.output_format,
        {"compact_revision": compact_revision},
        f"compacted history up to revision {compact_revision}",
    )


def _print_compaction_preview(
    output_format: str, status: NodeStatus, revision: int | None, keep: int | None
) -> None:
    state_machine = status.state_machine
    latest = state_machine.revision
    old_start = state_machine.compact_revision
    target = latest if revision is None else revision
    if target > latest:
        raise click.UsageError(
            f"revision {target} does not exist yet; the current revision is {latest}"
        )
    # Revision numbers can jump, for example after a restore. --keep counts only real revisions.
    gaps = gaps_from_pairs(state_machine.revision_gaps)
    new_start = max(gaps.count_back(target, keep or 0), old_start)
    if new_start == old_start:
        message = f"nothing to compact: history already starts at revision {old_start}"
    else:
        message = (
            f"would compact history up to revision {new_start} (last compacted at {old_start}, "
            f"current revision {latest})"
        )
    record = {"revision": latest, "compact_revision": old_start, "new_compact_revision": new_start}
    print_result(output_format, record, message)


@click.command(cls=CtlCommand)
@click.argument("prefix", type=BYTES, default=b"")
@click.option(
    "--depth",
    type=click.IntRange(0, MAX_SPACE_DEPTH),
    default=1,
    show_default=True,
    help="Number of /-separated key segments to group by.",
)
@click.pass_obj
def df(global_options: GlobalOptions, prefix: bytes, depth: int) -> None:
    """Show storage usage, grouped by key prefix.

    With PREFIX, counts only the keys under it. LIVE is the size of current keys and values, and
    HISTORY is what `dkvctl compact` would free. Both exclude database overhead. QUOTA USED is LIVE
    plus the 512 bytes that the storage quota charges for each key. The last line shows the totals
    on the responding node, which scans all of its data for this command.
    """
    with global_options.client() as client:
        # This comes first, so that an invalid certificate is not mistaken for a missing grant.
        status = client.status()
        try:
            usage = client.space(prefix, depth=depth)
        except Denied:
            if not prefix:
                print_note("To see usage for a prefix that you can read, run `dkvctl df PREFIX`.")
            raise
    rows: list[JsonObject] = [
        {
            "prefix": row.prefix,
            "keys": row.key_count,
            "live_bytes": row.live_bytes,
            "history_bytes": row.history_bytes,
        }
        for row in usage
    ]
    if global_options.output_format == "table":
        for row in rows:
            row["prefix"] = row["prefix"] or ("(no prefix)" if depth else "(all keys)")
    print_rows(global_options.output_format, rows, _COLUMNS, _format_cells)
    print_note(_describe_file_sizes(status))


def _format_cells(row: JsonObject) -> JsonObject:
    live = format_size(row["live_bytes"])
    history = format_size(row["history_bytes"])
    quota_used = format_size(row["live_bytes"] + row["keys"] * KEY_OVERHEAD_BYTES)
    return {**row, "live": live, "quota_used": quota_used, "history": history}


def _describe_file_sizes(status: NodeStatus) -> str:
    state_machine = status.state_machine
    log = status.log
    total = format_size(state_machine.state_bytes)
    live = format_size(state_machine.live_bytes)
    message = f"{status.node.name}: live data uses {live}"
    if state_machine.quota_bytes:
        message += f" of its {format_size(state_machine.quota_bytes)} quota"
        if state_machine.live_bytes >= state_machine.quota_bytes:
            message += " (exceeded, so writes that add data are rejected)"
    message += f"; on disk: state.db {total}, log.db {format_size(log.log_bytes)}"
    versions = format_count(state_machine.history_versions, "version")
    history = f"{versions}, {format_size(state_machine.history_bytes)}"
    return message + f"; history starts at revision {state_machine.compact_revision} ({history})"
