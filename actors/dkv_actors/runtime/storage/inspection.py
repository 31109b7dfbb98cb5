"""Examine the data directory of a stopped node without modifying it.

SQLite may write to its WAL even when only reading, so all work is done on a temporary copy.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv._host.file_lock import lock_file
from dkv._host.files import exists, list_matching
from dkv._host.users import as_caller, open_as_caller
from dkv_actors.core.kv.access import access_summary
from dkv_actors.core.kv.incarnation import Incarnation
from dkv_actors.core.kv.records import ACCESS_RECORD, NONCE_RECORD, Records
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.kv.store import Store
from dkv_actors.core.limits import StateLimits
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.data_dir import open_state, read_hard_state
from dkv_actors.runtime.storage.errors import storage_errors
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.watermark import FileWatermarkStore
from dkv_actors.state_machine.state_check import load_state

# The state patterns also match state.N.db, which holds a snapshot from the leader.
_FILE_PATTERNS = ("log.db*", "state*.db", "state*.db-wal", "watermark")


@contextmanager
def copy_data_directory(directory: Path, scratch: Path | None = None) -> Iterator[Path]:
    """Yield a temporary copy of a data directory, made in `scratch` or else in TMPDIR.

    A `FatalError` about the copy that leaves the block is reworded to name the original.

    Raises:
        Misconfigured: The path is not a data directory, or root has found a link in it.
        FatalError: The directory is locked by a running node, or cannot be copied.
    """
    with ExitStack() as exit_stack:
        try:
            with as_caller(directory):
                files = _list_data_files(directory)
            temp_directory = tempfile.TemporaryDirectory(prefix="dkv-inspect-", dir=scratch)
            copy = Path(exit_stack.enter_context(temp_directory))
            for file in files:
                with open_as_caller(file) as source, (copy / file.name).open("wb") as target:
                    shutil.copyfileobj(source, target)
        except OSError as error:
            raise FatalError(
                ExitCode.DISK_UNWRITABLE,
                f"cannot make a temporary copy of {directory}: {error}; check that this user can "
                f"read all its files, and that {scratch or 'TMPDIR'} has room for them",
            ) from error
        try:
            yield copy
        except FatalError as error:
            raise _name_original(error, copy, directory) from error


def _name_original(error: FatalError, copy: Path, directory: Path) -> FatalError:
    return FatalError(error.exit_code, str(error).replace(str(copy), str(directory)))


def _list_data_files(directory: Path) -> list[Path]:
    if not exists(directory / "log.db"):
        raise Misconfigured(f"{directory} is not a data directory: log.db not found")
    _check_not_in_use(directory)
    return list_matching(directory, *_FILE_PATTERNS)


def _check_not_in_use(directory: Path) -> None:
    try:
        lock = os.open(directory / "lock", os.O_RDONLY)
    except FileNotFoundError:
        return
    try:
        lock_file(lock, shared=True)
    except BlockingIOError:
        message = (
            f"{directory} is in use by a running node; stop the node first, or query it with "
            "`dkvctl status`"
        )
        raise FatalError(ExitCode.LOCKED, message) from None
    except OSError:
        pass  # No node can run on a file system without locks.
    finally:
        os.close(lock)


def inspect_directory(directory: Path) -> tuple[dict[str, Any], FatalError | None]:
    """Run a node's start-up checks on a temporary copy of a data directory.

    Returns:
        A JSON report of everything that could be read, and the first error, if any.

    Raises:
        Misconfigured: The path is not a data directory, or root has found a link in it.
        FatalError: The directory is locked by a running node, or cannot be copied.
    """
    report: dict[str, Any] = {}
    with copy_data_directory(directory) as copy:
        try:
            with storage_errors(copy):
                _fill_report(copy, SqliteLogStore(copy / "log.db"), report)
        except FatalError as error:
            return report, _name_original(error, copy, directory)
    return report, None


def _fill_report(directory: Path, log_store: SqliteLogStore, report: dict[str, Any]) -> None:
    """Fill in `report` step by step, raising `FatalError` at the first problem."""
    hard_state = read_hard_state(directory, log_store)
    report |= {
        "node": hard_state.name,
        "disk_id": f"{hard_state.disk_id:016x}",
        "format": hard_state.format,
        "joined": hard_state.joining,  # Whether the node was added to an existing cluster.
        "term": hard_state.term,
        "voted_for": f"{hard_state.voted_for:016x}" if hard_state.voted_for else None,
        "base_index": hard_state.base.index,
    }
    watermark_store = FileWatermarkStore(directory / "watermark")
    watermark = watermark_store.read()
    report["watermark"] = watermark and {
        "index": watermark.index,
        "term": watermark.term,
        "current_term": watermark.current_term,
    }
    store = open_state(directory, hard_state.disk_id).current
    meta = store.meta()
    report |= {
        "applied_index": meta.applied_index,
        "revision": meta.revision,
        "compact_revision": meta.compacted_revision,
        "state_hash": f"{meta.state_hash & (2**64 - 1):016x}",
        **access_summary(dict(store.records()).get(ACCESS_RECORD, b"")),
    }
    report |= _describe_cluster(start_checks.verify(log_store, watermark_store, meta), store)
    run_to_completion(load_state(State(store, StateLimits())))


def _describe_cluster(recovered: start_checks.Recovered, store: Store) -> dict[str, Any]:
    """Return the report's fields for the last log entry and the cluster."""
    incarnation = Incarnation(
        recovered.seed.cluster_id(), Records(dict(store.records())).get(NONCE_RECORD)
    )
    return {
        "last_entry": {
            "index": recovered.last.index,
            "term": recovered.last.term,
            "checksum": recovered.last.checksum.hex(),
        },
        "cluster_id": incarnation.cluster_id.hex(),
        "cluster_token": recovered.seed.token,
        "restore_id": recovered.seed.restore_id.hex() or None,
        "secured": bool(recovered.seed.trust_domain),  # Whether the cluster has a CA.
        "members": [
            {"name": name, "disk_id": f"{disk_id:016x}" if disk_id else None}
            for name, disk_id in recovered.start.config_history[-1].members
        ],
    }
