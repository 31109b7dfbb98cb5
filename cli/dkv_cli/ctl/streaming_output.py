"""Output that has no end: each row reaches the reader at once."""

import os
import select
import signal
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from threading import Thread

from dkv.formatting.json_values import JsonObject
from dkv_cli.exit_codes import Exit
from dkv_cli.output import Table, print_rows


class RowStream:
    """Prints rows one by one. The format json is like jsonl, because an array would never end.

    The process ends as soon as the reader of its pipe does, so the command must have nothing to
    clean up. Otherwise `dkvctl watch KEY | head -1` would wait for one more change."""

    def __init__(self, form: str, columns: Sequence[str]) -> None:
        self._form = "jsonl" if form == "json" else form
        self._columns = columns
        self._table = Table(columns)
        if callable(signal.getsignal(signal.SIGINT)):  # that of asyncio cannot end a blocked write
            signal.signal(signal.SIGINT, signal.default_int_handler)
        with suppress(OSError):  # the output is no file
            if stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
                Thread(target=_end_with_reader, daemon=True).start()

    def add(self, record: JsonObject, cells: JsonObject) -> None:
        """Print `record` as JSON, or `cells` in the columns."""
        if self._form == "table":
            self._table.add([cells])
        else:
            print_rows(self._form, [record], self._columns, lambda _record: cells)
        sys.stdout.flush()


def _end_with_reader() -> None:
    poll = select.poll()
    poll.register(sys.stdout, select.POLLERR)
    poll.poll()
    os._exit(Exit.DONE)
