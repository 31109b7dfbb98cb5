"""The interface through which the local cluster interacts with the user."""

import sys
from collections.abc import Callable
from typing import NamedTuple

from dkv.security.issuing.directory import GetPassphrase


class Console(NamedTuple):
    """Callbacks for output and prompts. The defaults print, and never prompt.

    Attributes:
        info: Shows a status message.
        warn: Shows a warning or an error.
        get_passphrase: Returns the passphrase of an encrypted key file.
    """

    info: Callable[[str], None] = print
    warn: Callable[[str], None] = lambda message: print(message, file=sys.stderr)
    get_passphrase: GetPassphrase = lambda _path: None
