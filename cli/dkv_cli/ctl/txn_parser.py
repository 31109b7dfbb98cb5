"""Read the compares and operations of `dkvctl txn`, in the words of dkvctl or of etcdctl.

A word is bare, in single quotes (taken as it is), or in double quotes (with escapes). Text that
cannot be read raises `click.UsageError`.
"""

import operator
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import click

from dkv.client import Compare, Do, If
from dkv.formatting.text import escape
from dkv.limits import MAX_LIST_LIMIT
from dkv_cli.parameter_types import INTEGER, LEASE

_QUOTED = rb""""(?:[^"\\]|\\.)*"|'[^']*'"""
_WORD = re.compile(rb"""(%b|[^\s"']\S*)(?:\s+|$)""" % _QUOTED, re.DOTALL)
_COMPARE = re.compile(
    rb"""(\w+)\(\s*(%b|[^\s"')][^\s)]*)\s*\)\s*([!=<>]*)(.*)""" % _QUOTED, re.DOTALL
)
_ESCAPE = re.compile(
    rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4}|.)", re.DOTALL
)
_LETTERS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b'"': b'"', b"\\": b"\\"}

_TARGETS = "value", "version", "created", "revision", "lease", "count"
_RELATIONS = {
    b"=": operator.eq,
    b"==": operator.eq,
    b"!=": operator.ne,
    b"<": operator.lt,
    b">": operator.gt,
}
_IN_ETCD = {
    "val": "value",
    "ver": "version",
    "c": "created",
    "create": "created",
    "m": "revision",
    "mod": "revision",
    "del": "delete",
    "--ignore-lease": "--keep-lease",
}
_USAGES = {
    "put": "KEY VALUE [--lease=ID] [--keep-lease] [--stamp]",
    "get": "KEY [--prefix]",
    "list": "PREFIX",
    "delete": "KEY [--prefix]",
    "add": "KEY [NUMBER]",
    "copy": "PREFIX TO",
    "move": "PREFIX TO",
    "revoke": "ID",
}


class ParsedOperation(NamedTuple):
    """`subject` is its first argument: a key, a prefix or the id of a lease."""

    name: str
    subject: bytes
    do: Do


def parse_compare(text: bytes) -> Compare:
    found = _COMPARE.fullmatch(text.strip())
    if found is None:
        raise click.UsageError("a compare looks like value(KEY) = TEXT, or absent(KEY)")
    target = _name(found[1])
    key = _unquoted(found[2])
    relation = found[3]
    operands = [_unquoted(word) for word in _split(found[4])]
    if target in ("exists", "absent"):
        if relation or operands:
            raise click.UsageError(f"nothing may follow {target}(KEY)")
        return If.exists(key) if target == "exists" else If.absent(key)
    if target not in _TARGETS:
        raise click.UsageError(f"a compare begins with {', '.join(_TARGETS)}, exists or absent")
    if relation not in _RELATIONS or len(operands) != 1:
        raise click.UsageError("give =, !=, < or >, then one word; quote a text with spaces")
    readers: dict[str, Callable[[bytes], Any]] = {"value": bytes, "lease": _lease}
    compare: Compare = _RELATIONS[relation](
        getattr(If, target)(key), readers.get(target, _number)(operands[0])
    )
    return compare


def parse_operation(text: bytes) -> ParsedOperation:
    first, *rest = _split(text) or [b""]
    name = _name(first)
    if name not in _USAGES:
        raise click.UsageError(f"an operation begins with one of {', '.join(_USAGES)}")
    words, options = _sort(rest)
    is_known = options.keys() <= {*re.findall(r"--[a-z-]+", _USAGES[name])}
    do = _make(name, words, options) if is_known else None
    if do is None:
        raise click.UsageError(f"write {name} {_USAGES[name]}; quote a text with spaces")
    return ParsedOperation("list" if name == "get" and options else name, words[0], do)


def _make(name: str, words: list[bytes], options: dict[str, int]) -> Do | None:
    do = None
    match name, words:
        case "put", [key, value]:
            flags = {"keep_lease": "--keep-lease" in options, "stamp": "--stamp" in options}
            do = Do.put(key, value, lease=options.get("--lease", 0), **flags)
        case "get", [key] if not options:
            do = Do.get(key)
        case "get" | "list", [prefix]:
            do = Do.list(prefix, limit=MAX_LIST_LIMIT, full=True)
        case "delete", [key]:
            do = Do.delete_prefix(key) if options else Do.delete(key)
        case "add", [key] | [key, _]:
            do = Do.add(key, *map(_number, words[1:]))
        case "copy" | "move", [prefix, to]:
            do = Do.copy(prefix, to, move=name == "move")
        case "revoke", [lease]:
            do = Do.revoke(_lease(lease))
    return do


def _sort(typed: list[bytes]) -> tuple[list[bytes], dict[str, int]]:
    """Return the arguments and the options. A word in quotes is never an option."""
    words = list[bytes]()
    options = {}
    rest = iter(typed)
    for word in rest:
        name, equals, value = word.partition(b"=")
        if word == b"--":
            words += rest
        elif name == b"--lease":
            options["--lease"] = _lease(_unquoted(value if equals else next(rest, b"")))
        elif word.startswith(b"--"):
            options[_name(word)] = 1
        else:
            words.append(word)
    return [_unquoted(word) for word in words], options


# -- words ---------------------------------------------------------------------------------------
def _split(text: bytes) -> list[bytes]:
    """Return the words, still with their quotes."""
    words = []
    text = text.strip()
    at = 0
    while at < len(text):
        found = _WORD.match(text, at)
        if found is None:
            raise click.UsageError("close each quote, and leave a space after it")
        words.append(found[1])
        at = found.end()
    return words


def _unquoted(word: bytes) -> bytes:
    if not re.fullmatch(_QUOTED, word, re.DOTALL):
        return word
    return word[1:-1] if word.startswith(b"'") else _ESCAPE.sub(_unescaped, word[1:-1])


def _unescaped(found: re.Match[bytes]) -> bytes:
    msg = found[1][:1]
    digits = found[1][1:]
    if digits:
        number = int(digits, 16)
        return bytes((number,)) if msg == b"x" else chr(number).encode(errors="surrogatepass")
    if msg not in _LETTERS:
        raise click.UsageError(r"the escapes are \n, \r, \t, \", \\, \xNN and \uNNNN")
    return _LETTERS[msg]


def _name(word: bytes) -> str:
    return _IN_ETCD.get(escape(word), escape(word))


def _number(word: bytes) -> int:
    return int(INTEGER.convert(escape(word), None, None))


def _lease(word: bytes) -> int:
    return 0 if word == b"0" else LEASE.convert(escape(word), None, None)
