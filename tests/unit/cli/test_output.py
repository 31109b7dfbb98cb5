"""The output of `dkvctl` is unambiguous, can be read back, and contains no terminal controls."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv_cli.output import Table, print_rows
from dkv_services.formatting.json_values import bytes_from_json, dump_json, to_json_value
from dkv_services.formatting.text import escape

BYTE_STRINGS = st.one_of(st.binary(), st.text().map(str.encode))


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


@given(BYTE_STRINGS)
def test_json_output_is_printable(value: bytes) -> None:
    assert dump_json({"key": value}).isprintable()


@pytest.mark.parametrize("value", [5, None, [], {"base64": "!!"}, {"base64": 1}, {"other": "x"}])
def test_invalid_json_encoding_of_bytes_is_rejected(value: object) -> None:
    with pytest.raises(ValueError, match=r".+"):
        bytes_from_json(value)


def test_nested_binary_values_are_base64_encoded() -> None:
    assert to_json_value({"a": [b"\xff", b"x"]}) == {"a": [{"base64": "/w=="}, "x"]}


def test_table_is_aligned_and_has_one_header(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table(("key", "mod_revision"))
    table.add([{"key": "漢漢漢".encode(), "mod_revision": 1}])  # These are double-width characters.
    table.add([{"key": b"a", "mod_revision": None}, {"key": b"b", "mod_revision": True}])
    lines = capsys.readouterr().out.splitlines()
    assert lines == ["KEY     MOD REVISION", "漢漢漢  1", "a", "b       yes"]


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
