"""`dkv inspect`: show what a data directory holds, and whether a node would start on it.

Nothing in the directory is changed. The command reads a copy, because SQLite writes even when it
reads (its WAL), and it refuses a directory that a node has locked.
"""

import fcntl
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.kv.access_summary import access_summary
from dkv.kv.incarnation import Incarnation
from dkv.kv.records import ACCESS_RECORD, NONCE_RECORD, Records
from dkv.kv.store import Store
from dkv_actors.storage import start_checks
from dkv_actors.storage.data_dir import open_state
from dkv_actors.storage.interfaces import HardState
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.watermark import FileWatermarkStore
from dkv_cli.parameter_types import DIRECTORY

_FILES = ("log.db*", "state*.db", "state*.db-wal", "watermark")  # state.N.db: of a snapshot


@click.command()
@click.argument("directory", metavar="DIR", type=DIRECTORY)
@click.option(
    "-o",
    "--output",
    "form",
    type=click.Choice(("text", "json")),
    default="text",
    show_default=True,
    help="The output format.",
)
@click.pass_context
def inspect(ctx: click.Context, directory: Path, form: str) -> None:
    """Show what is in the data directory DIR. The node must not run; nothing is changed.

    Exits with 0 if a node would start on it, otherwise with the exit code that the node would have.
    """
    with copy_of(directory) as copy:
        report, problem = _examine(copy)
    if form == "json":
        click.echo(json.dumps({**report, "problem": str(problem) if problem else None}, indent=2))
    else:
        width = max(map(len, report))
        for name, value in report.items():
            click.echo(f"{name.replace('_', ' '):<{width}}  {_words(value)}")
        click.echo(f"\n{problem or 'Sound: a node would start on it.'}")
    ctx.exit(int(problem.exit_code) if problem else 0)


def _words(value: Any) -> str:
    """A value of the report for people."""
    if isinstance(value, dict):
        return ", ".join(f"{k.replace('_', ' ')} {_words(v)}" for k, v in value.items())
    if isinstance(value, list):
        return "; ".join(map(_words, value))
    names = {None: "none", True: "yes", False: "no"}
    return names[value] if value is None or isinstance(value, bool) else str(value)


@contextmanager
def copy_of(directory: Path) -> Iterator[Path]:
    """A temporary copy of a data directory, deleted when the block ends.

    Raises `Misconfigured` if the folder is no data directory, `Fault` if a running node uses it."""
    if not (directory / "log.db").exists():
        raise Misconfigured(f"{directory} is not a data directory: there is no log.db in it")
    _refuse_if_in_use(directory)
    with tempfile.TemporaryDirectory(prefix="dkv-inspect-") as copy:
        for file in (file for pattern in _FILES for file in directory.glob(pattern)):
            shutil.copy2(file, Path(copy) / file.name)
        yield Path(copy)


def _refuse_if_in_use(directory: Path) -> None:
    try:
        lock = os.open(directory / "lock", os.O_RDONLY)
    except FileNotFoundError:
        return
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        message = f"{directory} is in use by a running node: ask it with `dkvctl status`"
        raise FatalError(ExitCode.LOCKED, message) from None
    finally:
        os.close(lock)


def _examine(directory: Path) -> tuple[dict[str, Any], FatalError | None]:
    """What could be read, and the first fault that was found, if any."""
    report: dict[str, Any] = {}
    try:
        log_store = SqliteLogStore(directory / "log.db")
        _read(directory, log_store, report)
    except FatalError as fault:
        return report, fault
    except SqliteLogStore.errors as error:
        return report, FatalError(ExitCode.STORAGE_FAULT, f"a file is damaged: {error}")
    return report, None


def _read(directory: Path, log_store: SqliteLogStore, report: dict[str, Any]) -> None:
    """Fill `report` as far as the files can be read. Raises `Fault` at the first problem."""
    hard = _hard_state(log_store)
    report |= {
        "node": hard.name,
        "disk": f"{hard.disk_id:016x}",
        "format": hard.format,
        "joined": hard.joining,
        "term": hard.term,
        "vote": f"{hard.voted_for:016x}" if hard.voted_for else None,
        "log_base": hard.base.index,
    }
    watermark_store = FileWatermarkStore(directory / "watermark")
    watermark = watermark_store.read()
    report["watermark"] = watermark and {
        "index": watermark.index,
        "term": watermark.term,
        "promised_term": watermark.current_term,
    }
    store = open_state(directory, hard.disk_id).current
    meta = store.meta()
    report |= {
        "applied": meta.applied_index,
        "revision": meta.revision,
        "compacted": meta.compacted_revision,
        "state_hash": f"{meta.state_hash & (2**64 - 1):016x}",
        **access_summary(dict(store.records()).get(ACCESS_RECORD, b"")),
    }
    report |= _cluster_of(start_checks.verify(log_store, watermark_store, meta), store)
    if meta.diverged:
        message = "this replica's state differs from that of the other members: it must be replaced"
        raise FatalError(ExitCode.DIVERGED, message)


def _cluster_of(found: start_checks.Recovered, store: Store) -> dict[str, Any]:
    """The log's last entry, and the cluster that the directory belongs to."""
    incarnation = Incarnation(
        found.seed.cluster_id(), Records(dict(store.records())).get(NONCE_RECORD)
    )
    return {
        "last_entry": {
            "index": found.last.index,
            "term": found.last.term,
            "checksum": found.last.checksum.hex(),
        },
        "cluster": incarnation.cluster.hex(),
        "token": found.seed.token,
        "salt": found.seed.salt.hex() or None,
        "secured": bool(found.seed.authority),
        "members": [
            {"name": name, "disk": f"{disk:016x}" if disk else None}
            for name, disk in found.start.config_history[-1].members
        ],
    }


def _hard_state(log_store: SqliteLogStore) -> HardState:
    hard = log_store.hard_state()
    if hard is None:
        message = "the creation of this directory was never finished: it can be emptied"
        raise FatalError(ExitCode.STORAGE_FAULT, message)
    return hard
