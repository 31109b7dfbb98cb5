"""Generate `dkv/client/_blocking/methods.py`: `_async_methods.py` without `async` and `await`.

`make regenerate` runs this script and formats the result. The methods are generated as source code,
rather than at run time, so that editors and type checkers can see them.

Wrapping the methods in descriptors would add a frame to every call, and hide their docstrings.
Writing all of them as generators would slow every call, and hide their result types.
"""

import re
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "dkv/client/_async_methods.py"
TARGET = SOURCE.parent / "_blocking/methods.py"
_HEADER = '''\
"""Methods of `Client`. Do not edit: `make regenerate` generates them from `_async_methods.py`."""

# ruff: noqa: I001, UP028
'''


def generate() -> str:
    """Return the text of the generated file, before it is formatted."""
    _before_docstring, _docstring, code = SOURCE.read_text().split('"""', 2)
    code = re.sub(r"\b(async|await) ", "", code)
    code = code.replace("AsyncIterator", "Iterator")
    code = re.sub(r"AsyncGenerator\[(\w+), None\]", r"Generator[\1, None, None]", code)
    code = code.replace("AsyncGenerator", "Generator")
    code = code.replace("aclosing", "closing")
    code = code.replace("AsyncLazyResults", "LazyResults")
    code = code.replace("AsyncMethods", "SyncMethods")
    code = code.replace("AsyncAccessControl", "AccessControl")
    code = code.replace("anext(", "next(")
    return _HEADER + code


if __name__ == "__main__":
    TARGET.write_text(generate())
