"""The output of `dkvctl` is unambiguous, can be read back, and contains no terminal controls."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.formatting.json_values import bytes_from_json, dump_json, to_json_value
from dkv.formatting.text import escape
from dkv_cli.output import Table

ANYTHING = st.one_of(st.binary(), st.text().map(str.encode))


@given(ANYTHING)
def test_every_shown_value_is_printable(value: bytes) -> None:
    assert escape(value).isprintable()
    assert escape(value, keep="\n").replace("\n", "").isprintable()


@given(ANYTHING, ANYTHING)
def test_different_bytes_are_shown_differently(one: bytes, other: bytes) -> None:
    assert (escape(one) == escape(other)) == (one == other)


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


@given(ANYTHING)
def test_json_brings_every_value_back(value: bytes) -> None:
    assert bytes_from_json(json.loads(dump_json(value))) == value


@given(ANYTHING)
def test_json_output_is_printable(value: bytes) -> None:
    assert dump_json({"key": value}).isprintable()


@pytest.mark.parametrize("value", [5, None, [], {"base64": "!!"}, {"base64": 1}, {"other": "x"}])
def test_other_json_is_no_value(value: object) -> None:
    with pytest.raises(ValueError, match=r".+"):
        bytes_from_json(value)


def test_bytes_that_are_not_text_are_base64_wherever_they_are() -> None:
    assert to_json_value({"a": [b"\xff", b"x"]}) == {"a": [{"base64": "/w=="}, "x"]}


def test_a_table_is_aligned_and_has_one_head(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table(("key", "key_revision"))
    table.add([{"key": "漢漢漢".encode(), "key_revision": 1}])  # each is two columns wide
    table.add([{"key": b"a", "key_revision": None}, {"key": b"b", "key_revision": True}])
    lines = capsys.readouterr().out.splitlines()
    assert lines == ["KEY     KEY REVISION", "漢漢漢  1", "a", "b       yes"]


def test_nothing_is_cut_in_a_pipe(capsys: pytest.CaptureFixture[str]) -> None:
    Table(("key", "value")).add([{"key": b"k", "value": b"v" * 500}])
    assert "v" * 500 in capsys.readouterr().out
