"""How errors show keys."""

import pytest

from dkv._text.escaping import printable, quote_key


@pytest.mark.parametrize(
    ("key", "lookalike"),
    [(b"a\nb", rb"a\nb"), ("a\nb", r"a\nb"), (b"\xff", rb"\xff"), (b"\x85", "\x85".encode())],
)
def test_key_differs_from_its_lookalike(key: bytes | str, lookalike: bytes | str) -> None:
    assert quote_key(key) != quote_key(lookalike)


def test_quoted_key_is_not_escaped_again_in_a_message() -> None:
    assert printable(quote_key(b"a\\b\n")) == r'"a\\b\n"'


@pytest.mark.parametrize("key", ["\ud800", b"\x1b[2J", "€".encode() * 100])
def test_quoted_key_is_short_and_printable(key: bytes | str) -> None:
    assert quote_key(key).isprintable()
    assert len(quote_key(key)) < 100
