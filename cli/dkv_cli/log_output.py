"""Prints the library's log records on standard error, for commands that run without end."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from dkv._host.text import printable
from dkv_cli.output import print_note
from dkv_services.formatting.text import format_timestamp_ms
from dkv_services.tool_errors import ToolError


class _NoteHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        timestamp = format_timestamp_ms(int(record.created * 1_000))
        message = record.getMessage()
        if record.exc_info and isinstance(error := record.exc_info[1], ToolError | OSError):
            message += f": {error}"  # The messages of other exceptions may quote a secret.
        with suppress(OSError):  # The command continues if the reader of the log goes away.
            print_note(printable(f"{timestamp} {record.levelname.lower():<7} {message}"))


@contextmanager
def logging_to_stderr(name: str, level: int = logging.WARNING) -> Iterator[logging.Logger]:
    """Print a logger's records during the block.

    Args:
        name: The logger's name.
        level: The lowest level to print.

    Yields:
        The logger.
    """
    logger = logging.getLogger(name)
    handler = _NoteHandler()
    previous_level = logger.level
    logger.setLevel(level)
    logger.addHandler(handler)
    try:
        yield logger
    finally:
        logger.removeHandler(handler)
        logger.setLevel(previous_level)
