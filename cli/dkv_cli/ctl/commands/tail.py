"""`dkvctl tail`: print writes and cluster events as they are applied."""

import asyncio
import sys
import time

import click

from dkv._text.escaping import escape
from dkv.client import Denied, RequestError
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import Table, format_json, print_note
from dkv_cli.parameter_types import BYTES, IDENTIFIER
from dkv_services.admin.monitoring.log_tail import AppliedCommand, apply_latency_us, follow_log
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_duration

# The table hides these operations, because they occur every second while leases exist.
_HIDDEN_OPS = ("noop", "lease_renew")
_COLUMNS = ("time", "index", "term", "op", "author", "revision", "size", "took", "key")


@click.command(cls=CtlCommand)
@click.option(
    "--node",
    "nodes",
    type=IDENTIFIER,
    multiple=True,
    metavar="NAME",
    help="Read the log from this node only. Can be repeated.",
)
@click.option("--prefix", type=BYTES, help="Print only writes that overlap this prefix.")
@click.option(
    "--author",
    type=IDENTIFIER,
    metavar="NAME",
    help="Print only writes by the client whose certificate has this name.",
)
@click.option(
    "--from",
    "first",
    type=click.IntRange(1),
    metavar="INDEX",
    help="Raft log index to start from. Only recent entries that are still in a node's memory can "
    "be shown.  [default: new entries only]",
)
@click.pass_obj
def tail(
    global_options: GlobalOptions,
    nodes: tuple[str, ...],
    prefix: bytes | None,
    author: str | None,
    first: int | None,
) -> None:
    """Stream the key, client and latency of every write.

    Requires the admin role. TOOK is the time from the leader's proposal until the first node
    applied the write. Values are not shown.

    A write of several keys is shown with one of them, or with the start of its range. The keys of
    an expired or revoked lease are shown as lease_delete, and a queue's claims as lease_detach. The
    table omits lease renewals and no-op entries; use -o jsonl to include them. To follow keys and
    values, use `dkvctl watch`.
    """
    if global_options.output_format == "raw":
        raise click.UsageError(
            "`dkvctl tail` does not support raw output; use table, json or jsonl"
        )
    client_options = global_options.client_options()
    printer = TailPrinter(global_options.output_format)
    try:
        asyncio.run(
            follow_log(
                client_options,
                printer,
                nodes=nodes,
                first_index=first,
                prefix=prefix,
                author=author,
            )
        )
    except Denied:
        raise
    except RequestError as error:
        raise CommandError(
            f"cannot read the log from any node: {error}", Exit.UNAVAILABLE
        ) from error


class TailPrinter:
    """A `TailListener` that prints a table or JSON lines."""

    def __init__(self, output_format: str) -> None:
        self._output_format = output_format
        self._table = Table(_COLUMNS)

    def on_commands(self, commands: list[AppliedCommand]) -> None:
        """Print one row per command."""
        rows = [_command_to_json(command) for command in commands]
        if self._output_format != "table":
            for row in rows:
                click.echo(format_json(row))
        elif cells := [_format_cells(row) for row in rows if row["op"] not in _HIDDEN_OPS]:
            self._table.add(cells)
        sys.stdout.flush()

    def on_event(self, kind: str, message: str, **details: str | int) -> None:
        """Print an event between the rows. In the table format it goes to standard error."""
        if self._output_format == "table":
            print_note(click.style(f"-- {message}", bold=True))
        else:
            click.echo(format_json({"event": kind, "message": message, **details}))


def _command_to_json(applied_command: AppliedCommand) -> JsonObject:
    entry = applied_command.entry
    command = applied_command.command
    return {
        "index": entry.index,
        "term": entry.term,
        "timestamp_ms": entry.timestamp_ms,
        "op": command.op if command else entry.kind,
        "key": command.key if command else None,
        "author": command.author if command else None,
        "revision": command.revision if command else None,
        "bytes": command.value_bytes if command else entry.size_bytes,
        "session": command.session if command else None,
        "code": command.code if command else None,
        "took_us": apply_latency_us(entry),
        "proposer": entry.proposer,
        "node": applied_command.node,
    }


def _format_cells(row: JsonObject) -> JsonObject:
    """Format a table row. A rejected command shows its error code in the revision column."""
    local_time = time.localtime(row["timestamp_ms"] / 1_000)
    is_rejected = row["code"] not in (None, "ok")
    return {
        **row,
        "time": f"{time.strftime('%H:%M:%S', local_time)}.{row['timestamp_ms'] % 1_000:03}",
        "index": f"{row['index']:7}",
        "op": f"{row['op'] or '?':13}",
        "author": f"{escape(row['author'] or ''):8}",
        "size": f"{row['bytes']:5}",
        "revision": row["code"] if is_rejected else f"{row['revision'] or '':>8}",
        "took": f"{'' if row['took_us'] is None else format_duration(row['took_us']):>8}",
    }
