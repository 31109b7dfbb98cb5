"""`dkvctl snapshot`: save and verify backups."""

import os
from functools import partial
from pathlib import Path

import click
from rich.filesize import decimal

from dkv._errors import Misconfigured
from dkv._host.output_files import is_stdout
from dkv._unix_time import format_timestamp
from dkv_actors.core.kv.access import access_summary
from dkv_cli.backup_options import URL, encryption_options, identity_option, resolve_recipients
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_note, print_result, print_warning, reserve_stdout_for
from dkv_cli.parameter_types import names_folder
from dkv_cli.progress import ProgressBar
from dkv_services.backup.download import download_backup
from dkv_services.backup.encryption import AgeIdentity, encrypting
from dkv_services.backup.file_format import (
    BackupSummary,
    verify_backup,
)
from dkv_services.backup.object_store import parse_url
from dkv_services.backup.snapshot_files import (
    create_snapshot,
    is_snapshot,
    open_snapshot,
    snapshot_name,
)
from dkv_services.etcd.snapshot.detection import open_backup
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count


@click.group(cls=CtlGroup)
def snapshot() -> None:
    """Save and verify cluster backups.

    To create a new cluster from a backup, use `dkv restore`.
    """


@snapshot.command()
@click.argument("file", type=URL)
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@encryption_options
@click.pass_obj
def save(
    global_options: GlobalOptions,
    file: str,
    force: bool,
    recipient: tuple[str, ...],
    recipients_file: tuple[Path, ...],
    no_encryption: bool,
) -> None:
    """Save a backup of all keys, history and access rules to FILE.

    Requires the admin or backup role. FILE is a path, - for standard output, or an s3://, gs:// or
    az:// URL. The backup is a consistent point-in-time snapshot. It appears only once it is
    complete and has passed the same checks as in `inspect`. It contains every key and value, so a
    bucket requires --recipient or --no-encryption.

    If the cluster has lost quorum, add --consistency serializable --pin to back up the single node
    given by --endpoint.
    """
    _check_destination(file)
    recipients = resolve_recipients(file, recipient, recipients_file, no_encryption)
    with (
        global_options.client() as kv,
        create_snapshot(file, replace=force) as stream,
        encrypting(stream, recipients) as plaintext,
        ProgressBar() as bar,
    ):
        summary = download_backup(kv, plaintext, partial(_show_progress, bar))
    _print_saved(global_options, file, summary, bool(recipients))


def _check_destination(file: str) -> None:
    location = parse_url(file)
    if isinstance(location, Path):
        is_directory = names_folder(file) or (os.path.isdir(location) and not is_stdout(location))
    else:
        is_directory = file.endswith("/") or not location.path
    if is_directory:
        raise click.UsageError(
            f"{file} is a directory; specify a file name, or use `dkvctl backup run --once URL` "
            "for scheduled backups"
        )


def _print_saved(
    global_options: GlobalOptions, file: str, summary: BackupSummary, is_encrypted: bool
) -> None:
    record = {"file": file, "versions": summary.versions, "size_bytes": summary.size}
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
            "lease no longer exists. A restore deletes such keys. To list them, run "
            "`dkvctl snapshot inspect FILE -o json`"
        )


@snapshot.command()
@click.argument("file", type=URL)
@identity_option
@click.pass_obj
def inspect(global_options: GlobalOptions, file: str, identities: tuple[AgeIdentity, ...]) -> None:
    """Verify the backup FILE offline, and summarize its contents.

    FILE is a path, - for standard input, or the URL of an object. An unencrypted local file may
    also be an etcd snapshot.

    Exits with code 2 if FILE is corrupt, truncated, in a newer format, or not a backup.
    """
    if not is_snapshot(file, print_warning):
        raise Misconfigured(
            f"no snapshot found at {file}; check the name, or use `dkvctl backup verify URL` for a "
            "continuous backup"
        )
    with open_snapshot(file, identities, print_warning) as stream:
        summary = verify_backup(open_backup(stream, snapshot_name(file)))
    record = _to_json(summary)
    width = max(map(len, record))
    lines = []
    for name, value in record.items():
        if name == "timestamp_ms":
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
        "cluster_id": header.cluster_id.hex(),
        "applied_index": header.applied_index,
        "term": header.term,
        "revision": header.revision,
        "keys": summary.keys,
        "versions": summary.versions,
        "sessions": header.session_count,
        "leases": len(header.leases),
        **access_summary(header.access),
        "state_hash": f"{header.state_hash:016x}",
        "timestamp_ms": header.timestamp_ms,
        "size_bytes": summary.size,
        "hash": summary.digest.hex(),
    }
