"""`dkvctl watch`: print each change of a key or prefix, or run a command for it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import click

from dkv._text.escaping import escape
from dkv.client import AsyncClient, Compacted, Event
from dkv_cli.ctl.argument_parsing import WrapperCommand
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.ctl.streaming_output import RowStream
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.output import print_note
from dkv_cli.parameter_types import BYTES, COUNT, REVISION
from dkv_services.formatting.items import format_event_value, watch_event_to_json
from dkv_services.formatting.json_values import JsonObject
from dkv_services.supervisor.on_change import WatchRunner

# The initial keys arrive together, and formatting all at once would multiply their memory.
_MAX_BATCH_EVENTS = 1_000


@click.command(cls=WrapperCommand)
@click.argument("key", type=BYTES)
@click.option("--prefix", is_flag=True, help="Watch all keys that start with KEY.")
@click.option(
    "--revision",
    type=REVISION,
    metavar="N",
    help="Start watching at revision N (inclusive).  [default: new changes only]",
)
@click.option(
    "--initial",
    is_flag=True,
    help="Report the existing keys as put events before watching for changes.",
)
@click.option("--prev-kv", is_flag=True, help="Also print each key's value from before the change.")
@click.option(
    "--only", type=click.Choice(("puts", "deletes")), help="Report only events of this type."
)
@click.option("--limit", type=COUNT, metavar="N", help="Exit after N events.")
@click.option(
    "--batch",
    is_flag=True,
    help="Run COMMAND once per batch of pending changes instead of once per event.",
)
@click.pass_obj
def watch(
    global_options: GlobalOptions,
    /,
    key: bytes,
    prefix: bool,
    limit: int | None,
    batch: bool,
    command: list[str],
    **watch_options: Any,
) -> None:
    """Print each change to KEY, exactly once and in order, until interrupted.

    The watch survives node failures. If changes are compacted before they are delivered, exits with
    code 4. With --initial, emits a `reset` event followed by the current keys instead.

    If COMMAND is given, runs it for each event in turn instead of printing. COMMAND receives the
    value on standard input, and the environment variables DKV_EVENT (put, delete or reset),
    DKV_KEY, DKV_KEY_HEX (for keys with a NUL byte, which DKV_KEY shows as \\x00), DKV_KEY_VERSION,
    DKV_MOD_REVISION, DKV_CREATE_REVISION, DKV_AUTHOR, DKV_TIMESTAMP_MS, DKV_LEASE and
    DKV_STORE_REVISION. DKV_LAST is 0 if more events of that store revision follow, and 1 otherwise.

    With --batch, COMMAND runs once for the initial keys, even if there are none. Each later run
    covers all changes since the last run started. COMMAND receives DKV_STORE_REVISION, and the
    latest event for each changed key as JSON lines on standard input.

    If COMMAND fails, the watch reports the failure and continues. A signal that stops the watch is
    forwarded to COMMAND, which then has 5 seconds to exit, along with its children.

    \b
    Examples:
      dkvctl watch config/ --prefix --initial
      dkvctl watch config/ --prefix --batch -- systemctl reload nginx
    """
    if not key and not prefix:
        raise click.UsageError("KEY must not be empty; to watch all keys, add --prefix")
    if watch_options["initial"] and watch_options["revision"]:
        raise click.UsageError("--initial cannot be used with --revision")
    if batch and not command:
        raise click.UsageError("--batch requires a COMMAND after --")
    if watch_options["prev_kv"] and command and not batch:
        raise click.UsageError("--prev-kv cannot be used with COMMAND unless --batch is set")
    if key.endswith(b"/") and not prefix:
        print_note(
            f'watching only the exact key "{escape(key)}"; to watch all keys under it, add --prefix'
        )
    watch_options |= {
        "prefix" if prefix else "key": key,
        "revision": watch_options["revision"] or 0,
    }
    click.get_current_context().with_resource(logging_to_stderr("dkv.client"))
    batches = _watch_batches(global_options.client_options(), watch_options, limit)
    try:
        if command:
            events = (event async for each in batches for event in each)
            asyncio.run(WatchRunner(command, log=print_note).run(events, batch))
        else:
            asyncio.run(
                _print_events(global_options.output_format, batches, watch_options["prev_kv"])
            )
    except Compacted as error:
        hint = "use --initial to start from the current keys"
        if error.oldest_revision:
            message = "the watched revision was compacted, or the cluster was restored or recreated"
            hint += (
                f", or --revision {error.oldest_revision} to start from the oldest available "
                "revision"
            )
        else:
            message = "the cluster's data was rolled back, so earlier events may have been undone"
        raise CommandError(f"{message}; {hint}", Exit.FAILED) from None


async def _watch_batches(
    client_options: dict[str, Any], watch_options: dict[str, Any], limit: int | None
) -> AsyncIterator[list[Event]]:
    """Yield up to `limit` events, in lists of those that have arrived together.

    If --initial finds no keys, one progress event is yielded so that --batch still runs once.
    """
    async with (
        AsyncClient(**client_options) as client,
        # With progress events, a frozen node is noticed within seconds.
        client.watch(**watch_options, progress=True) as watcher,
    ):
        is_initial = watch_options["initial"]
        while limit != 0:
            batch = await watcher.batch()
            if is_initial and batch[0].kind == "progress":
                yield batch[:1]
            is_initial = False
            events = [event for event in batch if event.kind != "progress"][:limit]
            for start in range(0, len(events), _MAX_BATCH_EVENTS):
                yield events[start : start + _MAX_BATCH_EVENTS]
            if limit is not None:
                limit -= len(events)


async def _print_events(
    output_format: str, batches: AsyncIterator[list[Event]], prev_kv: bool
) -> None:
    def to_cells(record: JsonObject) -> JsonObject:
        is_table = output_format == "table"
        return {
            "revision": record["mod_revision"],
            "op": f"{record['event']:6}" if is_table else record["event"],
            "key": record["key"],
            "prev_kv": record["prev_kv"] and record["prev_kv"]["value"],
            "value": format_event_value(record) if is_table else record["value"],
        }

    stream = RowStream(
        output_format, ("revision", "op", "key", *(["prev_kv"] if prev_kv else []), "value")
    )
    async for events in batches:
        if events[0].kind != "progress":
            stream.add(list(map(watch_event_to_json, events)), to_cells)
