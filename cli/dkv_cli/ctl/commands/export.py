"""`dkvctl export`: write keys and values as JSON lines, which `dkvctl import` reads.

Owns: the order of an export, and its progress. The format of a line is in `export_format`.
"""

from pathlib import Path
from typing import IO

import click

from dkv.client import Client
from dkv.formatting.text import format_count
from dkv.host.output_files import open_output
from dkv.import_export.export_format import ExportWriter
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import print_note
from dkv_cli.parameter_types import BYTES, FILE
from dkv_cli.progress import ProgressBar


@click.command(name="export", cls=CtlCommand)
@click.argument("path", type=FILE)
@click.option(
    "--prefix", type=BYTES, default=b"", metavar="TEXT", help="Export only keys with this prefix."
)
@click.option(
    "--revision",
    type=click.IntRange(1),
    metavar="N",
    help="Export the data as it was at revision N, if that is not compacted yet.  "
    "[default: the newest]",
)
@click.option("--force", is_flag=True, help="Replace PATH if it exists.")
@click.pass_obj
def export_keys(
    global_options: GlobalOptions, path: Path, prefix: bytes, revision: int | None, force: bool
) -> None:
    """Write keys and values to the file PATH, one JSON object per line.

    If PATH is -, they go to standard output. All keys are from the same revision, even if the
    cluster is written to meanwhile. The file appears only when it is complete. Its first and last
    line let `dkvctl import` notice missing lines. Keys and values that are not UTF-8 are written as
    {"base64": "..."}.

    An export holds no revisions, authors or history. Keys with a lease, such as locks, are left
    out. For a full backup use `dkvctl snapshot save`.
    """
    with (
        global_options.client() as kv,
        open_output(path, replace=force, exists_hint="use --force") as file,
    ):
        message = _export(kv, file, prefix, revision)
    print_note(message)


def _export(kv: Client, file: IO[bytes], prefix: bytes, revision: int | None) -> str:
    """Write all keys that have no lease. Returns a sentence that says how many there were."""
    with ProgressBar() as bar:
        total = kv.count(prefix, revision=revision) if bar.is_shown else None
        page = kv.page(prefix, full=True, revision=revision)
        writer = ExportWriter(file, page.revision)
        leased = 0
        while True:
            for item in page.items:
                assert item.value is not None
                if item.lease:
                    leased += 1
                else:
                    writer.add(item.key, item.value)
            bar.show(f"exporting, {format_count(writer.keys, 'key')}", writer.keys + leased, total)
            if not page.token:
                break
            page = kv.page(prefix, full=True, revision=revision, token=page.token)
        writer.finish()
    rest = f"; left out {format_count(leased, 'key')} with a lease, which an import would make permanent"
    message = f"exported {format_count(writer.keys, 'key')} as of revision {page.revision}"
    return message + rest if leased else message
