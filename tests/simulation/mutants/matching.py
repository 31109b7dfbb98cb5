"""Replaces a fragment of Python source, however that source is formatted and commented."""

import ast
import io
import re
import tokenize

_CLOSING_BRACKETS = (")", "]", "}")
_INDENT = "    "


def replace_fragment(source: str, old: str, new: str) -> str | None:
    """Replace every occurrence of a fragment in the source of a function.

    Comments, docstrings, line wrapping, trailing commas and the style of quotes are ignored.
    Identifiers match only as a whole.

    Args:
        source: The definition of one function, dedented.
        old: The fragment. Indentation at its start and a newline at its end must match literally,
            so that `new` can insert statements there.
        new: The replacement, which is inserted as it is.

    Returns:
        The changed source, or None if the fragment does not occur.
    """
    pattern = _pattern(old)
    code = _strip_comments(_strip_docstrings(source))
    # A formatter wraps a long expression in parentheses, which `ast.unparse` removes again.
    for candidate in (code, ast.unparse(ast.parse(code)) + "\n"):
        changed, count = pattern.subn(lambda _match: new, candidate)
        if count:
            return changed
    return None


def _strip_docstrings(source: str) -> str:
    lines = source.splitlines(keepends=True)
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(node):
            docstring = node.body[0]
            assert docstring.end_lineno is not None
            for index in range(docstring.lineno - 1, docstring.end_lineno):
                lines[index] = ""
    return "".join(lines)


def _strip_comments(source: str) -> str:
    lines = source.splitlines(keepends=True)
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.COMMENT:
            row, column = token.start
            lines[row - 1] = lines[row - 1][:column].rstrip() + "\n"
    return "".join(lines)


def _pattern(fragment: str) -> re.Pattern[str]:
    tokens = re.findall(r"\w+|\S", fragment)
    body = r"\s*".join(_token_pattern(token) for token in tokens)
    prefix = fragment.removesuffix(fragment.lstrip())
    suffix = fragment.removeprefix(fragment.rstrip())
    if prefix and _INDENT not in prefix:
        prefix = r"\s+"
    if suffix and "\n" not in suffix:
        suffix = r"\s+"
    return re.compile(prefix + body + suffix)


def _token_pattern(token: str) -> str:
    if token in _CLOSING_BRACKETS:
        return r"(?:,\s*)?" + re.escape(token)
    if token == ",":
        return r"(?:,|(?=[)\]}]))"
    if token in ("'", '"'):
        return "['\"]"
    if re.fullmatch(r"\w+", token):
        return rf"\b{token}\b"
    return re.escape(token)
