"""`dkv recover`: save the data from the directories that are left when a majority is lost for good.

Owns: the options, the comparison in words, which directory is chosen, and what the user does next.
It never changes a byte in the given directories. If one of them is damaged, it does not choose
between them, because the damaged one may have held most.
"""

import tempfile
import time
from pathlib import Path
from typing import Any

import click

from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.formatting.text import format_count
from dkv.host.output_files import is_stdout, open_output
from dkv_actors.storage.data_dir import check_no_node_files
from dkv_actors.storage.quorum_loss import (
    Loss,
    Survivor,
    compute_loss,
    most_up_to_date,
    replay_directory,
    save,
)
from dkv_cli.node.inspect import copy_of
from dkv_cli.node.restore import cluster_options, draw_salt, make_member, restore_options
from dkv_cli.output import reserve_stdout_for
from dkv_cli.parameter_types import DIRECTORY, FILE


@click.command()
@click.argument("directories", metavar="DIR…", nargs=-1, required=True, type=DIRECTORY)
@click.option(
    "--from",
    "source",
    type=DIRECTORY,
    help="The DIR whose data to use.  [default: the one with the newest data]",
)
@click.option("--save", "file", type=FILE, help="Write the data to this file, as a backup.")
@click.option(
    "--make",
    "made",
    type=DIRECTORY,
    help="Make the data directory of a new cluster's first node here. Needs --name and "
    "--initial-cluster.",
)
@cluster_options(required=False)
def recover(
    directories: tuple[Path, ...],
    source: Path | None,
    file: Path | None,
    made: Path | None,
    **given: Any,
) -> None:
    """Save the data of a cluster whose majority is lost for good.

    DIR… are the data directories that are left. Their nodes must not run; nothing in them is
    changed. The command shows what each directory holds, which one has the newest data, and what
    would be lost by using another one.

    With --save FILE it writes a backup of one directory, with everything in its log (- is standard
    output). `dkv restore FILE` then makes the nodes of a new cluster. --make NEWDIR makes the first
    of these nodes at once.
    """
    if made and not (given["name"] and given["initial_cluster"]):
        raise Misconfigured("--make needs --name and --initial-cluster, for the new node")
    seed = restore_options(given).seed(draw_salt()) if made else None
    if seed and len(seed.names) > 1 and file is None:
        raise Misconfigured(
            "the other members will be made from the same backup: add --save FILE, or name only "
            "one member in --initial-cluster"
        )
    if made and file and is_stdout(file):
        raise Misconfigured("--make reads the backup again: --save it in a file, not in a pipe")
    click.get_current_context().with_resource(reserve_stdout_for(file))
    _check_places(file, made)
    chosen = _choose(directories, source, strict=bool(made or file))
    with tempfile.TemporaryDirectory(prefix="dkv-recover-") as room:
        backup = file or Path(room) / "backup.dkv"
        if made or file:
            _save(chosen, backup)
        if made and seed:
            click.echo()
            make_member(backup, made, given["name"], seed)
            others = ", ".join(name for name in seed.names if name != given["name"])
            if others:
                salt = seed.salt.hex()
                click.echo(f"\nFor {others}: dkv restore {file} with --salt {salt}")


def _check_places(file: Path | None, made: Path | None) -> None:
    """Raise `Misconfigured` if something is there already."""
    for path in (file, made):
        if path is not None and path.is_file():
            raise Misconfigured(
                f"{path} exists: give another name, or move it away. If this command has written "
                f"it before it was interrupted, continue with `dkv restore {path}`"
            )
    if made is not None:
        check_no_node_files(made)


def _save(directory: Path, file: Path) -> None:
    with (
        copy_of(directory) as copy,
        open_output(file) as growing,
        replay_directory(copy) as (it, state),
    ):
        save(state, growing, time.time_ns() // 1_000_000, it.unconfirmed)
    click.echo(f"\nTaken: {directory}, {format_count(it.keys, 'key')}, revision {it.revision}.")
    if it.unconfirmed_entries:
        click.echo(
            f"This includes {format_count(it.unconfirmed_entries, 'entry', 'entries')} at the end of its log, which "
            "may or may not have been committed."
        )


# -- which one -----------------------------------------------------------------------------------
def _choose(directories: tuple[Path, ...], source: Path | None, *, strict: bool) -> Path:
    """Print a comparison of the directories, and return the one to use.

    `strict`: its data will be saved. Then an unusable directory is an error, unless the user has
    chosen another one."""
    if source is not None and source not in directories:
        raise Misconfigured(f"--from {source}: it must be one of the DIR that are compared")
    intact: dict[Path, Survivor] = {}
    unusable: dict[Path, FatalError] = {}
    for directory in directories:
        try:
            with copy_of(directory) as copy, replay_directory(copy) as (survivor, _state):
                intact[directory] = survivor
        except FatalError as fault:
            if fault.exit_code is ExitCode.LOCKED:
                raise
            unusable[directory] = fault
    best = list(intact)[most_up_to_date(list(intact.values()))] if intact else None
    for directory in directories:
        click.echo(f"{directory}")
        if directory in intact and best is not None:
            _describe(intact[directory], compute_loss(intact[directory], intact[best]))
        else:
            click.echo(f"  cannot be used: {unusable[directory]}")
    chosen = source or best
    if chosen is None or chosen in unusable:
        raise _refused(unusable, chosen or directories[0])
    click.echo(f"\nThe newest data: {best}")
    if strict and unusable and source is None:
        raise _refused(unusable, next(iter(unusable)))
    return chosen


def _refused(unusable: dict[Path, FatalError], directory: Path) -> FatalError:
    return FatalError(
        unusable[directory].exit_code,
        f"{directory} cannot be used: {unusable[directory]}. It may have held the newest data. To "
        "continue without it, choose another directory with --from DIR",
    )


def _describe(survivor: Survivor, lost: Loss) -> None:
    hard = survivor.hard_state
    last = survivor.last
    facts = {
        "node": hard.name,
        "disk id": f"{hard.disk_id:016x}",
        "term": hard.term,
        "log base": hard.base.index,
        "last entry": f"index {last.index}, term {last.term}",
        "watermark": f"entry {survivor.watermark} was committed",
        "applied": survivor.applied,
        "not known committed": f"{format_count(survivor.unconfirmed_entries, 'entry', 'entries')} at the end",
        "revision": survivor.revision,
        "keys": survivor.keys,
        "would lose": words_of(lost),
    }
    width = max(map(len, facts))
    for name, value in facts.items():
        click.echo(f"  {name:<{width}}  {value}")


def words_of(lost: Loss) -> str:
    """What is lost by using this directory instead of the one with the newest data."""
    if not lost.entries:
        return "nothing that another directory here holds"
    message = (
        f"{format_count(lost.entries, 'entry', 'entries')} after entry {lost.common_index}, "
        f"{format_count(lost.revisions, 'revision')}"
    )
    if lost.divergent_entries:
        message += (
            f"; {lost.divergent_entries} of its own entries {'is' if lost.divergent_entries == 1 else 'are'} "
            "missing in the newest data"
        )
    return message
