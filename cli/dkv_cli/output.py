"""The output formats of `dkvctl`: table, json, jsonl and raw (the bytes unchanged).

Owns: how bytes become text. Any client may have written a key or value, so characters that could
control the terminal are escaped.

In json, text is a string; bytes that are not UTF-8 are {"base64": "..."}.
"""

import json
import os
import sys
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path
from typing import Any

import click

from dkv.redaction import redact
from dkv_cli.files import is_output

FORMATS = ("table", "json", "jsonl", "raw")
_WIDTH_MIN = 16  # cells that the last column of a table keeps on a narrow terminal
_YEAR_9999_S = 253_402_300_799

Record = dict[str, Any]


def time_words(us: float) -> str:
    """Microseconds as text, for example `1.70 ms`."""
    if us < 1_000:
        return f"{us:.0f} us"
    if us < 1_000_000:
        return f"{us / 1_000:.{2 if us < 100_000 else 0}f} ms"
    return f"{us / 1_000_000:.2f} s"


def bar(share: float, cells: int) -> str:
    """A bar that fills `share` of so many cells. A share above 0 is always visible."""
    eighths = max(round(share * cells * 8), 1 if share else 0)
    return "█" * (eighths // 8) + " ▏▎▍▌▋▊▉"[eighths % 8].strip()


def now_ms() -> int:
    """The present moment as JSON has it: in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def moment(unix_ms: int) -> str:
    """A time in UTC, as in 2026-11-24T09:30:00Z. One beyond the year 9999 is shown as its end."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(min(unix_ms // 1_000, _YEAR_9999_S)))


def counted(count: int, one: str, several: str = "") -> str:
    """`1 key`, `2 keys`. `several` is the plural, if it is not `one` with an s."""
    return f"{count:,} {one if count == 1 else several or one + 's'}"


# -- bytes as text -------------------------------------------------------------------------------
def shown(value: bytes | str, keep: str = "") -> str:
    r"""Text that is safe on a terminal. `\xNN` is a control character or a byte that is not UTF-8,
    `\uNNNN` another unprintable character, `\\` a backslash. Characters in `keep` are not
    escaped."""
    text = value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else value
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(c if c in keep else _escaped(c) for c in text)


def _escaped(char: str) -> str:
    point = ord(char)
    if char == "\\":
        return "\\\\"
    if char.isprintable():
        return char
    if 0xDC80 <= point <= 0xDCFF:
        return f"\\x{point - 0xDC00:02x}"
    if point < 0x80:
        return {"\n": "\\n", "\r": "\\r", "\t": "\\t"}.get(char, f"\\x{point:02x}")
    return f"\\u{point:04x}" if point < 0x10000 else f"\\U{point:08x}"


def as_json(value: Any) -> Any:
    """The value with all bytes replaced: by text if they are UTF-8, else by {"base64": ...}."""
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}
    if isinstance(value, dict):
        return {str(as_json(k)): as_json(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [as_json(v) for v in value]
    return value


def from_json(value: Any) -> bytes:
    """The bytes that `as_json` has turned into `value`. Raises ValueError."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and list(value) == ["base64"] and isinstance(value["base64"], str):
        return b64decode(value["base64"], validate=True)
    raise ValueError('it must be a string, or {"base64": "..."}')


def json_text(value: Any, indent: int | None = None) -> str:
    """JSON that is safe on a terminal: unprintable characters become \\u escapes."""
    text = json.dumps(as_json(value), ensure_ascii=False, indent=indent)
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else json.dumps(c)[1:-1] for c in text)


# -- results -------------------------------------------------------------------------------------
def emit(form: str, record: Record, message: str) -> None:
    """Print one result: `message` for people, or the record as JSON."""
    if form == "json":
        click.echo(json_text(record, indent=2))
    elif form == "jsonl":
        click.echo(json_text(record))
    else:
        click.echo(message)


def emit_rows(
    form: str,
    rows: Iterable[Record],
    columns: Sequence[str],
    cells: Callable[[Record], Record] = lambda row: row,
) -> None:
    """Print several results. json and jsonl have all fields, as numbers where they are numbers.

    The table has `columns`, and raw has them separated by tabs, with unchanged bytes. `cells`
    returns a row with all of them, in words for people."""
    if form == "json":
        click.echo(json_text(list(rows), indent=2))
    elif form == "jsonl":
        for row in rows:
            click.echo(json_text(row))
    elif form == "raw":
        for row in rows:
            write_raw(b"\t".join(_raw(cells(row)[c]) for c in columns) + b"\n")
    else:
        Table(columns).add([cells(row) for row in rows])


def write_raw(data: bytes) -> None:
    sys.stdout.buffer.write(data)


def _raw(value: Any) -> bytes:
    return value if isinstance(value, bytes) else _cell(value).encode()


def _cell(value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return shown(value) if isinstance(value, bytes | str) else str(value)


class Table:
    """Prints aligned columns; rows can be added page by page. On a terminal the last column is cut
    at the edge; in a pipe nothing is cut."""

    def __init__(self, columns: Sequence[str]) -> None:
        self._columns = columns
        self._widths = [len(c) for c in columns]
        self._begun = False

    def add(self, rows: list[Record]) -> None:
        from rich.cells import cell_len  # most commands print no table

        cells = [[_cell(row[c]) for c in self._columns] for row in rows]
        for line in cells:
            self._widths = [max(w, cell_len(c)) for w, c in zip(self._widths, line, strict=True)]
        if not self._begun:
            self._begun = True
            heads = [c.upper().replace("_", " ") for c in self._columns]
            click.echo(click.style(self._line(heads), bold=True))
        for line in cells:
            click.echo(self._line(line))

    def _line(self, cells: list[str]) -> str:
        from rich.cells import cell_len, set_cell_size

        *first, last = cells
        head = "".join(
            set_cell_size(c, w) + "  " for c, w in zip(first, self._widths, strict=False)
        )
        if sys.stdout.isatty():
            width = max(os.get_terminal_size().columns - cell_len(head), _WIDTH_MIN)
            if cell_len(last) > width:
                last = set_cell_size(last, width - 1).rstrip() + "…"
        return (head + last).rstrip()


def beside(file: Path | None) -> AbstractContextManager[object]:
    """A context in which results go to standard error if `file` is standard output."""
    return redirect_stdout(sys.stderr) if file and is_output(file) else nullcontext()


def note(message: str) -> None:
    """Print a line on stderr that is not part of the result."""
    click.echo(redact(message), err=True)
