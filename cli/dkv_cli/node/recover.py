"""`dkv recover`: salvage the data of the surviving nodes after a permanent loss of quorum.

The surviving data directories are never modified.
"""

from pathlib import Path
from typing import Any

import click

from dkv._errors import FatalError, Misconfigured
from dkv._host.files import is_file
from dkv._host.output_files import check_output, is_stdout
from dkv._text.advice import quote_argument
from dkv_cli.entry_point import PosixCommand
from dkv_cli.node.quota_option import quota_option
from dkv_cli.node.reset_options import pop_reset_options, reset_options
from dkv_cli.node.restore import cluster_options, parse_restore_options, restore_member
from dkv_cli.output import reserve_stdout_for
from dkv_cli.parameter_types import DIRECTORY, FILE
from dkv_services.formatting.text import format_count
from dkv_services.restore.member import generate_restore_id
from dkv_services.restore.new_directory import begin_restore
from dkv_services.restore.owner import as_node_user
from dkv_services.restore.quorum_loss import (
    Loss,
    Survivor,
    compute_loss,
)
from dkv_services.restore.source import RestoreSource
from dkv_services.restore.survivors import back_up_directory, compare_directories, scratch_directory


@click.command(cls=PosixCommand)
@click.argument("directories", metavar="DIR…", nargs=-1, required=True, type=DIRECTORY)
@click.option(
    "--from",
    "source",
    type=DIRECTORY,
    help="Data directory to recover from.  [default: the most up-to-date DIR]",
)
@click.option("--save", "file", type=FILE, help="Save the recovered data to this backup file.")
@click.option(
    "--new-data-dir",
    "new_directory",
    type=DIRECTORY,
    help="Create a data directory at this path for the first node of the new cluster. Requires "
    "--name and --initial-cluster.",
)
@cluster_options(required=False)
@reset_options
@quota_option
def recover(
    directories: tuple[Path, ...],
    source: Path | None,
    file: Path | None,
    new_directory: Path | None,
    quota: int,
    **params: Any,
) -> None:
    """Recover data after a permanent loss of quorum.

    DIR… are the surviving data directories, which are not modified. Their nodes must be stopped.
    The command summarizes each directory, identifies the most up-to-date one, and shows what would
    be lost by using another.

    --save FILE writes a backup of one directory, including all entries in its log. If FILE is -,
    writes to standard output. Use `dkv restore FILE` to create a new cluster from the backup.
    --new-data-dir NEWDIR creates the data directory of one of its members directly. The others
    start empty. As with `dkv restore`, root writes it as the user who owns it or its parent.

    The command works on temporary copies, in NEWDIR or else in TMPDIR.
    """
    if params["reset_access"] and not new_directory:
        raise Misconfigured("--reset-access requires --new-data-dir; or pass it to `dkv restore`")
    requested_reset = pop_reset_options(params)
    if new_directory and not (params["name"] and params["initial_cluster"]):
        raise Misconfigured("--new-data-dir requires --name and --initial-cluster")
    options = parse_restore_options(params) if new_directory else None
    if new_directory and file and is_stdout(file):
        raise Misconfigured(
            "--new-data-dir cannot be used when saving to standard output; pass "
            "a file name to --save"
        )
    click.get_current_context().with_resource(reserve_stdout_for(file))
    _check_outputs(file, new_directory)
    if new_directory and options:
        if new_directory.resolve() in map(Path.resolve, directories):
            raise Misconfigured(
                "--new-data-dir is one of the surviving directories; choose another"
            )
        click.get_current_context().with_resource(as_node_user(new_directory, options.key_file))
    reset = requested_reset.load(params["certs"])
    seed = options.seed(generate_restore_id()) if options else None
    if new_directory and options:
        begin_restore(new_directory)
        options.check_member_certificates()
    with scratch_directory(new_directory, directories) as scratch:
        strict = bool(new_directory or file)
        source_directory = _choose_directory(directories, source, scratch, strict=strict)
        backup = file or scratch / "backup.dkv"
        if new_directory or file:
            _save(source_directory, backup, scratch)
        if new_directory and seed:
            click.echo()
            restore_member(
                RestoreSource(str(backup)), new_directory, params["name"], seed, quota, reset
            )


def _check_outputs(file: Path | None, new_directory: Path | None) -> None:
    """Raise `Misconfigured` if the output file or data directory already exists."""
    if file is not None:
        check_output(file)
    for path in (file, new_directory):
        if path is not None and is_file(path):
            raise Misconfigured(
                f"{path} already exists; choose another path or move the file. If it is a backup "
                "from an interrupted `dkv recover`, continue with "
                f"`dkv restore {quote_argument(path, 'FILE')}`"
            )


def _save(directory: Path, file: Path, scratch: Path) -> None:
    survivor = back_up_directory(directory, file, scratch)
    keys = format_count(survivor.keys, "key")
    click.echo(f"\nRecovered {keys} at revision {survivor.revision} from {directory}.")
    if survivor.unconfirmed_entries:
        click.echo(
            f"The recovered data includes {_format_entries(survivor.unconfirmed_entries)} from "
            "the end of the Raft log that may not have been committed."
        )


def _choose_directory(
    directories: tuple[Path, ...], source: Path | None, scratch: Path, *, strict: bool
) -> Path:
    """Print a comparison of the directories, and return the one to recover from.

    An unusable directory may have held the newest data. If `strict` is set, such a directory is
    therefore an error unless the user has chosen `source` explicitly.
    """
    if source is not None and source not in directories:
        raise Misconfigured(f"--from {source} must also be listed as a DIR argument")
    intact, unusable, best = compare_directories(directories, scratch)
    for directory in directories:
        click.echo(f"{directory}")
        if directory in intact and best is not None:
            _print_survivor(intact[directory], compute_loss(intact[directory], intact[best]))
        else:
            click.echo(f"  cannot be used: {unusable[directory]}")
    source_directory = source or best
    if source_directory is None or source_directory in unusable:
        raise _unusable_error(unusable, source_directory or directories[0])
    click.echo(f"\nMost up-to-date directory: {best}")
    if strict and unusable and source is None:
        raise _unusable_error(unusable, next(iter(unusable)))
    return source_directory


def _unusable_error(unusable: dict[Path, FatalError], directory: Path) -> FatalError:
    return FatalError(
        unusable[directory].exit_code,
        f"cannot recover from {directory}: {unusable[directory]}. This directory may have held "
        "the most recent data; to continue without it, select another one with --from DIR",
    )


def _print_survivor(survivor: Survivor, loss: Loss) -> None:
    hard_state = survivor.hard_state
    last = survivor.last
    fields = {
        "node": hard_state.name,
        "disk id": f"{hard_state.disk_id:016x}",
        "term": hard_state.term,
        "base index": hard_state.base.index,
        "last entry": f"index {last.index}, term {last.term}",
        "watermark": f"entry {survivor.watermark} was committed",
        "applied index": survivor.applied,
        "possibly uncommitted": _format_entries(survivor.unconfirmed_entries),
        "revision": survivor.revision,
        "keys": survivor.keys,
        "lost if chosen": describe_loss(loss),
    }
    width = max(map(len, fields))
    for name, value in fields.items():
        click.echo(f"  {name:<{width}}  {value}")


def describe_loss(loss: Loss) -> str:
    """Describe what is lost by using a directory other than the most up-to-date one."""
    if not loss.entries:
        return "nothing (no listed directory is more recent)"
    message = (
        f"{_format_entries(loss.entries)} after entry {loss.common_index}, "
        f"{format_count(loss.revisions, 'revision')}"
    )
    if loss.divergent_entries:
        verb = "is" if loss.divergent_entries == 1 else "are"
        message += (
            f"; {loss.divergent_entries} of its entries {verb} not in the most up-to-date directory"
        )
    return message


def _format_entries(count: int) -> str:
    return format_count(count, "entry", "entries")
