"""Click parameter types for paths, identifiers, durations, sizes and numbers.

The same parsers handle the command line, environment variables and --env-file. This module
is loaded whenever a node starts, so it avoids slow imports.
"""

import os
import re
from pathlib import Path
from typing import Any

import click

from dkv._input.units import parse_duration, parse_size
from dkv._limits import INT_MAX, MAX_LEASE_ID, MIN_LEASE_TTL_MS
from dkv._text.escaping import describe_control_character
from dkv._text.redaction import SECRET_KEY_ERROR, contains_secret_key, redact


# -- text ----------------------------------------------------------------------------------------
def _find_text_problem(text: str) -> str:
    """Return why an identifier or path is invalid, or "" if it is valid.

    Invisible characters are rejected, because strings that look identical would otherwise refer to
    different files or clusters.
    """
    if not text:
        return "must not be empty"
    if contains_secret_key(text):
        return SECRET_KEY_ERROR
    if problem := describe_control_character(text):
        return problem
    return "" if text == text.strip() else "must not start or end with a space"


class Bytes(click.ParamType[bytes]):
    """An argument that may contain arbitrary bytes, such as a key or a value."""

    name = "text"

    def __init__(self, *, allow_empty: bool = True) -> None:
        self._allow_empty = allow_empty

    def convert(self, value: Any, param: Any, ctx: Any) -> bytes:
        """Return the bytes that the operating system passed to the process."""
        data = value if isinstance(value, bytes) else os.fsencode(value)
        if not data and not self._allow_empty:
            self.fail("must not be empty", param, ctx)
        return data


class Identifier(click.ParamType[str]):
    """A name or similar string that is compared exactly, and so must have no hidden characters."""

    name = "text"

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Validate the string and return it unchanged."""
        text = str(value)
        if message := _find_text_problem(text):
            self.fail(f"{text!r}: {message}", param, ctx)
        if text.encode(errors="ignore").decode() != text:
            self.fail(f"{text!r} is not valid UTF-8", param, ctx)
        if redact(text) != text:
            self.fail("the value appears to contain a secret; pass only the name", param, ctx)
        return text


def names_folder(path: str) -> bool:
    """Return whether a path ends in a slash, which `Path` would drop to make a file of it."""
    return os.path.basename(path) in ("", ".")


class _Path(click.Path):
    """A path without invisible characters or a leading `~` or `$` that the shell did not expand.

    Either mistake would refer to a different file than the user intended.
    """

    _folder_hint = ""

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        text = os.fspath(value)
        if message := _find_text_problem(text):
            self.fail(f"{text!r}: {message}", param, ctx)
        if redact(text) != text:
            self.fail(
                f"{text!r} looks like a URL with a password; expected a local path", param, ctx
            )
        if text[0] in "~$":
            message = (
                f"the shell did not expand {text[0]}; use the full path, or ./{text} if the name "
                f"really starts with {text[0]}"
            )
            self.fail(f"{text!r}: {message}", param, ctx)
        if not self.dir_okay and names_folder(text):
            self.fail(f"{text!r} names a folder, not a file{self._folder_hint}", param, ctx)
        return super().convert(value, param, ctx)


class File(_Path):
    """The path of a file, or `-`.

    Args:
        folder_hint: The remedy if the path ends in a slash.
    """

    def __init__(self, folder_hint: str = "") -> None:
        super().__init__(dir_okay=False, readable=False, allow_dash=True, path_type=Path)
        self._folder_hint = folder_hint and f"; {folder_hint}"


BYTES = Bytes()
KEY = Bytes(allow_empty=False)
IDENTIFIER = Identifier()
# Readability is not checked here: `dkv._host.files` reports errors when a file is opened.
FILE = File()
DIRECTORY = _Path(file_okay=False, readable=False, path_type=Path)
FILE_OR_DIRECTORY = _Path(readable=False, allow_dash=True, path_type=Path)


# -- numbers with units --------------------------------------------------------------------------
class Duration(click.ParamType[float]):
    """A duration such as 500ms, 90s, 10m, 1h or 7d. The bounds are in seconds.

    Any duration but 0 needs a unit, because other tools read a bare number differently: etcd's
    retention, for example, is in hours. `needs_unit=False` is for an option called --seconds.
    """

    name = "duration"

    def __init__(
        self, minimum: float = 0, maximum: float = 1e9, *, needs_unit: bool = True
    ) -> None:
        self._needs_unit = needs_unit
        self._minimum = minimum
        self._maximum = maximum

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        """Return the duration in seconds."""
        if isinstance(value, int | float):
            return value
        try:
            seconds = parse_duration(str(value), needs_unit=self._needs_unit)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if not self._minimum <= seconds <= self._maximum:
            message = (
                f"must be between {self._minimum:g} and {self._maximum:.0f} seconds, got {value}"
            )
            self.fail(message, param, ctx)
        return seconds


class DurationOrOff(click.ParamType[float | None]):
    """A limit that is a duration, or `off`, which becomes None."""

    name = "duration|off"

    def convert(self, value: Any, param: Any, ctx: Any) -> float | None:
        """Return the duration in seconds, or None for `off`."""
        if str(value).lower() == "off":
            return None
        try:
            return DURATION.convert(value, param, ctx)
        except click.BadParameter as error:
            self.fail(f"{error.message}; for no limit, pass `off`", param, ctx)


class Size(click.ParamType[int]):
    """A number of bytes, with or without a unit: 4096, 64KiB, 10MiB or 2GiB."""

    name = "size"

    def __init__(self, maximum: int = 2**63 - 1, *, minimum: int = 0) -> None:
        self._minimum = minimum
        self._maximum = maximum

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Return the size in bytes."""
        if isinstance(value, int):
            return value
        try:
            size = parse_size(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if size < self._minimum:
            self.fail(f"must be at least {self._minimum} bytes, got {value}", param, ctx)
        if size > self._maximum:
            self.fail(f"must be at most {self._maximum} bytes, got {value}", param, ctx)
        return size


class SizeOrOff(Size):
    """A size, or `off`, which becomes 0. Refuses 0 itself, which elsewhere means no limit."""

    name = "size|off"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Return the size in bytes, or 0 for `off`."""
        # YAML reads a bare `off` as false, so that is what a Helm chart passes on.
        if str(value).lower() in ("off", "false"):
            return 0
        try:
            size = parse_size(str(value))
        except ValueError:
            self.fail(f"{value!r} is neither a size, such as 64MiB, nor `off`", param, ctx)
        if not size:
            message = (
                "0 is ambiguous, because it means no limit in other options; pass `off` to keep "
                "nothing, or a size such as 1GiB"
            )
            self.fail(message, param, ctx)
        return super().convert(value, param, ctx)


DURATION = Duration()
DURATION_OR_OFF = DurationOrOff()
TTL = Duration(MIN_LEASE_TTL_MS / 1_000)
SIZE = Size()


# -- plain numbers -------------------------------------------------------------------------------
class Integer(click.ParamType[int]):
    """A signed 64-bit integer with a lower bound."""

    name = "integer"

    def __init__(self, minimum: int) -> None:
        self._minimum = minimum

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Parse a decimal number and check its range."""
        if not re.fullmatch(r"[+-]?[0-9]{1,19}", str(value)) or int(value) > INT_MAX:
            self.fail(f"{value!r} is not a valid 64-bit integer", param, ctx)
        if int(value) < self._minimum:
            self.fail(f"must be at least {self._minimum}, got {value}", param, ctx)
        return int(value)


class LeaseId(click.ParamType[int]):
    """The id of a lease, in hex."""

    name = "id"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Parse a hexadecimal number and check its range."""
        if not (re.fullmatch(r"[0-9a-fA-F]{1,16}", value) and 0 < int(value, 16) <= MAX_LEASE_ID):
            message = (
                "is not a valid lease ID; use the hexadecimal ID printed by `dkvctl lease grant "
                "TTL -o raw`"
            )
            self.fail(f"{value!r} {message}", param, ctx)
        return int(value, 16)


INTEGER = Integer(-INT_MAX - 1)
COUNT = Integer(1)
REVISION = Integer(1)
LEASE = LeaseId()
