"""Generate `dkv/client/_engine/page_options.py` from the arguments of the `list` operation.

`make regenerate` runs this script. Editors and type checkers only see options that are written out.
"""

from pathlib import Path

from dkv._protocol import ops
from dkv._protocol.schema import Argument

TARGET = Path(__file__).resolve().parents[1] / "dkv/client/_engine/page_options.py"
_HEADER = '''\
"""The options of a listing. Do not edit: `make regenerate` generates them from `ops.List`."""

from typing import TypedDict


class PageOptions(TypedDict, total=False):
    """The options of `Client.page`."""

'''


def _annotate(argument: Argument) -> str:
    if argument.type is bool:
        return "bool"
    is_key = argument.maximum == "key_bytes_max"
    return "str | bytes | None" if is_key else f"{argument.type.__name__} | None"


def generate() -> str:
    """Return the text of the generated file."""
    # The client derives `serializable` from its own option `consistency`.
    options = [argument for argument in ops.List.kind.arguments if argument.name != "serializable"]
    return _HEADER + "".join(f"    {option.name}: {_annotate(option)}\n" for option in options)


if __name__ == "__main__":
    TARGET.write_text(generate())
