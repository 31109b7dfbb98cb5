"""Detects and escapes control characters in untrusted text."""

MAX_SHOWN_KEY_BYTES = 80
_NAMES = {
    "\0": "a null character",
    "\t": "a tab",
    "\n": "a line feed",
    "\r": "a carriage return (check for Windows line endings)",
    "\x1b": "an escape character",
}


def printable(text: str) -> str:
    """Escape newlines and other unprintable characters, so that the text is safe in a terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def printable_lines(text: str) -> str:
    """Like `printable`, but keep the line breaks."""
    return "\n".join(map(printable, text.split("\n")))


def quote_key(key: bytes | str) -> str:
    """Quote, escape and truncate a key for use in an error message."""
    data = key.encode(errors="backslashreplace") if isinstance(key, str) else bytes(key)
    text = printable(data[:MAX_SHOWN_KEY_BYTES].decode(errors="backslashreplace"))
    return f'"{text}…"' if len(data) > MAX_SHOWN_KEY_BYTES else f'"{text}"'


def describe_control_character(text: str) -> str:
    """Describe the first control character in the text, or return "" if there is none."""
    for position, char in enumerate(text, 1):
        if ord(char) < 0x20 or 0x7F <= ord(char) < 0xA0:
            name = _NAMES.get(char, f"the control character {char!r}")
            return f"character {position} is {name}"
    return ""
