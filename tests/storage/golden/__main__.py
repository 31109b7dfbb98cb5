"""Records the golden files of the current release, as part of `make regenerate`.

A pre-release replaces its files. The files of a final release are never overwritten.

The files that a real node writes contain random ids, keys and times, so they differ in every run.
A pre-release keeps them for as long as it can read them, and the final release records its own.
"""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from packaging.version import Version

from dkv import __version__
from tests.storage.golden import (
    levels,
    log,
    peer_messages,
    sample_node,
    sample_repository,
)
from tests.support.compatibility import user_files
from tests.support.compatibility.releases import CURRENT, RELEASES, is_released
from tests.support.host.isolation import isolated

_DETERMINISTIC_FILES = ("levels.json", "log.jsonl", "messages.json")


@isolated()
def main() -> None:
    if is_released(CURRENT):
        return
    is_final = not Version(__version__).is_prerelease
    with tempfile.TemporaryDirectory() as scratch:
        staging = Path(scratch)
        _write_json(staging / "levels.json", levels.generate_record())
        _write_json(staging / "messages.json", peer_messages.generate_records())
        lines = (json.dumps(record, ensure_ascii=False) + "\n" for record in log.generate_records())
        (staging / "log.jsonl").write_text("".join(lines))
        if is_final or not _can_read_node_files():
            _record_node_files(staging)
        if is_final:
            (staging / "released").touch()
        # Copy last, so that a failure leaves nothing behind.
        CURRENT.mkdir(exist_ok=True)
        for file in staging.iterdir():
            if file.name in _DETERMINISTIC_FILES and _is_in_earlier_release(file):
                (CURRENT / file.name).unlink(missing_ok=True)
            else:
                shutil.copyfile(file, CURRENT / file.name)


def _is_in_earlier_release(file: Path) -> bool:
    earlier = (path for path in RELEASES.glob(f"*/{file.name}") if path.parent != CURRENT)
    return any(path.read_bytes() == file.read_bytes() for path in earlier)


def _can_read_node_files() -> bool:
    """Return whether the files that a real node wrote exist, and pass their tests."""
    tests = (
        f"test_node_serves_recorded_data_directory[{CURRENT.name}]",
        f"test_backup_and_export_restore_the_same_keys[{CURRENT.name}]",
        f"test_backup_repository_restores_recorded_state[{CURRENT.name}-newest]",
    )
    test_ids = [f"{RELEASES / 'test_golden.py'}::{test}" for test in tests]
    result = subprocess.run([sys.executable, "-m", "pytest", *test_ids], capture_output=True)
    return result.returncode == 0


def _record_node_files(directory: Path) -> None:
    print(f"recording a new data directory and backups in {CURRENT}")
    with tempfile.TemporaryDirectory() as scratch:
        _write_json(directory / "expected.json", sample_node.record_node(Path(scratch), directory))
    with tempfile.TemporaryDirectory() as scratch:
        contents = sample_repository.record_repository(Path(scratch), directory)
    _write_json(directory / "repository.json", contents)
    script = [sys.executable, "-m", user_files.__name__, directory]
    if (result := subprocess.run(script, capture_output=True, text=True)).returncode:
        sys.exit(result.stderr)


def _write_json(file: Path, content: Any) -> None:
    file.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
