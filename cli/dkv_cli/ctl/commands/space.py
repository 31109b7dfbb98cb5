"""`dkvctl df`: show space usage, and how far back the history reaches."""

import time

import click

from dkv._limits import MAX_SPACE_DEPTH
from dkv._protocol import ops
from dkv._protocol.long_history import Floor
from dkv.client import Denied, NodeStatus
from dkv_actors.core.limits import KEY_OVERHEAD_BYTES
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import print_note, print_rows
from dkv_cli.parameter_types import BYTES
from dkv_services.admin.history_reach import find_reach, read_floors
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count, format_size

_COLUMNS = ("prefix", "keys", "live", "quota_used", "history", "history_since")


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
    plus the 512 bytes that the storage quota charges for each key. HISTORY SINCE is the local time
    from which all changes are kept. The last line shows the totals on the responding node, which
    scans all of its data for this command.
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
        floors = read_floors(client, status, prefix)
    reach = find_reach(floors, prefix, depth, [row.prefix for row in usage])
    rows: list[JsonObject] = [
        {
            "prefix": row.prefix,
            "keys": row.key_count,
            "live_bytes": row.live_bytes,
            "history_bytes": row.history_bytes,
            "history_start": _to_json(reach[row.prefix].visible),
            "hidden_history_start": _to_json(reach[row.prefix].hidden),
        }
        for row in usage
    ]
    if global_options.output_format == "table":
        for row in rows:
            row["prefix"] = row["prefix"] or ("(no prefix)" if depth else "(all keys)")
    print_rows(global_options.output_format, rows, _COLUMNS, _format_cells)
    print_note(_describe_file_sizes(status))


def _to_json(floor: Floor) -> JsonObject | None:
    start = {"revision": floor.revision, "timestamp_ms": floor.timestamp_ms}
    return start if floor.revision else None


def _format_start(start: JsonObject | None) -> str:
    if not start:
        return "the beginning"
    if not start["timestamp_ms"]:
        return f"revision {start['revision']}"
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(start["timestamp_ms"] // 1_000))


def _format_cells(row: JsonObject) -> JsonObject:
    since = _format_start(row["history_start"])
    if hidden := row["hidden_history_start"]:
        since += f" (hidden keys: {_format_start(hidden)})"
    live = format_size(row["live_bytes"])
    history = format_size(row["history_bytes"])
    quota_used = format_size(row["live_bytes"] + row["keys"] * KEY_OVERHEAD_BYTES)
    return {
        **row,
        "live": live,
        "quota_used": quota_used,
        "history": history,
        "history_since": since,
    }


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
    message += f"; recent history starts at revision {state_machine.compact_revision} ({history})"
    if status.consensus.feature_level < (level := ops.Changes.kind.level):
        message += f"; no long history before feature level {level}"
    elif limit := state_machine.long_history_bytes_max:
        used = format_size(state_machine.long_history_bytes)
        message += f"; long history uses {used} of {format_size(limit)}"
    return message
