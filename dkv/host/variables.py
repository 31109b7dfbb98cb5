"""Reads variables of the environment."""

import os

from dkv.errors import Misconfigured
from dkv.host.text import describe_control_character


def read_variable(name: str) -> str | None:
    """The value of an environment variable. Raises `Misconfigured` if it has an invisible
    character. Errors do not quote it, because it may be a secret."""
    text = os.environ.get(name)
    if text and (message := describe_control_character(text)):
        raise Misconfigured(f"the variable {name} cannot be used: {message}")
    return text


def read_utf8_variable(name: str) -> str | None:
    """Return a variable that is sent as text. Unlike a path, it cannot hold arbitrary bytes.

    Raises:
        Misconfigured: It is not UTF-8, or has an invisible character.
    """
    text = read_variable(name)
    if text and text.encode(errors="ignore").decode() != text:
        raise Misconfigured(f"the variable {name} cannot be used: it must be UTF-8")
    return text
