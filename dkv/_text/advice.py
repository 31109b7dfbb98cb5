"""Spell the commands that messages advise, so that they work as printed.

A message puts such a command in backticks. `dkvctl` then adds the options that name its cluster.
"""

import os
import shlex
from contextlib import suppress

# A longer name would bury the message.
_MAX_ARGUMENT_BYTES = 256


def quote_argument(name: str | bytes | os.PathLike[str], placeholder: str) -> str:
    """Quote a name for a shell, or return a placeholder, such as KEY, if no spelling is safe.

    Messages escape what is not printable, a backtick would end the command, and shells differ on
    quoted backslashes.
    """
    if isinstance(name, os.PathLike):
        name = os.fspath(name).replace(os.sep, "/")
    with suppress(UnicodeError):
        text = name if isinstance(name, str) else name.decode()
        is_plain = text.isprintable() and "`" not in text and "\\" not in text
        if is_plain and len(text.encode()) <= _MAX_ARGUMENT_BYTES:
            return shlex.quote(text)
    return placeholder


def format_command(command: str, *arguments: str, options: str = "") -> str:
    """Return a command of dkvctl, in which no argument can be taken for an option.

    Args:
        command: Its name, such as "queue list", and any flags that are to precede the arguments.
        *arguments: Its positional arguments, from `quote_argument`.
        options: Its other options.
    """
    if any(argument.startswith(("-", "'-")) for argument in arguments):
        words = [command, options, "--", *arguments]
    else:
        words = [command, *arguments, options]
    return " ".join(["dkvctl", *filter(None, words)])
