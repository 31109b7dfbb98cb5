"""Prints the library's log records on standard error."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from dkv._text.escaping import printable
from dkv._unix_time import format_timestamp_ms
from dkv_cli.output import print_note
from dkv_services.tool_errors import ToolError


class _NoteHandler(logging.Handler):
    def __init__(self, with_times: bool) -> None:
        super().__init__()
        self._with_times = with_times

    def emit(self, record: logging.LogRecord) -> None:
        level = record.levelname.lower()
        timestamp = format_timestamp_ms(int(record.created * 1_000))
        start = f"{timestamp} {level:<7}" if self._with_times else f"{level}:"
        message = record.getMessage()
        if record.exc_info and isinstance(error := record.exc_info[1], ToolError | OSError):
            message += f": {error}"  # The messages of other exceptions may quote a secret.
        with suppress(OSError):  # The command continues if the reader of the log goes away.
            print_note(printable(f"{start} {message}"))


@contextmanager
def logging_to_stderr(
    name: str, level: int = logging.WARNING, *, with_times: bool = True
) -> Iterator[logging.Logger]:
    """Print a logger's records during the block.

    Args:
        name: The logger's name.
        level: The lowest level to print.
        with_times: Begin each line with its time, as suits a command that runs without end.

    Yields:
        The logger.
    """
    logger = logging.getLogger(name)
    handler = _NoteHandler(with_times)
    previous_level = logger.level
    logger.setLevel(level)
    logger.addHandler(handler)
    try:
        yield logger
    finally:
        logger.removeHandler(handler)
        logger.setLevel(previous_level)
