"""`python -m tests.storage.golden`: create the golden files of this release.

Do it once, when the release is cut. The files of other releases stay, and none is ever overwritten.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from dkv import __version__
from tests.storage.golden import RELEASES, letters, life, log


def main() -> None:
    release, _, _patch = __version__.rpartition(".")
    directory = RELEASES / release
    if directory.exists():
        sys.exit(f"{directory} exists, and golden files are never changed")
    with tempfile.TemporaryDirectory() as place:
        made = Path(place, release)
        made.mkdir()
        _write(made / "facts.json", life.live(Path(place), made))
        _write(made / "letters.json", letters.records())
        lines = (json.dumps(record, ensure_ascii=False) + "\n" for record in log.records())
        (made / "log.jsonl").write_text("".join(lines))
        shutil.copytree(made, directory)  # only when all is well
    print(f"created {directory}")


def _write(file: Path, content: Any) -> None:
    file.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
