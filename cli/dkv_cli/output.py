"""Print results in the output formats of `dkvctl`: table, json, jsonl and raw.

Keys and values are untrusted, so every format except raw escapes control characters.
"""

import codecs
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path
from typing import Any

import click
lazy import rich.console
lazy import rich.table
lazy from rich.cells import cell_len, set_cell_size

from dkv._host.output_files import is_stdout
from dkv._text.escaping import escape
from dkv._text.redaction import redact
from dkv_services.formatting.json_values import JsonObject, dump_json

FORMATS = ("table", "json", "jsonl", "raw")
# The key of `click.Context.meta` for a function that adds the cluster to a note's commands.
COMPLETE_ADVICE = "complete_advice"
_MIN_LAST_COLUMN_WIDTH = 16


def format_bar(fraction: float, width: int) -> str:
    """Return a bar that fills `fraction` of `width` columns. Any nonzero fraction is visible."""
    eighths = max(round(fraction * width * 8), 1 if fraction else 0)
    return "█" * (eighths // 8) + " ▏▎▍▌▋▊▉"[eighths % 8].strip()


def format_json(value: Any, indent: int | None = None) -> str:
    """Serialize a value as JSON for standard output, in ASCII unless that is UTF-8.

    Readers of JSON expect UTF-8. Besides, a character that the stream's encoding lacks would be
    printed as one of Python's escapes, most of which are invalid in JSON.

    Args:
        value: The value, which may contain bytes.
        indent: The spaces per level of nesting, or None for a single line.
    """
    # Look at the stream on every call, because commands redirect it.
    encoding = getattr(sys.stdout, "encoding", None) or "ascii"
    is_utf8 = codecs.lookup(encoding).name in ("utf-8", "utf-8-sig")
    return dump_json(value, indent, ensure_ascii=not is_utf8)


def print_result(output_format: str, record: JsonObject, message: str) -> None:
    """Print one result: `record` in the JSON formats, and `message` otherwise."""
    if output_format == "json":
        click.echo(format_json(record, indent=2))
    elif output_format == "jsonl":
        click.echo(format_json(record))
    else:
        click.echo(message)


def print_rows(
    output_format: str,
    rows: Iterable[JsonObject],
    columns: Sequence[str],
    to_cells: Callable[[JsonObject], JsonObject] = lambda row: row,
    *,
    fit: bool = False,
) -> None:
    """Print a list of results.

    Args:
        output_format: One of `FORMATS`. raw prints unescaped, tab-separated columns.
        rows: The results. json and jsonl print all their fields.
        columns: The columns of the table and raw formats.
        to_cells: Converts a row to human-readable cells, keyed by column.
        fit: On a narrow terminal, truncate the last column down to its heading, and then wrap
            the widest ones.
    """
    if output_format == "json":
        click.echo(format_json(list(rows), indent=2))
    elif output_format == "jsonl":
        for row in rows:
            click.echo(format_json(row))
    elif output_format == "raw":
        for cells in map(to_cells, rows):
            write_raw(b"\t".join(_encode_raw_cell(cells[column]) for column in columns) + b"\n")
    elif fit and sys.stdout.isatty():
        _print_fitted_table(columns, map(to_cells, rows))
    else:
        Table(columns).add([to_cells(row) for row in rows])


def _print_fitted_table(columns: Sequence[str], rows: Iterable[JsonObject]) -> None:
    console = rich.console.Console(markup=False, emoji=False, highlight=False)
    headings = [_format_heading(column) for column in columns]
    lines = [[_format_cell(row[column]) for column in columns] for row in rows]
    widths = [max(map(cell_len, cells)) for cells in zip(headings, *lines, strict=True)]
    room = console.width - sum(width + len("  ") for width in widths[:-1])
    table = rich.table.Table(box=None, pad_edge=False)
    for heading in headings[:-1]:
        table.add_column(heading, overflow="fold")
    # People copy names from the first column, so keep them whole if that leaves enough room.
    table.columns[0].no_wrap = widths[0] <= console.width // 2
    table.add_column(headings[-1], no_wrap=True, max_width=max(room, len(headings[-1])))
    for cells in lines:
        table.add_row(*cells)
    console.print(table)


def _format_heading(column: str) -> str:
    return column.upper().replace("_", " ")


def write_raw(data: bytes) -> None:
    """Write bytes to standard output unchanged."""
    sys.stdout.buffer.write(data)


def _encode_raw_cell(value: Any) -> bytes:
    return value if isinstance(value, bytes) else _format_cell(value).encode()


def _format_cell(value: Any) -> str:
    if isinstance(value, (bytes, str)):
        return escape(value)
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "" if value is None else str(value)


class Table:
    """A table that is printed incrementally, with aligned columns.

    On a terminal the last column is truncated to fit. In a pipe nothing is truncated.
    """

    def __init__(self, columns: Sequence[str]) -> None:
        self._columns = columns
        self._widths = [len(column) for column in columns[:-1]]  # The last one is not padded.
        self._header_printed = False

    def add(self, rows: list[JsonObject]) -> None:
        """Print rows, widening the columns as needed. The first call also prints the header."""
        columns = [[_format_cell(row[column]) for row in rows] for column in self._columns]
        for index, width in enumerate(self._widths):
            self._widths[index] = max([width, *_display_widths(columns[index])])
        if not self._header_printed:
            self._header_printed = True
            headings = [[_format_heading(column)] for column in self._columns]
            click.echo(click.style(self._format_lines(headings), bold=True))
        if rows:
            click.echo(self._format_lines(columns))

    def _format_lines(self, columns: list[list[str]]) -> str:
        *other_columns, last_column = columns
        padded = map(_pad, other_columns, self._widths, strict=False)
        if sys.stdout.isatty():
            used = sum(width + len("  ") for width in self._widths)
            room = max(os.get_terminal_size().columns - used, _MIN_LAST_COLUMN_WIDTH)
            last_column = [_truncate(cell, room) for cell in last_column]
        return "\n".join(
            ["  ".join(cells).rstrip() for cells in zip(*padded, last_column, strict=True)]
        )


def _pad(cells: list[str], width: int) -> list[str]:
    pairs = zip(cells, _display_widths(cells), strict=True)
    return [cell + " " * (width - used) for cell, used in pairs]


def _display_widths(cells: list[str]) -> Iterable[int]:
    return map(len if "".join(cells).isascii() else _display_width, cells)


def _display_width(text: str) -> int:
    if text.isascii():
        return len(text)
    return cell_len(text)


def _truncate(text: str, width: int) -> str:
    if _display_width(text) <= width:
        return text
    return set_cell_size(text, width - 1).rstrip() + "…"


def reserve_stdout_for(file: Path | None) -> AbstractContextManager[object]:
    """Return a context manager that redirects printing to stderr if `file` is standard output."""
    return redirect_stdout(sys.stderr) if file and is_stdout(file) else nullcontext()


def print_warning(message: str) -> None:
    """Like `print_note`, for a warning."""
    print_note(f"warning: {message}")


def print_note(message: str) -> None:
    """Print a diagnostic line on standard error, with secrets redacted."""
    click.echo(redact(complete_advice(message)), err=True)


def complete_advice(message: str) -> str:
    """Let the commands that a message advises name the cluster of the running command."""
    context = click.get_current_context(silent=True)
    complete = context.meta.get(COMPLETE_ADVICE) if context else None
    return complete(message) if complete else message
