"""Adds new parts of the public API to the golden files. Run it as `python -m tests.golden`.

Nothing is ever removed. Where docs/stability.md allows a removal, delete the line by hand.
"""

import tempfile
from pathlib import Path

from tests.golden.golden_files import extend_golden
from tests.golden.json_fields import describe_json_fields
from tests.golden.public_api import GENERATORS


def main() -> None:
    for name, describe in GENERATORS.items():
        print(f"{name}: {extend_golden(name, describe())} new")
    with tempfile.TemporaryDirectory() as directory:
        new_count = extend_golden("json_fields", describe_json_fields(Path(directory)))
        print(f"json_fields: {new_count} new")


if __name__ == "__main__":
    main()
