"""`dkvctl export`: write keys and values as JSON lines."""

from pathlib import Path

import click

from dkv._host.output_files import open_output
from dkv._text.escaping import quote_key
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import raw_prefix_option, refuse_bare_name
from dkv_cli.output import print_note, print_warning
from dkv_cli.parameter_types import BYTES, File
from dkv_cli.progress import ProgressBar
from dkv_services.admin.import_export.exporter import (
    ExportResult,
    refuse_empty_replacement,
    write_export,
)
from dkv_services.formatting.text import format_count


@click.command(name="export", cls=CtlCommand)
@click.argument("path", type=File("to export the keys under a prefix, add --prefix PREFIX"))
@click.option(
    "--prefix",
    type=BYTES,
    default=b"",
    metavar="PREFIX",
    help="Export only the keys under this prefix, such as config/.",
)
@raw_prefix_option
@click.option(
    "--revision",
    type=click.IntRange(1),
    metavar="N",
    help="Export the keys as of revision N, which must not have been compacted.  [default: the "
    "current revision]",
)
@click.option(
    "--force", is_flag=True, help="Overwrite PATH if it exists, but not with an export of no keys."
)
@click.pass_obj
def export_keys(
    global_options: GlobalOptions,
    path: Path,
    prefix: bytes,
    raw_prefix: bool,
    revision: int | None,
    force: bool,
) -> None:
    """Export keys and values to the file PATH as JSON lines.

    If PATH is -, writes to standard output. All keys are read at the same revision, and the file is
    created atomically. A header and a trailer let `dkvctl import` detect missing lines. Keys and
    values that are not UTF-8 are written as {"base64": "..."}.

    An export contains no revisions, authors or history, and omits keys attached to a lease, such as
    locks. For a full backup, use `dkvctl snapshot save`.
    """
    refuse_bare_name(prefix, raw_prefix)
    with (
        global_options.client() as client,
        open_output(path, replace=force, exists_hint="use --force to overwrite it") as file,
        # The next command of a pipeline, such as `import`, may draw its own bar on the same line.
        ProgressBar(is_enabled=str(path) != "-") as bar,
    ):
        result = write_export(client, file, prefix, revision, bar)
        refuse_empty_replacement(path, result)
    if prefix and not result.key_count and not result.leased_count:
        print_warning(f"no keys start with {quote_key(prefix)}; check the prefix")
    print_export_summary(result)


def print_export_summary(result: ExportResult) -> None:
    """Report on standard error how many keys were exported and skipped."""
    message = f"exported {format_count(result.key_count, 'key')} as of revision {result.revision}"
    if result.leased_count:
        leased_keys = format_count(result.leased_count, "key")
        message += f"; skipped {leased_keys} attached to a lease"
    print_note(message)
