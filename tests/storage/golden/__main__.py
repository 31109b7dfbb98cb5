"""`python -m tests.storage.golden`: record the golden files of the current release.

A pre-release replaces its files. The files of a final release are never overwritten.

Golden files are samples of the disk and wire formats, which every later release must be able to
read.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from packaging.version import Version

from dkv import __version__
from tests.storage.golden import RELEASES, log, peer_messages, sample_node, sample_repository


def main() -> None:
    major, minor, *_ = __version__.split(".")
    release = f"{major}.{minor}"
    directory = RELEASES / release
    if (directory / "released").exists():
        sys.exit(f"{release} has been released, and its golden files are never changed")
    with tempfile.TemporaryDirectory() as scratch:
        staging = Path(scratch, release)
        staging.mkdir()
        _write_json(staging / "expected.json", sample_node.record_node(Path(scratch), staging))
        _write_json(staging / "messages.json", peer_messages.generate_records())
        with tempfile.TemporaryDirectory() as node_directory:
            contents = sample_repository.record_repository(Path(node_directory), staging)
        _write_json(staging / "repository.json", contents)
        if not Version(__version__).is_prerelease:
            (staging / "released").touch()
        lines = (json.dumps(record, ensure_ascii=False) + "\n" for record in log.generate_records())
        (staging / "log.jsonl").write_text("".join(lines))
        # Copy last, so that a failure leaves nothing behind.
        shutil.copytree(staging, directory, dirs_exist_ok=True)
    print(f"recorded {directory}")


def _write_json(file: Path, content: Any) -> None:
    file.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
