"""The output formats of `dkvctl`: table, json, jsonl and raw (the bytes unchanged).

Owns: how bytes become text. Any client may have written a key or value, so characters that could
control the terminal are escaped.

In json, text is a string; bytes that are not UTF-8 are {"base64": "..."}.
"""

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path
from typing import Any

import click

from dkv.formatting.json_values import JsonObject, dump_json
from dkv.formatting.text import escape
from dkv.host.output_files import is_stdout
from dkv.redaction import redact

FORMATS = ("table", "json", "jsonl", "raw")
_WIDTH_MIN = 16  # cells that the last column of a table keeps on a narrow terminal


def format_bar(share: float, cells: int) -> str:
    """A bar that fills `share` of so many cells. A share above 0 is always visible."""
    eighths = max(round(share * cells * 8), 1 if share else 0)
    return "█" * (eighths // 8) + " ▏▎▍▌▋▊▉"[eighths % 8].strip()


# -- bytes as text -------------------------------------------------------------------------------


# -- results -------------------------------------------------------------------------------------
def print_result(form: str, record: JsonObject, message: str) -> None:
    """Print one result: `message` for people, or the record as JSON."""
    if form == "json":
        click.echo(dump_json(record, indent=2))
    elif form == "jsonl":
        click.echo(dump_json(record))
    else:
        click.echo(message)


def print_rows(
    form: str,
    rows: Iterable[JsonObject],
    columns: Sequence[str],
    cells: Callable[[JsonObject], JsonObject] = lambda row: row,
) -> None:
    """Print several results. json and jsonl have all fields, as numbers where they are numbers.

    The table has `columns`, and raw has them separated by tabs, with unchanged bytes. `cells`
    returns a row with all of them, in words for people."""
    if form == "json":
        click.echo(dump_json(list(rows), indent=2))
    elif form == "jsonl":
        for row in rows:
            click.echo(dump_json(row))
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
    return escape(value) if isinstance(value, bytes | str) else str(value)


class Table:
    """Prints aligned columns; rows can be added page by page. On a terminal the last column is cut
    at the edge; in a pipe nothing is cut."""

    def __init__(self, columns: Sequence[str]) -> None:
        self._columns = columns
        self._widths = [len(c) for c in columns]
        self._begun = False

    def add(self, rows: list[JsonObject]) -> None:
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


def reserve_stdout_for(file: Path | None) -> AbstractContextManager[object]:
    """A context in which results go to standard error if `file` is standard output."""
    return redirect_stdout(sys.stderr) if file and is_stdout(file) else nullcontext()


def print_note(message: str) -> None:
    """Print a line on stderr that is not part of the result."""
    click.echo(redact(message), err=True)
