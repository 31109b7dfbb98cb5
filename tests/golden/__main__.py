"""Records the public API and the behaviour in this directory, as part of `make regenerate`.

No line of the API is ever removed. Where docs/stability.md allows a removal, delete it by hand.
"""

import tempfile
from pathlib import Path

from tests.golden.behaviour import record_outputs
from tests.golden.golden_files import extend_golden
from tests.golden.json_fields import describe_json_fields
from tests.golden.public_api import GENERATORS
from tests.support.host.isolation import isolated


@isolated()
def main() -> None:
    record_outputs()
    for name, describe in GENERATORS.items():
        extend_golden(name, describe())
    with tempfile.TemporaryDirectory() as directory:
        extend_golden("json_fields", describe_json_fields(Path(directory)))


if __name__ == "__main__":
    main()
