"""`dkvctl copy` and `move`: atomically copy or rename all keys under a prefix, or one key."""

from collections.abc import Callable, Sequence
from functools import partial

import click

from dkv._protocol.ops import Copy
from dkv._text.escaping import escape, quote_key
from dkv.client import SkippedKey
from dkv.client._plans.copies import describe_skipped_by
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.plan_output import skipped_to_json
from dkv_cli.ctl.raw_prefix import as_name, raw_prefix_option, refuse_bare_name
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import KEY
from dkv_cli.prompts import confirm
from dkv_services.formatting.text import format_count

_MAX_SHOWN_KEYS = 3

_single_key_option = click.option(
    "--single-key", is_flag=True, help="Take PREFIX and TO as the names of single keys."
)


@click.command(cls=CtlCommand)
@click.argument("prefix", type=KEY)
@click.argument("to", type=KEY)
@_single_key_option
@raw_prefix_option
@click.pass_obj
def copy(
    global_options: GlobalOptions, prefix: bytes, to: bytes, single_key: bool, raw_prefix: bool
) -> None:
    """Copy the keys under PREFIX to the prefix TO, in one revision.

    Running work is skipped: hidden names, such as a queue's, leased keys, and schedules' records.
    Existing keys are overwritten, but nothing is copied if one of them has a lease or is such a
    record. The limit is 4,096 keys and 1 MiB of values.

    \b
    Examples:
      dkvctl copy config/ staging/
      dkvctl copy --single-key db/host db/old-host
    """
    _copy(global_options, prefix, to, single_key=single_key, raw_prefix=raw_prefix)


@click.command(cls=CtlCommand)
@click.argument("prefix", type=KEY)
@click.argument("to", type=KEY)
@_single_key_option
@raw_prefix_option
@click.option("--yes", is_flag=True, help="Overwrite existing keys without asking.")
@click.pass_obj
def move(
    global_options: GlobalOptions,
    prefix: bytes,
    to: bytes,
    single_key: bool,
    raw_prefix: bool,
    yes: bool,
) -> None:
    """Atomically move all keys under PREFIX to the prefix TO.

    Asks before it overwrites existing keys. Nothing is moved, and the exit code is 4, if one of
    them changes in the meantime, has another lease or is a schedule's record. Queues and schedules
    move too, unless a job or a run is in progress, and keys keep their leases. The limit is 2,048
    keys and 1 MiB of values.

    \b
    Examples:
      dkvctl move staging/ config/
      dkvctl move --single-key db/host db/server
    """
    _copy(
        global_options,
        prefix,
        to,
        single_key=single_key,
        raw_prefix=raw_prefix,
        delete_source=True,
        on_overwrite=None if yes else partial(_confirm_overwrite, global_options),
    )


def _confirm_overwrite(global_options: GlobalOptions, keys: Sequence[bytes]) -> None:
    shown = ", ".join(map(quote_key, keys[:_MAX_SHOWN_KEYS]))
    if len(keys) > _MAX_SHOWN_KEYS:
        shown += ", …"
    action = f"Overwrite {format_count(len(keys), 'key')} ({shown})"
    confirm(action, global_options.describe_cluster(), "cancelled; nothing was moved")


def _copy(
    global_options: GlobalOptions,
    prefix: bytes,
    to: bytes,
    *,
    single_key: bool,
    raw_prefix: bool,
    delete_source: bool = False,
    on_overwrite: Callable[[Sequence[bytes]], None] | None = None,
) -> None:
    if not single_key:
        for name in (prefix, to):
            refuse_bare_name(name, raw_prefix, "For one key, add --single-key.")
    elif raw_prefix:
        raise click.UsageError("--single-key cannot be used with --raw-prefix")
    skipped: list[SkippedKey] = []
    with global_options.client() as client:
        count = client.copy(
            as_name(prefix, raw_prefix),
            as_name(to, raw_prefix),
            move=delete_source,
            single_key=single_key,
            on_overwrite=on_overwrite,
            on_skip=skipped.extend,
        )
    for note in describe_skipped_by(Copy(prefix, to), skipped):
        print_note(note)
    if not count:
        keys = "other keys" if skipped else "keys"
        message = f'key "{escape(prefix)}" not found'
        if not single_key:
            message = f'no {keys} found with prefix "{escape(prefix)}"'
        raise CommandError(message, Exit.NOT_FOUND)
    verb = "moved" if delete_source else "copied"
    record = {verb: count, "skipped": skipped_to_json(skipped)}
    print_result(global_options.output_format, record, f"{verb} {format_count(count, 'key')}")
