"""Reads and validates environment variables."""

import os

from dkv._errors import Misconfigured
from dkv._text.escaping import describe_control_character


def read_variable(name: str) -> str | None:
    """Return the value of an environment variable, or None if it is not set.

    Raises:
        Misconfigured: The value contains a control character. The message does not quote the
            value, which may be a secret.
    """
    text = os.environ.get(name)
    if text and (message := describe_control_character(text)):
        raise Misconfigured(f"invalid value in environment variable {name}: {message}")
    return text


def read_utf8_variable(name: str) -> str | None:
    """Like `read_variable`, for a value that must be text rather than a path's arbitrary bytes.

    Raises:
        Misconfigured: The value is not UTF-8 or contains a control character.
    """
    text = read_variable(name)
    if text and text.encode(errors="ignore").decode() != text:
        raise Misconfigured(f"environment variable {name} is not valid UTF-8")
    return text
