"""`dkvctl import`: put keys from a directory, JSON lines or etcd, using `dkv.import_export`."""

import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dkv.formatting.text import escape, format_count, join_sentences
from dkv.host.extras import missing_extra
from dkv.host.files import input_name
from dkv.host.variables import read_utf8_variable
from dkv.import_export.importer import Importer
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_result
from dkv_cli.parameter_types import BYTES, FILE, FILE_OR_DIRECTORY, IDENTIFIER
from dkv_cli.progress import ProgressBar

if TYPE_CHECKING:
    from dkv.etcd.import_source import EtcdSource

_MAX_LISTED_KEYS = 10  # An error message lists at most this many keys.


# -- etcd ----------------------------------------------------------------------------------------
def _build_etcd_source(
    global_options: GlobalOptions, url: str, etcd_options: dict[str, Any]
) -> "EtcdSource":
    try:
        from dkv.etcd.import_source import EtcdSource
    except ModuleNotFoundError:
        message = missing_extra("--from-etcd", "etcd")
        raise CommandError(message, Exit.USAGE) from None
    if etcd_options["etcd_key"] and not etcd_options["etcd_cert"]:
        raise click.UsageError("--etcd-key requires --etcd-cert")
    return EtcdSource(
        url,
        prefix=etcd_options["etcd_prefix"] or b"",
        cacert=etcd_options["etcd_cacert"],
        cert=etcd_options["etcd_cert"],
        key=etcd_options["etcd_key"],
        user=etcd_options["etcd_user"],
        password=_get_etcd_password(etcd_options["etcd_user"]) if etcd_options["etcd_user"] else "",
        timeout=global_options.client_options()["timeout"],
    )


def _get_etcd_password(user: str) -> str:
    if ":" in user:
        message = "--etcd-user must not include a password; set DKVCTL_ETCD_PASSWORD instead"
        raise click.UsageError(message)
    if (password := read_utf8_variable("DKVCTL_ETCD_PASSWORD")) is not None:
        return password
    if not sys.stdin.isatty():
        raise click.UsageError("--etcd-user requires a password; set DKVCTL_ETCD_PASSWORD")
    return str(click.prompt(f"Password for etcd user {user}", hide_input=True, err=True))


# -- the command ---------------------------------------------------------------------------------
@click.command(name="import", cls=CtlCommand)
@click.argument("path", type=FILE_OR_DIRECTORY, required=False)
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
    "--dry-run",
    is_flag=True,
    help="Validate the input and report what would be skipped, without writing any keys.",
)
@click.option(
    "--from-etcd",
    "url",
    type=IDENTIFIER,
    metavar="URL",
    help="Import from a running etcd server, such as https://10.0.0.1:2379, instead of PATH.",
)
@click.option(
    "--etcd-prefix",
    type=BYTES,
    metavar="PREFIX",
    help="Import only the etcd keys with this prefix.",
)
@click.option("--etcd-cacert", type=FILE, help="CA certificate used to verify the etcd server.")
@click.option("--etcd-cert", type=FILE, help="TLS client certificate for connecting to etcd.")
@click.option("--etcd-key", type=FILE, help="Private key file for --etcd-cert.")
@click.option(
    "--etcd-user",
    type=IDENTIFIER,
    metavar="NAME",
    help="User name for etcd authentication. The password is read from DKVCTL_ETCD_PASSWORD, or "
    "prompted for.",
)
@click.pass_obj
def import_keys(
    global_options: GlobalOptions,
    /,
    path: Path | None,
    prefix: bytes,
    if_absent: bool,
    dry_run: bool,
    url: str | None,
    **etcd_options: Any,
) -> None:
    """Import keys from the directory or file PATH, or from etcd.

    For a directory, each file's relative path becomes a key and its contents the value. A file must
    contain JSON lines, as written by `dkvctl export` or `dkvctl list -o jsonl`. If PATH is -, reads
    JSON lines from standard input.

    Existing keys are overwritten unless --if-absent is set.

    Oversized or unreadable items, symlinks that point outside the directory, and existing keys
    attached to a lease are reported and skipped. A truncated export file is rejected before
    anything is written, but in a pipe, truncation is detected only at the end. An import is safe to
    repeat.

    --from-etcd first downloads all keys and values at a single revision to a temporary file. Keys
    that have a lease in etcd or are too large are reported and skipped. Imported keys get new
    revisions.
    """
    source: Path | EtcdSource
    if url and not path:
        source = _build_etcd_source(global_options, url, etcd_options)
        source_name = url
    elif url or not path:
        raise click.UsageError("specify either PATH or --from-etcd URL")
    elif any(value is not None for value in etcd_options.values()):
        raise click.UsageError("the --etcd-* options require --from-etcd URL")
    else:
        source = path
        source_name = input_name(path)
    with ProgressBar() as bar:
        importer = Importer(bar, prefix=prefix, dry_run=dry_run, if_absent=if_absent)
        try:
            asyncio.run(importer.run(global_options.client_options(), source))
        except KeyboardInterrupt:
            message = f"interrupted after importing {format_count(importer.written_count, 'key')}"
            if importer.in_flight:
                message += f"; {len(importer.in_flight)} more may have been written"
            raise CommandError(message, Exit.INTERRUPTED) from None
    _print_summary(global_options.output_format, importer, dry_run)
    _raise_if_incomplete(importer, source_name, dry_run)


def _print_summary(output_format: str, importer: Importer, dry_run: bool) -> None:
    record = {"put": importer.put_count, "skipped": importer.skipped_count}
    message = (
        f"{'would import' if dry_run else 'imported'} {format_count(importer.written_count, 'key')}"
    )
    if importer.unchanged_count:
        message += f" ({importer.unchanged_count:,} already had the same value)"
    if importer.skipped_count:
        message += f", skipped {importer.skipped_count:,}"
    if importer.etcd_revision is not None:
        record["etcd_revision"] = importer.etcd_revision
        message += f", as of etcd revision {importer.etcd_revision}"
    print_result(output_format, record, message)


def _raise_if_incomplete(importer: Importer, source_name: str, dry_run: bool) -> None:
    if keys := importer.uncertain_keys:
        examples = ", ".join(map(escape, keys[:_MAX_LISTED_KEYS]))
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
