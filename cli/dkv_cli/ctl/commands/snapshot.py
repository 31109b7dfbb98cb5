"""`dkvctl snapshot`: save and verify backups. See `dkv.backup`.

A backup contains every retained version of every key.
"""

import os
from functools import partial
from pathlib import Path

import click
from rich.filesize import decimal

from dkv.backup.download import download_backup
from dkv.backup.file_format import (
    BackupSummary,
    verify_backup,
)
from dkv.backup.rotation import Rotation
from dkv.etcd.snapshot.detection import open_backup
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import format_count, format_timestamp
from dkv.host.clock import now_ms
from dkv.host.files import input_name, open_input
from dkv.host.output_files import is_stdout, open_output
from dkv.kv.access_summary import access_summary
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_note, print_result, reserve_stdout_for
from dkv_cli.parameter_types import FILE, FILE_OR_DIRECTORY
from dkv_cli.progress import ProgressBar


@click.group(cls=CtlGroup)
def snapshot() -> None:
    """Save and verify cluster backups.

    To create a new cluster from a backup, use `dkv restore`.
    """


@snapshot.command()
@click.argument("file", type=FILE_OR_DIRECTORY)
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="Treat FILE as a directory: save a timestamped backup in it, and keep only this "
    "cluster's N most recent backups.",
)
@click.pass_obj
def save(global_options: GlobalOptions, file: Path, force: bool, keep: int | None) -> None:
    """Save a backup of all keys, history, grants and revocations to FILE.

    Requires the admin role. If FILE is -, writes to standard output. The backup is a consistent
    point-in-time snapshot. The file appears only once it is complete and has passed the same checks
    as in `inspect`. It contains every key and value, so protect it like a data directory.

    With --keep, the file name includes the UTC time and part of the cluster ID. Older backups with
    such names are deleted only after the new one is complete.

    If the cluster has lost quorum, add --read-level serializable --pin to back up the single node
    given by --endpoint.
    """
    is_directory = os.path.isdir(file) and not is_stdout(file)
    if keep and not is_directory:
        raise click.UsageError(
            f"directory {file} does not exist; --keep requires an existing directory"
        )
    if is_directory and not keep:
        raise click.UsageError(
            f"{file} is a directory; specify a file name, or add --keep N to save timestamped "
            "backups in it"
        )
    with global_options.client() as kv:
        # The field "of" holds the metadata of the snapshot that a part belongs to.
        rotation = Rotation(file, kv.snapshot_part()["of"]["cluster"], now_ms()) if keep else None
        if rotation:
            rotation.remove_unfinished()
            file = rotation.path
        with (
            open_output(file, replace=force, exists_hint="use --force to overwrite it") as stream,
            ProgressBar() as bar,
        ):
            summary = download_backup(kv, stream, partial(_show_progress, bar))
    record = {"file": str(file), "versions": summary.versions, "bytes": summary.size}
    destination = "standard output" if is_stdout(file) else file
    message = (
        f"Saved backup to {destination}: {format_count(summary.versions, 'key version')}, "
        f"{decimal(summary.size)}"
    )
    # If the backup went to standard output, print the result to standard error instead.
    with reserve_stdout_for(file):
        print_result(
            global_options.output_format,
            {**record, "hash": summary.digest.hex()},
            f"{message}, hash {summary.digest.hex()}",
        )
    _warn_about_orphans(summary)
    if rotation and keep:
        for path in rotation.remove_old(keep):
            print_note(f"deleted old backup {path}")


def _show_progress(bar: ProgressBar, versions: int, revisions: int, total_revisions: int) -> None:
    bar.show(f"saving backup: {format_count(versions, 'key version')}", revisions, total_revisions)


def _warn_about_orphans(summary: BackupSummary) -> None:
    """Warn about keys that are attached to a lease that no longer exists."""
    if summary.orphans:
        print_note(
            f"warning: the backup contains {format_count(len(summary.orphans), 'key')} whose "
            "lease no longer exists, due to a bug in dkv 0.3.0. A restore or upgrade deletes "
            "such keys. To list them, run `dkvctl snapshot inspect FILE -o json`; see "
            "docs/operations/upgrade.md for details"
        )


@snapshot.command()
@click.argument("file", type=FILE)
@click.pass_obj
def inspect(global_options: GlobalOptions, file: Path) -> None:
    """Verify the backup FILE offline, and summarize its contents.

    If FILE is -, reads from standard input. Exits with code 2 if FILE is corrupt, truncated, in a
    newer format, or not a backup. FILE may also be an etcd snapshot, unless it is a pipe.
    """
    with open_input(file) as stream:
        summary = verify_backup(open_backup(stream, input_name(file)))
    record = _to_json(summary)
    width = max(map(len, record))
    lines = []
    for name, value in record.items():
        if name == "wall":  # The wall-clock time of the backup, in Unix milliseconds.
            lines.append(f"{'saved':<{width}}  {format_timestamp(value) if value else 'unknown'}")
        else:
            lines.append(f"{name.replace('_', ' '):<{width}}  {value}")
    message = "\n".join((*lines, "\nChecksum OK"))
    print_result(global_options.output_format, record | {"orphans": summary.orphans}, message)
    for warning in summary.warnings:
        print_note(f"warning: {warning}")
    _warn_about_orphans(summary)


def _to_json(summary: BackupSummary) -> JsonObject:
    header = summary.header
    return {
        "cluster": header.cluster.hex(),
        "index": header.index,
        "term": header.term,
        "revision": header.revision,
        "keys": summary.keys,
        "versions": summary.versions,
        "sessions": header.sessions,
        "leases": len(header.leases),
        **access_summary(header.access),
        "state_hash": f"{header.state_hash:016x}",
        "wall": header.wall,
        "bytes": summary.size,
        "hash": summary.digest.hex(),
    }
