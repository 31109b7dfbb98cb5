"""Parse the compares and operations of `dkvctl txn`. etcdctl's syntax is accepted too.

A token is unquoted, single-quoted (taken literally) or double-quoted (with backslash escapes).
Syntax errors raise `click.UsageError`.

The results are arguments for `Client.txn`, built with the client's `If` (compares) and `Do`
(operations).
"""

import re
from typing import NamedTuple

import click

from dkv._limits import MAX_LIST_LIMIT
from dkv._protocol.txn import RELATIONS, TARGETS
from dkv._text.escaping import escape
from dkv.client import Compare, Do, If, RawPrefix
from dkv_cli.ctl.raw_prefix import refuse_bare_name, refuse_empty_prefix
from dkv_cli.parameter_types import INTEGER, LEASE

# `present` only differs from `exists` in a nested transaction, which this syntax lacks.
_TARGETS = [target for target in TARGETS if target != "present"]
_MAX_TOKENS = 16  # More than any operation has.
# The quantifiers are possessive, because the states for backtracking take 100 bytes per character.
_QUOTED = rb""""(?:[^"\\]++|\\.)*+"|'[^']*'"""
_TOKEN = re.compile(rb"""(%b|[^\s"']\S*)(?:\s+|$)""" % _QUOTED, re.DOTALL)
_COMPARE = re.compile(
    rb"""(\w+)\(\s*(%b|[^\s"')][^\s)]*)\s*\)\s*([!=<>]*)(.*)""" % _QUOTED, re.DOTALL
)
_ESCAPE = re.compile(
    rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4}|.)", re.DOTALL
)
_SIMPLE_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b'"': b'"', b"\\": b"\\"}

_ETCDCTL_ALIASES = {
    "val": "value",
    "ver": "version",
    "c": "create_revision",
    "create": "create_revision",
    "m": "mod_revision",
    "mod": "mod_revision",
    "del": "delete",
}
# `put --sequential` and `add` are among dkv's additions to etcdctl's syntax.
_USAGES = {
    "put": "KEY VALUE [--lease=ID] [--ignore-lease] [--sequential]",
    "get": "KEY [--prefix]",
    "list": "PREFIX",
    "delete": "KEY [--prefix [--raw-prefix]]",
    "add": "KEY [NUMBER]",
    "copy": "PREFIX TO [--raw-prefix]",
    "move": "PREFIX TO [--raw-prefix]",
    "revoke": "ID",
}


class ParsedOperation(NamedTuple):
    """An operation of a transaction, with what is needed to label its result.

    Attributes:
        name: The operation's name, such as "put".
        target: The first argument: a key, a prefix or a lease id.
        operation: The operation to pass to `Client.txn`.
    """

    name: str
    target: bytes
    operation: Do


def parse_compare(text: bytes) -> Compare:
    """Parse a compare such as `value(KEY) = TEXT` or `absent(KEY)`."""
    match = _COMPARE.fullmatch(text.strip())
    if match is None:
        raise click.UsageError(
            "invalid comparison; expected a form such as value(KEY) = TEXT or absent(KEY)"
        )
    target = _parse_keyword(match[1])
    key = _unquote(match[2])
    relation = "=" if match[3] == b"==" else match[3].decode()
    operands = [_unquote(token) for token in _tokenize(match[4])]
    if target in ("exists", "absent"):
        if relation or operands:
            raise click.UsageError(f"{target}(KEY) does not take an operator or a value")
        return If.exists(key) if target == "exists" else If.absent(key)
    if target not in _TARGETS:
        raise click.UsageError(
            f"unknown comparison; expected {', '.join(_TARGETS)}, exists or absent"
        )
    if relation not in RELATIONS or len(operands) != 1:
        *others, last = RELATIONS
        raise click.UsageError(
            f"expected {', '.join(others)} or {last} followed by one value; quote values that "
            "contain spaces"
        )
    operand: bytes | int = operands[0]
    if TARGETS[target].operand_type is int:
        operand = (_parse_lease_id if target == "lease" else _parse_integer)(operands[0])
    compare: Compare = RELATIONS[relation].operator(getattr(If, target)(key), operand)
    return compare


def parse_operation(text: bytes) -> ParsedOperation:
    """Parse an operation such as `put KEY VALUE --lease=ID`."""
    first, *rest = _tokenize(text) or [b""]
    name = _parse_keyword(first)
    if name not in _USAGES:
        raise click.UsageError(f"unknown operation; expected one of {', '.join(_USAGES)}")
    tokens, options = _separate_options(rest)
    options_are_valid = options.keys() <= {*re.findall(r"--[a-z-]+", _USAGES[name])}
    operation = _build_operation(name, tokens, options) if options_are_valid else None
    if operation is None:
        raise click.UsageError(
            f"expected `{name} {_USAGES[name]}`; quote arguments that contain spaces"
        )
    return ParsedOperation("list" if name == "get" and options else name, tokens[0], operation)


def _build_operation(name: str, tokens: list[bytes], options: dict[str, int]) -> Do | None:
    """Build the operation, or return None if the number of arguments is wrong."""
    operation = None
    match name, tokens:
        case "put", [key, value]:
            operation = Do.put(
                key,
                value,
                lease=options.get("--lease", 0),
                ignore_lease="--ignore-lease" in options,
                sequential="--sequential" in options,
            )
        case "get", [key] if not options:
            operation = Do.get(key)
        case "get" | "list", [prefix]:
            # `full` requests all metadata of each key.
            operation = Do.list(prefix, limit=MAX_LIST_LIMIT, full=True)
        case "delete", [key] if not options:
            operation = Do.delete(key)
        case "delete", [prefix] if "--prefix" in options:
            refuse_empty_prefix(prefix, "--raw-prefix" in options, "delete")
            operation = Do.delete_prefix(RawPrefix(prefix))
        case "add", [key] | [key, _]:
            operation = Do.add(key, *map(_parse_integer, tokens[1:]))
        case "copy" | "move", [prefix, to]:
            for argument in tokens:
                refuse_bare_name(argument, "--raw-prefix" in options)
            operation = Do.copy(RawPrefix(prefix), RawPrefix(to), move=name == "move")
        case "revoke", [lease]:
            operation = Do.lease_revoke(_parse_lease_id(lease))
    return operation


def _separate_options(tokens: list[bytes]) -> tuple[list[bytes], dict[str, int]]:
    """Return the positional arguments and the options. A quoted token is never an option."""
    arguments: list[bytes] = []
    options = {}
    remaining = iter(tokens)
    for token in remaining:
        name, equals, value = token.partition(b"=")
        if token == b"--":
            arguments.extend(remaining)
        elif name == b"--lease":
            options["--lease"] = _parse_lease_id(
                _unquote(value if equals else next(remaining, b""))
            )
        elif token.startswith(b"--"):
            options[_parse_keyword(token)] = True
        else:
            arguments.append(token)
    return [_unquote(argument) for argument in arguments], options


# -- tokens --------------------------------------------------------------------------------------
def _tokenize(text: bytes) -> list[bytes]:
    """Split a line into tokens, keeping their quotes."""
    tokens: list[bytes] = []
    text = text.strip()
    position = 0
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise click.UsageError("unterminated quote, or missing space after a closing quote")
        if len(tokens) == _MAX_TOKENS:
            raise click.UsageError("too many arguments; quote arguments that contain spaces")
        tokens.append(match[1])
        position = match.end()
    return tokens


def _unquote(token: bytes) -> bytes:
    if not re.fullmatch(_QUOTED, token, re.DOTALL):
        return token
    return token[1:-1] if token.startswith(b"'") else _ESCAPE.sub(_unescape, token[1:-1])


def _unescape(match: re.Match[bytes]) -> bytes:
    escape_char = match[1][:1]
    digits = match[1][1:]
    if digits:
        number = int(digits, 16)
        return (
            bytes((number,)) if escape_char == b"x" else chr(number).encode(errors="surrogatepass")
        )
    if escape_char not in _SIMPLE_ESCAPES:
        raise click.UsageError(r"invalid escape sequence; use \n, \r, \t, \", \\, \xNN or \uNNNN")
    return _SIMPLE_ESCAPES[escape_char]


def _parse_keyword(token: bytes) -> str:
    return _ETCDCTL_ALIASES.get(escape(token), escape(token))


def _parse_integer(token: bytes) -> int:
    return int(INTEGER.convert(escape(token), None, None))


def _parse_lease_id(token: bytes) -> int:
    return 0 if token == b"0" else LEASE.convert(escape(token), None, None)
