"""`dkvctl snapshot`: save and verify backups. See `dkv.backup`.

A backup contains every retained version of every key.
"""

import os
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import IO

import click
from rich.filesize import decimal

from dkv.backup.download import SnapshotDownload, download_backup
from dkv.backup.encryption import Identity, encrypting
from dkv.backup.file_format import (
    BackupSummary,
    verify_backup,
)
from dkv.backup.object_store import parse_url
from dkv.backup.rotation import Rotation
from dkv.backup.snapshot_files import create_snapshot, find_snapshot, open_snapshot, snapshot_name
from dkv.backup.stores import open_store
from dkv.errors import Misconfigured
from dkv.etcd.snapshot.detection import open_backup
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import format_count, format_timestamp
from dkv.host.clock import now_ms
from dkv.host.output_files import is_stdout
from dkv.kv.access_summary import access_summary
from dkv_cli.backup_options import URL, encryption_options, identity_option, resolve_recipients
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_note, print_result, print_warning, reserve_stdout_for
from dkv_cli.progress import ProgressBar


@click.group(cls=CtlGroup)
def snapshot() -> None:
    """Save and verify cluster backups.

    To create a new cluster from a backup, use `dkv restore`.
    """


@snapshot.command()
@click.argument("file", type=URL)
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="Treat FILE as a directory or prefix: save a timestamped backup in it, and keep only "
    "this cluster's N most recent backups.",
)
@encryption_options
@click.pass_obj
def save(
    global_options: GlobalOptions,
    file: str,
    force: bool,
    keep: int | None,
    recipient: tuple[str, ...],
    recipients_file: tuple[Path, ...],
    no_encryption: bool,
) -> None:
    """Save a backup of all keys, history, grants and revocations to FILE.

    Requires the admin or backup role. FILE is a path, - for standard output, or an s3://, gs:// or
    az:// URL. The backup is a consistent point-in-time snapshot. It appears only once it is
    complete and has passed the same checks as in `inspect`. It contains every key and value, so a
    bucket requires --recipient or --no-encryption.

    With --keep, the file name includes the UTC time and part of the cluster ID. Older backups with
    such names are deleted after the new one is complete. If there is no space for it, those beyond
    the newest N are deleted first.

    If the cluster has lost quorum, add --read-level serializable --pin to back up the single node
    given by --endpoint.
    """
    _check_destination(file, keep)
    recipients = resolve_recipients(file, recipient, recipients_file, no_encryption)
    with global_options.client() as kv:

        def write(stream: IO[bytes]) -> BackupSummary:
            with encrypting(stream, recipients) as plaintext, ProgressBar() as bar:
                return download_backup(kv, plaintext, partial(_show_progress, bar))

        if keep:
            with closing(SnapshotDownload(kv)) as probe:
                cluster = probe.header.cluster
            rotation = Rotation(open_store(file), cluster, now_ms(), bool(recipients))
            file = rotation.url
            summary = rotation.save(
                write, keep, lambda url: print_note(f"deleted old backup {url}")
            )
        else:
            with create_snapshot(file, replace=force) as stream:
                summary = write(stream)
    _print_saved(global_options, file, summary, bool(recipients))


def _check_destination(file: str, keep: int | None) -> None:
    location = parse_url(file)
    if isinstance(location, Path):
        is_directory = os.path.isdir(location) and not is_stdout(location)
        if keep and not is_directory:
            raise click.UsageError(
                f"directory {file} does not exist; --keep requires an existing directory"
            )
    else:
        is_directory = file.endswith("/") or not location.path
    if is_directory and not keep:
        raise click.UsageError(
            f"{file} is a directory; specify a file name, or add --keep N to save timestamped "
            "backups in it"
        )


def _print_saved(
    global_options: GlobalOptions, file: str, summary: BackupSummary, is_encrypted: bool
) -> None:
    record = {"file": file, "versions": summary.versions, "bytes": summary.size}
    destination = "standard output" if is_stdout(Path(file)) else file
    kind = "encrypted backup" if is_encrypted else "backup"
    message = (
        f"Saved {kind} to {destination}: {format_count(summary.versions, 'key version')}, "
        f"{decimal(summary.size)}"
    )
    # If the backup went to standard output, print the result to standard error instead.
    with reserve_stdout_for(Path(file)):
        print_result(
            global_options.output_format,
            {**record, "hash": summary.digest.hex()},
            f"{message}, hash {summary.digest.hex()}",
        )
    _warn_about_orphans(summary)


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
@click.argument("file", type=URL)
@identity_option
@click.pass_obj
def inspect(global_options: GlobalOptions, file: str, identities: tuple[Identity, ...]) -> None:
    """Verify the backup FILE offline, and summarize its contents.

    FILE is a path, - for standard input, or the URL of an object. For a directory or prefix that
    `save --keep` writes to, verifies the newest backup. An unencrypted local file may also be an
    etcd snapshot.

    Exits with code 2 if FILE is corrupt, truncated, in a newer format, or not a backup.
    """
    url = find_snapshot(file)
    if url is None:
        raise Misconfigured(
            f"no snapshot found at {file}; check the name, or use `dkvctl backup verify` for a "
            "continuous backup"
        )
    if url != file:
        print_note(f"the newest snapshot is {url}")
    with open_snapshot(url, identities, print_warning) as stream:
        summary = verify_backup(open_backup(stream, snapshot_name(url)))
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
        print_warning(warning)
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
