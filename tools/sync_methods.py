"""Generate `dkv/client/sync_methods.py`: the source of `async_methods.py` without coroutines.

`make format` runs this, and formats the result. Editors and type checkers read only source text, so
both clients need their methods written out.
"""

import re
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "dkv/client/async_methods.py"
TARGET = SOURCE.with_name("sync_methods.py")
_HEADER = '''\
"""Methods of `Client`. Do not edit: `make format` generates them from `async_methods.py`."""

# ruff: noqa: I001, UP028
'''


def generate() -> str:
    """Return the text of the generated file, before it is formatted."""
    _nothing, _docstring, code = SOURCE.read_text().split('"""', 2)
    code = re.sub(r"\b(async|await) ", "", code)
    return _HEADER + code.replace("AsyncIterator", "Iterator").replace(
        "AsyncMethods", "SyncMethods"
    )


if __name__ == "__main__":
    TARGET.write_text(generate())
