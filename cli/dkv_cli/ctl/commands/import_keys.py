"""`dkvctl import`: put keys from a directory or JSON lines."""

import asyncio
from pathlib import Path

import click

from dkv._host.files import input_name
from dkv._host.text import quote_key
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_result
from dkv_cli.parameter_types import BYTES, FILE_OR_DIRECTORY
from dkv_cli.progress import ProgressBar
from dkv_services.admin.import_export.importer import Importer
from dkv_services.formatting.text import format_count, join_sentences

_MAX_LISTED_KEYS = 3  # An error message lists at most this many keys.


@click.command(name="import", cls=CtlCommand)
@click.argument("path", type=FILE_OR_DIRECTORY)
@click.option(
    "--prefix",
    type=BYTES,
    default=b"",
    metavar="PREFIX",
    help="Prepend this prefix to every imported key.",
)
@click.option(
    "--if-absent",
    is_flag=True,
    help="Do not overwrite existing keys. Keys that have a different value are reported and "
    "skipped.",
)
@click.option(
    "--hidden",
    is_flag=True,
    help="Also import hidden files and directories, and symlinks to hidden files. They often "
    "contain secrets.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Validate the input and report what would be skipped, without writing any keys.",
)
@click.pass_obj
def import_keys(
    global_options: GlobalOptions,
    path: Path,
    prefix: bytes,
    if_absent: bool,
    hidden: bool,
    dry_run: bool,
) -> None:
    """Import keys from the directory or file PATH.

    For a directory, each file's relative path becomes a key and its contents the value. Files and
    directories inside it whose names start with a dot, such as .git and .env, are left out unless
    --hidden is set.

    A file must contain JSON lines, as written by `dkvctl export` or `dkvctl list -o jsonl`. If PATH
    is -, reads JSON lines from standard input.

    Existing keys are overwritten unless --if-absent is set.

    Oversized or unreadable items, and existing keys attached to a lease, are reported and skipped.
    So are symlinks that point outside the directory, to a directory, or without --hidden to a
    hidden path. A truncated export file is rejected before anything is written, but in a pipe,
    truncation is detected only at the end. An import is safe to repeat.
    """
    with ProgressBar() as bar:
        importer = Importer(
            bar, prefix=prefix, dry_run=dry_run, if_absent=if_absent, include_hidden=hidden
        )
        try:
            asyncio.run(importer.run(global_options.client_options(), path))
        except KeyboardInterrupt:
            raise CommandError(_describe_interrupt(importer, dry_run), Exit.INTERRUPTED) from None
    _print_summary(global_options.output_format, importer, dry_run)
    _raise_if_incomplete(importer, input_name(path), dry_run)


def _describe_interrupt(importer: Importer, dry_run: bool) -> str:
    if dry_run:
        return "interrupted; no keys were imported"
    message = f"interrupted after importing {format_count(importer.written_count, 'key')}"
    if importer.uncertain_keys:
        message += f", and {len(importer.uncertain_keys):,} more may have been written"
    return f"{message}; run the import again to finish it"


def _print_summary(output_format: str, importer: Importer, dry_run: bool) -> None:
    record = {"put": importer.put_count, "skipped": importer.skipped_count}
    message = (
        f"{'would import' if dry_run else 'imported'} {format_count(importer.written_count, 'key')}"
    )
    if importer.unchanged_count:
        message += f" ({importer.unchanged_count:,} already had the same value)"
    if importer.skipped_count:
        message += f", skipped {importer.skipped_count:,}"
    print_result(output_format, record, message)


def _raise_if_incomplete(importer: Importer, source_name: str, dry_run: bool) -> None:
    if keys := importer.uncertain_keys:
        examples = ", ".join(map(quote_key, keys[:_MAX_LISTED_KEYS]))
        if len(keys) > _MAX_LISTED_KEYS:
            examples += ", ..."
        message = (
            f"{format_count(len(keys), 'key')} may or may not have been imported ({examples}); it "
            "is safe to run the import again"
        )
        raise CommandError(join_sentences(str(importer.error), message), Exit.OUTCOME_UNKNOWN)
    if importer.error:
        exit_code = Exit.FAILED if importer.put_count else exit_code_for(importer.error)
        raise CommandError(
            join_sentences(
                str(importer.error), "The remaining keys were not imported; run the import again"
            ),
            exit_code,
        )
    if importer.source_problem:
        message = f"{source_name}: {importer.source_problem}"
        if dry_run or not importer.put_count:
            raise CommandError(join_sentences(message, "No keys were imported"), Exit.USAGE)
        outcome = (
            f"Imported {format_count(importer.written_count, 'key')} before detecting this problem"
        )
        raise CommandError(join_sentences(message, outcome), Exit.FAILED)
    if importer.conflict_count and importer.conflict_count == importer.skipped_count:
        raise CommandError(
            f"the cluster differs from the source in {format_count(importer.conflict_count, 'key')}"
            "; --if-absent keeps the existing values",
            Exit.FAILED,
        )
    if importer.skipped_count:
        raise CommandError(
            f"{format_count(importer.skipped_count, 'item')} could not be imported; see the "
            "reasons listed above",
            Exit.FAILED,
        )
