"""Parameter types for what users type: paths, words, times and sizes.

Each has one strict parser, for options, variables and the file of variables alike. This module
imports nothing that takes long, because a node needs it at its start.
"""

import os
import re
from pathlib import Path
from typing import Any

import click

from dkv.host.text import describe_control_character
from dkv.limits import INT_MAX, MAX_LEASE_ID, MIN_LEASE_TTL_MS
from dkv.redaction import SECRET_KEY_ERROR, contains_key, redact

_UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400}
_UNITS_BYTES = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
_TIME = r"([0-9]{1,9}(?:\.[0-9]{1,6})?)(ms|s|m|h|d)?"
_SIZE = r"([0-9]{1,18})(KiB|MiB|GiB|TiB)?"


# -- text ----------------------------------------------------------------------------------------
def flaw(text: str) -> str:
    """What is wrong with a word or a path; empty if nothing is. Invisible characters are refused,
    because two texts that look alike would name two places, or two clusters."""
    if not text:
        return "it is empty"
    if contains_key(text):
        return SECRET_KEY_ERROR
    return describe_control_character(text) or (
        "" if text == text.strip() else "it begins or ends with a space"
    )


class Bytes(click.ParamType[bytes]):
    """An argument as the bytes that were typed."""

    name = "text"

    def __init__(self, least: int = 0) -> None:
        self._least = least

    def convert(self, value: Any, param: Any, ctx: Any) -> bytes:
        typed = value if isinstance(value, bytes) else os.fsencode(value)
        if len(typed) < self._least:
            self.fail("it is empty", param, ctx)
        return typed


class Identifier(click.ParamType[str]):
    """A name or another short text that must be the same in several places."""

    name = "text"

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        text = str(value)
        if message := flaw(text):
            self.fail(f"{text!r}: {message}", param, ctx)
        return text


class _Path(click.Path):
    """A path. Refuses a leading `~` or `$`, which the shell should have expanded, and invisible
    characters, because both would name another place than the user meant."""

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        text = os.fspath(value)
        if message := flaw(text):
            self.fail(f"{text!r}: {message}", param, ctx)
        if redact(text) != text:
            self.fail(f"{text!r} contains a password: give a local path", param, ctx)
        if text[0] in "~$":
            message = f"the shell did not expand {text[0]}: type the whole path (or ./{text})"
            self.fail(f"{text!r}: {message}", param, ctx)
        return super().convert(value, param, ctx)


BYTES = Bytes()
KEY = Bytes(least=1)
IDENTIFIER = Identifier()
FILE = _Path(
    dir_okay=False, readable=False, allow_dash=True, path_type=Path
)  # see dkv/host/files.py
DIRECTORY = _Path(file_okay=False, readable=False, path_type=Path)
FILE_OR_DIRECTORY = _Path(readable=False, allow_dash=True, path_type=Path)  # a file or a folder


# -- numbers with units --------------------------------------------------------------------------
class Duration(click.ParamType[float]):
    """A time such as 500ms, 90s, 10m, 1h or 7d; without a unit, seconds. Converts to seconds."""

    name = "duration"

    def __init__(self, least: float = 0, most: float = 1e9) -> None:
        self._least = least
        self._most = most

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        if isinstance(value, int | float):
            return value
        found = re.fullmatch(_TIME, str(value))
        if found is None:
            self.fail(f"{value!r} is not a time such as 500ms, 90s, 10m, 1h or 7d", param, ctx)
        seconds = float(found[1]) * _UNITS_S[found[2] or "s"]
        if not self._least <= seconds <= self._most:
            message = f"{value} is not between {self._least:g} and {self._most:g} seconds"
            self.fail(message, param, ctx)
        return seconds


class Size(click.ParamType[int]):
    """A number of bytes, with or without a unit: 4096, 64KiB, 10MiB or 2GiB."""

    name = "size"

    def __init__(self, most: int = 2**63 - 1) -> None:
        self._most = most

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        if isinstance(value, int):
            return value
        found = re.fullmatch(_SIZE, str(value))
        if found is None:
            message = f"{value!r} is not a size such as 4096, 64KiB, 10MiB or 2GiB"
            self.fail(message, param, ctx)
        size = int(found[1]) * _UNITS_BYTES.get(found[2], 1)
        if size > self._most:
            self.fail(f"{value} is more than {self._most} bytes", param, ctx)
        return size


DURATION = Duration()
TTL = Duration(MIN_LEASE_TTL_MS / 1_000)
SIZE = Size()


# -- plain numbers -------------------------------------------------------------------------------
class Integer(click.ParamType[int]):
    """A whole number that fits into the 64 bits of the protocol."""

    name = "integer"

    def __init__(self, least: int) -> None:
        self._least = least

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        if not re.fullmatch(r"[+-]?[0-9]{1,19}", str(value)) or int(value) > INT_MAX:
            self.fail(f"{value!r} is not a whole number of 64 bits", param, ctx)
        if int(value) < self._least:
            self.fail(f"{value} is less than {self._least}", param, ctx)
        return int(value)


class LeaseId(click.ParamType[int]):
    """The id of a lease, in hex."""

    name = "id"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        if not (re.fullmatch(r"[0-9a-fA-F]{1,16}", value) and 0 < int(value, 16) <= MAX_LEASE_ID):
            message = "is not the id of a lease, as `dkvctl lease grant TTL -o raw` prints it"
            self.fail(f"{value!r} {message}", param, ctx)
        return int(value, 16)


INTEGER = Integer(-INT_MAX - 1)
COUNT = REVISION = Integer(1)
LEASE = LeaseId()
