"""The output of `dkvctl` is unambiguous, can be read back, and contains no terminal controls."""

import io
import json
import math
import os
from contextlib import redirect_stdout
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv._text.escaping import escape
from dkv_cli.output import Table, print_result, print_rows
from dkv_services.formatting.json_values import (
    bytes_from_json,
    dump_bytes,
    dump_json,
    to_json_value,
)

BYTE_STRINGS = st.one_of(st.binary(), st.text().map(str.encode))
# Latin-1, a wider and an astral character, a lone surrogate, and control characters.
TEXT = "ë€😀\udcff\x7f\x85\x1b"


@pytest.mark.ci
@given(BYTE_STRINGS)
def test_escaped_values_are_printable(value: bytes) -> None:
    assert escape(value).isprintable()
    assert escape(value, keep="\n").replace("\n", "").isprintable()


@given(BYTE_STRINGS, BYTE_STRINGS)
def test_distinct_values_are_escaped_differently(first: bytes, second: bytes) -> None:
    assert (escape(first) == escape(second)) == (first == second)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"plain", "plain"),
        ("grün 漢".encode(), "grün 漢"),
        (b"\x1b[2J", "\\x1b[2J"),
        (b"a\nb\t", "a\\nb\\t"),
        (b"C:\\new", "C:\\\\new"),
        (b"\xff", "\\xff"),
        ("\x85".encode(), "\\u0085"),
        ("\u202etxt".encode(), "\\u202etxt"),
    ],
)
def test_unprintable_characters_are_escaped(value: bytes, text: str) -> None:
    assert escape(value) == text


@given(BYTE_STRINGS)
def test_bytes_round_trip_through_json(value: bytes) -> None:
    assert bytes_from_json(json.loads(dump_json(value))) == value
    assert dump_bytes(value) == dump_json(value)


@given(BYTE_STRINGS)
def test_json_output_is_printable(value: bytes) -> None:
    assert dump_json({"key": value}).isprintable()


@pytest.mark.parametrize("value", [5, None, [], {"base64": "!!"}, {"base64": 1}, {"other": "x"}])
def test_invalid_json_encoding_of_bytes_is_rejected(value: object) -> None:
    with pytest.raises(ValueError, match=r".+"):
        bytes_from_json(value)


def test_nested_binary_values_are_base64_encoded() -> None:
    assert to_json_value({"a": [b"\xff", b"x"]}) == {"a": [{"base64": "/w=="}, "x"]}


def _print_text(output_format: str, encoding: str) -> str:
    """Print `TEXT` as a result and as a row, to a stream like the standard output of `dkvctl`."""
    stream = io.TextIOWrapper(io.BytesIO(), encoding, errors="backslashreplace")
    with redirect_stdout(stream):
        print_result(output_format, {"value": TEXT}, "")
        print_rows(output_format, [{"value": TEXT}], ())
    stream.seek(0)
    return stream.read()


@pytest.mark.parametrize("output_format", ["json", "jsonl"])
@pytest.mark.parametrize("encoding", ["latin-1", "cp1252", "ascii", "shift_jis", "utf-16"])
def test_json_is_ascii_unless_the_output_is_utf8(output_format: str, encoding: str) -> None:
    output = _print_text(output_format, encoding)
    assert output.count(r'"\u00eb\u20ac\ud83d\ude00\udcff\u007f\u0085\u001b"') == 2


@pytest.mark.parametrize("output_format", ["json", "jsonl"])
@pytest.mark.parametrize("encoding", ["utf-8", "UTF-8", "utf8", "cp65001", "utf-8-sig"])
def test_json_in_utf8_escapes_only_what_is_unprintable(output_format: str, encoding: str) -> None:
    assert _print_text(output_format, encoding).count(r'"ë€😀\udcff\u007f\u0085\u001b"') == 2


def test_json_can_be_printed_to_an_output_without_an_encoding() -> None:
    with redirect_stdout(io.StringIO()) as stream:
        print_result("json", {"value": TEXT}, "")
    assert json.loads(stream.getvalue()) == {"value": TEXT}
    with redirect_stdout(None):
        print_result("json", {"value": TEXT}, "")


def test_table_is_aligned_and_has_one_header(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table(("key", "mod_revision"))
    table.add([{"key": "漢漢漢".encode(), "mod_revision": 1}])  # These are double-width characters.
    table.add([{"key": b"a", "mod_revision": None}, {"key": b"b", "mod_revision": True}])
    lines = capsys.readouterr().out.splitlines()
    assert lines == ["KEY     MOD REVISION", "漢漢漢  1", "a", "b       yes"]


def test_terminal_truncates_the_last_column(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setattr("os.get_terminal_size", lambda *_: os.terminal_size((25, 24)))
    values = "v" * 20, "v" * 21, "漢" * 11
    Table(("key", "value")).add([{"key": b"k", "value": value} for value in values])
    _heading, *lines = capsys.readouterr().out.splitlines()
    assert lines == ["k    " + "v" * 20, "k    " + "v" * 19 + "…", "k    " + "漢" * 9 + "…"]


def test_piped_output_is_not_truncated(capsys: pytest.CaptureFixture[str]) -> None:
    Table(("key", "value")).add([{"key": b"k", "value": b"v" * 500}])
    assert "v" * 500 in capsys.readouterr().out


def test_fitted_table_wraps_a_name_that_leaves_no_room(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    row = {"name": "x" * 70, "outcome": "[red]:cat:", "schedule": "5," * 30}
    print_rows("table", [row], list(row), fit=True)
    _heading, _, body = capsys.readouterr().out.partition("\n")
    assert max(map(len, body.splitlines())) <= 80
    assert [body.count(text) for text in ("x", "[red]:cat:", "5,5,5,5…")] == [70, 1, 1]


_AWKWARD_TEXTS = (*TEXT, *'"\\/\n\t\0 ,:[]{}a', "\ud83d", "\ude00", "\u2028", "\U000e0001", "NaN")
_AWKWARD_NUMBERS = (0, -1, 2**63, -(10**40), 0.0, -0.0, 0.1, 1e16, 1e-7, 5e-324, 1.7e308)


def _random_value(rng: Random, depth: int) -> object:
    def text() -> str:
        return "".join(rng.choices(_AWKWARD_TEXTS, k=rng.randrange(3)))

    def data() -> bytes:
        return text().encode(errors="surrogatepass") + rng.choice((b"", b"", b"\xff"))

    def children() -> list[object]:
        return [_random_value(rng, depth - 1) for _ in range(rng.randrange(4))]

    def key() -> object:
        return rng.choices((text(), data(), rng.randrange(10, 2**70)), (10, 1, 1))[0]

    leaves = (
        text,
        data,
        lambda: rng.choice(_AWKWARD_NUMBERS),
        lambda: rng.choice((None, True, False, rng.random(), math.nan, -math.inf)),
    )
    containers = (children, lambda: tuple(children()), lambda: {key(): v for v in children()})
    return rng.choice(leaves + containers * depth)()


@pytest.mark.parametrize("count", [500, pytest.param(100_000, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("ensure_ascii", [False, True])
@pytest.mark.parametrize("indent", [None, 2])
def test_json_is_that_of_the_standard_library(
    indent: int | None, ensure_ascii: bool, count: int
) -> None:
    rng = Random(1)
    for _ in range(count):
        value = _random_value(rng, depth=3)
        text = json.dumps(to_json_value(value), indent=indent, ensure_ascii=ensure_ascii)
        expected = "".join(c if c.isprintable() or c == "\n" else json.dumps(c)[1:-1] for c in text)
        assert dump_json(value, indent, ensure_ascii=ensure_ascii) == expected
