"""Detects and escapes control characters in untrusted text."""

_MAX_SHOWN_KEY_LENGTH = 80
_NAMES = {
    "\0": "a null character",
    "\t": "a tab",
    "\n": "a line feed",
    "\r": "a carriage return (check for Windows line endings)",
    "\x1b": "an escape character",
}


def printable(text: str) -> str:
    """Escape the unprintable characters of a whole message, so that it is safe in a terminal.

    Backslashes stay as they are, because the message may contain results of `escape`.
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def printable_lines(text: str) -> str:
    """Like `printable`, but keep the line breaks."""
    return "\n".join(map(printable, text.split("\n")))


def escape(value: bytes | str, keep: str = "") -> str:
    r"""Escape untrusted data, such as a key or a value, so that it cannot control a terminal.

    Args:
        value: The data to display.
        keep: Characters to leave unescaped.

    Returns:
        Text in which `\xNN` is a control character or an invalid UTF-8 byte, `\uNNNN` is any other
        unprintable character, and `\\` is a backslash.
    """
    text = value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else value
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(char if char in keep else _escape_char(char) for char in text)


def _escape_char(char: str) -> str:
    code_point = ord(char)
    if char == "\\":
        return "\\\\"
    if char.isprintable():
        return char
    if 0xDC80 <= code_point <= 0xDCFF:  # surrogateescape maps invalid bytes to this range.
        return f"\\x{code_point - 0xDC00:02x}"
    if code_point < 0x80:
        return {"\n": "\\n", "\r": "\\r", "\t": "\\t"}.get(char, f"\\x{code_point:02x}")
    return f"\\u{code_point:04x}" if code_point < 0x10000 else f"\\U{code_point:08x}"


def quote_key(key: bytes | str) -> str:
    """Quote, escape and truncate a key for use in an error message."""
    whole = key if isinstance(key, str) else bytes(key)
    text = escape(whole[:_MAX_SHOWN_KEY_LENGTH])
    return f'"{text}…"' if len(whole) > _MAX_SHOWN_KEY_LENGTH else f'"{text}"'


def describe_control_character(text: str) -> str:
    """Describe the first control character in the text, or return "" if there is none."""
    for position, char in enumerate(text, 1):
        if ord(char) < 0x20 or 0x7F <= ord(char) < 0xA0:
            name = _NAMES.get(char, f"the control character {char!r}")
            return f"character {position} is {name}"
    return ""
