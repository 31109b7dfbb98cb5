"""`dkvctl snapshot`: save a backup of a running cluster, and verify a backup.

Owns: the order in which parts are requested, and what is shown. Any node can send the next part.
The format of a backup is in `dkv.backup.file_format`.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from rich.filesize import decimal

from dkv.backup.file_format import (
    BackupReader,
    BackupSummary,
    parse_header,
    save_backup,
    verify_backup,
)
from dkv.backup.rotation import Rotation
from dkv.client import Client
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import format_count, format_timestamp
from dkv.host.clock import now_ms
from dkv.host.files import input_name, open_input
from dkv.host.output_files import is_stdout, open_output
from dkv.kv.access_summary import access_summary
from dkv.kv.revision_gaps import gaps_from_pairs
from dkv.kv.version import Version
from dkv.limits import MAX_SUB_REVISIONS
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_note, print_result, reserve_stdout_for
from dkv_cli.parameter_types import FILE, FILE_OR_DIRECTORY
from dkv_cli.progress import ProgressBar


@click.group(cls=CtlGroup)
def snapshot() -> None:
    """Save a backup of a running cluster, or verify a backup.

    To make the nodes of a new cluster from a backup, use `dkv restore`.
    """


# -- save ----------------------------------------------------------------------------------------
@snapshot.command()
@click.argument("file", type=FILE_OR_DIRECTORY)
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="FILE is a folder: save into it, and keep the newest N backups of this cluster there.",
)
@click.pass_obj
def save(global_options: GlobalOptions, file: Path, force: bool, keep: int | None) -> None:
    """Save all keys with their history, and all grants and revocations, to FILE. Needs an admin.

    If FILE is -, it goes to standard output. The backup has the data of one moment, even if the
    cluster is written to meanwhile. The file appears only when it is complete and has passed the
    checks of `inspect`. It holds every key and value, so keep it as safe as the nodes.

    With --keep, the file's name has the time in UTC and a part of the cluster's id. Older files
    with such names are deleted only after the new one is complete.

    If the cluster has no majority, add --read-level serializable --pin to save the data of the one
    node in --endpoint.
    """
    is_folder = os.path.isdir(file) and not is_stdout(file)
    if keep and not is_folder:
        raise click.UsageError(f"--keep needs a folder that exists, and {file} is none")
    if is_folder and not keep:
        raise click.UsageError(f"{file} is a directory: name a file in it, or add --keep N")
    with global_options.client() as kv:
        rotation = Rotation(file, kv.snapshot_part()["of"]["cluster"], now_ms()) if keep else None
        if rotation:
            rotation.remove_unfinished()
            file = rotation.path
        with (
            open_output(file, replace=force, exists_hint="use --force") as stream,
            ProgressBar() as bar,
        ):
            first = kv.snapshot_part()
            saved = save_backup(stream, parse_header(first["of"], now_ms()), _parts(kv, first, bar))
    facts = {"file": str(file), "versions": saved.versions, "bytes": saved.size}
    place = "standard output" if is_stdout(file) else file
    message = f"{place}: {format_count(saved.versions, 'version')}, {decimal(saved.size)}"
    with reserve_stdout_for(file):
        print_result(
            global_options.output_format,
            {**facts, "hash": saved.digest.hex()},
            f"{message}, hash {saved.digest.hex()}",
        )
    _warn_of_orphans(saved)
    for old in rotation.remove_old(keep) if rotation and keep else ():
        print_note(f"{old}: deleted")


def _parts(kv: Client, part: dict[str, Any], bar: ProgressBar) -> Iterator[list[Version]]:
    """Yield the versions of the first part, and of all that follow."""
    begun = {k: part["of"][k] for k in ("cluster", "index", "revision", "compacted")}
    gaps = gaps_from_pairs(part["of"].get("gaps", ()))
    total = gaps.count_through(begun["revision"])
    count = 0
    while part["versions"]:
        yield [Version(*fields) for fields in part["versions"]]
        count += len(part["versions"])
        done = gaps.count_through(part["next"] // MAX_SUB_REVISIONS)
        bar.show(f"saving, {format_count(count, 'version')}", done, total)
        part = kv.snapshot_part(**begun, after=part["next"])


def _warn_of_orphans(contents: BackupSummary) -> None:
    if contents.orphans:
        print_note(
            f"warning: {format_count(len(contents.orphans), 'key')} outlived a lease under dkv 0.3.0, "
            "and will be deleted by a restore or an upgrade. `dkvctl snapshot inspect -o json` "
            "names them; see CHANGELOG.md"
        )


# -- inspect -------------------------------------------------------------------------------------
@snapshot.command()
@click.argument("file", type=FILE)
@click.pass_obj
def inspect(global_options: GlobalOptions, file: Path) -> None:
    """Verify the backup FILE, and show what it holds. Needs no cluster.

    If FILE is -, it is read from standard input. Exits with 2 if FILE is damaged, cut short, in a
    newer format or not a backup.
    """
    with open_input(file) as stream:
        contents = verify_backup(BackupReader(stream, input_name(file)))
    record = _record(contents)
    width = max(map(len, record))
    saved = format_timestamp(record["wall"])
    shown = {"saved" if k == "wall" else k: saved if k == "wall" else v for k, v in record.items()}
    lines = (f"{name.replace('_', ' '):<{width}}  {value}" for name, value in shown.items())
    message = "\n".join((*lines, "\nSound: its hash was verified."))
    print_result(global_options.output_format, record | {"orphans": contents.orphans}, message)
    _warn_of_orphans(contents)


def _record(contents: BackupSummary) -> JsonObject:
    origin = contents.header
    fields: dict[str, Any] = {
        "cluster": origin.cluster.hex(),
        "index": origin.index,
        "term": origin.term,
        "revision": origin.revision,
        "keys": contents.keys,
        "versions": contents.versions,
        "sessions": origin.sessions,
        "leases": len(origin.leases),
        **access_summary(origin.access),
        "state_hash": f"{origin.state_hash:016x}",
        "wall": origin.wall,
        "bytes": contents.size,
        "hash": contents.digest.hex(),
    }
    return fields
