"""Unbuffered output for commands that run indefinitely, such as `dkvctl watch`."""

import os
import signal
import stat
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Thread

from dkv._host.polling import wait_for_reader_exit
from dkv_cli.exit_codes import Exit
from dkv_cli.output import Table, print_rows
from dkv_services.formatting.json_values import JsonObject


class RowStream:
    """Prints and flushes rows as they come. The json format is printed as jsonl.

    If standard output is a pipe, the process exits without cleanup as soon as the reader closes it.
    Otherwise `dkvctl watch KEY | head -1` would wait for another change.
    """

    def __init__(self, output_format: str, columns: Sequence[str]) -> None:
        self._output_format = "jsonl" if output_format == "json" else output_format
        self._columns = columns
        self._table = Table(columns)
        # asyncio's SIGINT handler cannot interrupt a blocked write, so restore Python's default.
        if callable(signal.getsignal(signal.SIGINT)):
            signal.signal(signal.SIGINT, signal.default_int_handler)
        with suppress(OSError):  # Standard output may have no file descriptor.
            if stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
                Thread(target=_exit_when_pipe_closes, daemon=True).start()

    def add(self, records: list[JsonObject], to_cells: Callable[[JsonObject], JsonObject]) -> None:
        """Print rows: `records` in the JSON formats, otherwise their values by column."""
        if self._output_format == "table":
            self._table.add(list(map(to_cells, records)))
        else:
            print_rows(self._output_format, records, self._columns, to_cells)
        sys.stdout.flush()


def _exit_when_pipe_closes() -> None:
    if wait_for_reader_exit(sys.stdout.fileno()):
        os._exit(Exit.OK)
