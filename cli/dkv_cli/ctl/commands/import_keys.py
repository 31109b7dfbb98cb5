"""`dkvctl import`: put keys from a directory or a JSON file."""

import asyncio
from pathlib import Path

import click

from dkv._text.escaping import quote_key
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.raw_prefix import raw_prefix_option, refuse_bare_name
from dkv_cli.ctl.source_options import source_parameters
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, FILE_OR_DIRECTORY
from dkv_cli.progress import ProgressBar
from dkv_services.admin.import_export.importer import Importer
from dkv_services.admin.import_export.queue_types import DoubtfulJobs
from dkv_services.admin.import_export.source import ImportSource
from dkv_services.admin.import_export.source_items import KeyMapping
from dkv_services.admin.import_export.source_options import SourceOptions
from dkv_services.formatting.text import format_count, join_sentences

_MAX_LISTED_KEYS = 3  # An error message lists at most this many keys.


@click.command(name="import", cls=CtlCommand)
@click.argument("path", type=FILE_OR_DIRECTORY)
@click.option(
    "--prefix",
    type=BYTES,
    metavar="PREFIX",
    help="Prepend this prefix, such as config/, to every key. For an export, also choose "
    "--replace-prefix or --nest.",
)
@click.option("--nest", is_flag=True, help="Put PREFIX in front of the whole keys of an export.")
@raw_prefix_option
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
    "--doubtful-jobs",
    type=click.Choice([choice.value for choice in DoubtfulJobs]),
    help="What to do with a work queue's jobs that the import of another export may have added. "
    "Needed only if the import cannot tell, and says so.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Validate the input and report what would be skipped, without writing any keys.",
)
@source_parameters
@click.pass_obj
def import_keys(
    global_options: GlobalOptions,
    path: Path,
    prefix: bytes | None,
    replace_prefix: bytes | None,
    nest: bool,
    raw_prefix: bool,
    if_absent: bool,
    hidden: bool,
    doubtful_jobs: str | None,
    dry_run: bool,
    options: SourceOptions,
) -> None:
    """Import keys from the source PATH.

    Existing keys are overwritten unless --if-absent is set. To write only the differences, delete
    the keys that PATH lacks, and do so in one revision, use `dkvctl apply`.

    The jobs of a work queue are appended to it, in order, once the whole input has been read. A
    job that was imported before is not added again, even if it has finished.

    Unusable, oversized or unreadable items, and existing keys attached to a lease, are reported and
    skipped, with exit code 4. A file is checked before anything is written, but the lines of a pipe
    are written as they arrive. An import is safe to repeat.
    """
    mapping = _choose_mapping(prefix, replace_prefix, nest, raw_prefix)
    source = ImportSource(path, mapping, options, include_hidden=hidden)
    with ProgressBar() as bar:
        choice = DoubtfulJobs(doubtful_jobs) if doubtful_jobs else None
        importer = Importer(bar, dry_run=dry_run, if_absent=if_absent, doubtful_jobs=choice)
        try:
            asyncio.run(importer.run(global_options.client_options(), source))
        except KeyboardInterrupt:
            raise CommandError(_describe_interrupt(importer, dry_run), Exit.INTERRUPTED) from None
    _print_summary(global_options.output_format, importer, dry_run)
    _raise_if_incomplete(importer, dry_run)


def _choose_mapping(
    prefix: bytes | None, replaced: bytes | None, nest: bool, raw_prefix: bool
) -> KeyMapping:
    if replaced is not None and nest:
        raise click.UsageError("--replace-prefix cannot be used with --nest")
    if replaced is not None and prefix is None:
        raise click.UsageError('--replace-prefix needs --prefix; use --prefix "" to remove OLD')
    for name in (prefix, replaced):
        refuse_bare_name(name or b"", raw_prefix)
    return KeyMapping(prefix or b"", b"" if nest else replaced)


def _describe_written(importer: Importer) -> str:
    keys = format_count(importer.written_count, "key")
    jobs = importer.jobs
    if not (jobs.added or jobs.known or jobs.doubtful):
        return keys
    added = format_count(jobs.added, "job")
    return f"{keys} and {added}" if importer.put_count else added


def _describe_interrupt(importer: Importer, dry_run: bool) -> str:
    if dry_run:
        return "interrupted; no keys were imported"
    message = f"interrupted after importing {_describe_written(importer)}"
    if importer.uncertain_keys:
        message += f", and {len(importer.uncertain_keys):,} more may have been written"
    return f"{message}; run the import again to finish it"


def _print_summary(output_format: str, importer: Importer, dry_run: bool) -> None:
    if importer.leased_count:
        leased_keys = format_count(importer.leased_count, "key")
        print_note(f"left out {leased_keys} attached to a lease; a copy would never expire")
    if importer.schedule_count:
        keys = format_count(importer.schedule_count, "key")
        print_note(f"left out {keys} of schedules; an outdated one could repeat or hold up a run")
    jobs = importer.jobs
    if jobs.known:
        print_note(
            f"left out {format_count(jobs.known, 'job')} that the queue has, or has had from an "
            "earlier import"
        )
    if jobs.doubtful:
        print_note(f"left out {format_count(jobs.doubtful, 'job')} because of --doubtful-jobs skip")
    record = {"put": importer.put_count, "skipped": importer.skipped_count, "jobs": jobs.added}
    message = f"{'would import' if dry_run else 'imported'} {_describe_written(importer)}"
    if importer.unchanged_count:
        message += f" ({importer.unchanged_count:,} already had the same value)"
    if importer.skipped_count:
        message += f", skipped {importer.skipped_count:,}"
    print_result(output_format, record, message)


def _raise_if_incomplete(importer: Importer, dry_run: bool) -> None:
    has_imported = importer.put_count or importer.jobs.added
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
        exit_code = Exit.FAILED if has_imported else exit_code_for(importer.error)
        raise CommandError(
            join_sentences(
                str(importer.error), "The remaining keys were not imported; run the import again"
            ),
            exit_code,
        )
    if message := importer.source_problem:
        if dry_run or not has_imported:
            raise CommandError(join_sentences(message, "No keys were imported"), Exit.USAGE)
        outcome = f"Imported {_describe_written(importer)} before detecting this problem"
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
