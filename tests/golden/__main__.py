"""`python -m tests.golden`: record what is new, so that it lasts from now on.

Nothing is removed. To take something away (docs/stability.md says when), delete its line by hand.
"""

import tempfile
from pathlib import Path

from tests.golden.public_api import LISTS
from tests.golden.golden_files import add
from tests.golden.json_fields import record_fields


def main() -> None:
    for name, lines in LISTS.items():
        print(f"{name}: {add(name, lines())} new")
    with tempfile.TemporaryDirectory() as directory:
        print(f"json_fields: {add('json_fields', record_fields(Path(directory)))} new")


if __name__ == "__main__":
    main()
