"""Reads variables of the environment."""

import os

from dkv.errors import Misconfigured
from dkv.host.text import control_in


def variable(name: str) -> str | None:
    """The value of an environment variable. Raises `Misconfigured` if it has an invisible
    character. Errors do not quote it, because it may be a secret."""
    text = os.environ.get(name)
    if text and (message := control_in(text)):
        raise Misconfigured(f"the variable {name} cannot be used: {message}")
    return text
