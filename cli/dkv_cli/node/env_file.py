"""Read the file of `dkv --env-file`.

python-dotenv skips what it cannot parse, and expands an unset variable to nothing. Either would
leave a setting at its default, so both are errors in a `DKV_` line. The file may also hold the
lines of other programs, which may have any syntax.
"""

import os
import re
from collections.abc import Mapping
from io import StringIO
from pathlib import Path

from dotenv.parser import Binding, parse_stream
from dotenv.variables import Variable, parse_variables

from dkv._errors import Misconfigured
from dkv._host.files import input_name, open_input
from dkv._input.text_files import read_text
from dkv._input.variable_names import DKV_SETTINGS
from dkv._limits import MIB
from dkv._text.escaping import printable

_MAX_FILE_BYTES = MIB
_SYSTEMD_COMMENT = re.compile(r"(?m)^[ \t]*;.*")
# A line that is meant to set a variable of dkv, in whichever syntax.
_DKV_LINE = re.compile(
    r"(?i)^[^\w#$]*+(?:(?:export|setx?|setenv|env)\s++)?(DKV_\w*)|^[^#]*?(?<![\w${])(DKV_\w++)\s*+[=:]"
)
_SECOND_ASSIGNMENT = re.compile(r"\s(DKV_\w++)=")
_UNEXPANDED = re.compile(r"\$[{(A-Za-z_]")
_SINGLE_QUOTED = re.compile(r"[^=]*+=\s*+'")


class EnvFile:
    """The variables of an env file, with `${NAME}` and `${NAME:-default}` expanded.

    Attributes:
        values: The values by name.
        locations: The file and line of each name, for messages.

    Raises:
        Misconfigured: The file cannot be read, or has an invalid `DKV_` line.
    """

    def __init__(self, path: Path) -> None:
        self._name = input_name(path)
        self.values: dict[str, str] = {}
        self.locations: dict[str, str] = {}
        self._missing: dict[str, str] = {}  # The unset variable that another one depends on.
        with open_input(path) as file:
            text = read_text(file, self._name, _MAX_FILE_BYTES)
        text = _SYSTEMD_COMMENT.sub("", re.sub(r"\r\n?", "\n", text))
        for statement in parse_stream(StringIO(text)):
            self._read_statement(statement)

    def _read_statement(self, statement: Binding) -> None:
        # A statement begins with the blank lines before it, and a quoted value may span lines.
        text = statement.original.string
        first, *others = text.strip().split("\n")
        number = statement.original.line + text.removesuffix(text.lstrip()).count("\n")
        name = statement.key or ""
        value = statement.value
        is_assignment = value is not None and re.fullmatch(r"[\w.-]+", name) and name[0] != "-"
        if not is_assignment and (setting := _find_setting(first)):
            raise self._error(number, f"cannot parse {setting}; write NAME=VALUE, and close quotes")
        for offset, line in enumerate(others, 1):
            if setting := _find_setting(line):
                message = f"{setting} is inside a quote that starts on line {number}; close that"
                raise self._error(number + offset, message)
        if is_assignment and value is not None:
            self.values[name] = self._expand(name, value)
            self.locations[name] = f"{self._name}, line {number}"
            if name.startswith("DKV_"):
                self._check_value(name, number, is_quoted=bool(_SINGLE_QUOTED.match(first)))

    def _expand(self, name: str, value: str) -> str:
        """Expand a value as a shell would, and record whether it lacks a variable."""
        parts = []
        missing = ""
        for atom in parse_variables(value):
            if not isinstance(atom, Variable):
                parts.append(_as_inherited(atom.resolve({})))
                continue
            if "${" in (atom.default or ""):  # The parser has ended it at the inner brace.
                return value
            source: Mapping[str, str] = self.values if atom.name in self.values else os.environ
            parts.append(source.get(atom.name) or _as_inherited(atom.default or ""))
            if atom.default is None and atom.name not in source:
                missing = atom.name
            elif atom.default is None or source.get(atom.name):
                missing = missing or self._missing.get(atom.name, "")
        self._missing[name] = missing
        # Lines that each double the previous one would otherwise exhaust the memory.
        if sum(map(len, parts)) > _MAX_FILE_BYTES:
            raise Misconfigured(f"{self._name}: {name} expands to over {_MAX_FILE_BYTES:,} bytes")
        return "".join(parts)

    def _check_value(self, name: str, number: int, *, is_quoted: bool) -> None:
        if missing := printable(self._missing.get(name, "")):
            raise self._error(
                number,
                f"{name} uses the variable {missing}, which is not set; set it, or give a default, "
                "as in ${NAME:-default}",
            )
        if match := _SECOND_ASSIGNMENT.search(self.values[name]):
            raise self._error(number, f"{match[1]} is part of {name}; give it a line of its own")
        is_literal = is_quoted and "${" not in self.values[name]
        if name in DKV_SETTINGS and not is_literal and _UNEXPANDED.search(self.values[name]):
            raise self._error(
                number,
                f"cannot expand the `$` in {name}; write ${{NAME}} or ${{NAME:-default}}, with no "
                "variable in the default. For a literal `$`, put the value in single quotes",
            )

    def _error(self, number: int, message: str) -> Misconfigured:
        return Misconfigured(f"{self._name}, line {number}: {message}")


def _as_inherited(text: str) -> str:
    """Return text as the environment would hold it, so that a path works in any locale."""
    return os.fsdecode(text.encode())


def _find_setting(line: str) -> str:
    """Return the name of the `DKV_` variable that a line tries to set, or ""."""
    match = _DKV_LINE.match(line)
    return (match[1] or match[2]) if match else ""
