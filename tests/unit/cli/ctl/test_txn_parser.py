"""Parsing the comparisons and operations of `dkvctl txn`.

Lease ids are hexadecimal.
"""

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv._text.escaping import escape
from dkv.client import Compare, Do, If
from dkv_cli.ctl.txn_parser import parse_compare, parse_operation


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"value(a)=b=c", If.value("a") == "b=c"),
        (b'val("a) b") != ""', If.value("a) b") != ""),
        (b'c("a") < "7"', If.create_revision("a") < 7),
        (b" ver( a ) == 0 ", If.absent("a")),
        (b"exists(a)", If.exists("a")),
        (b"count('') > 2", If.count("") > 2),
        (b"lease(a) = 10", If.lease("a") == 16),
        (b"lease(a) != 0", If.lease("a") != 0),
    ],
)
def test_parse_compare(text: bytes, expected: Compare) -> None:
    assert repr(parse_compare(text)) == repr(expected)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            b'put k {"a":1} --lease ff --sequential',
            Do.put("k", '{"a":1}', lease=255, sequential=True),
        ),
        (
            rb"put 'a\n' '--sequential' --ignore-lease",
            Do.put(r"a\n", "--sequential", ignore_lease=True),
        ),
        (b"put --lease=1 -- k --x", Do.put("k", "--x", lease=1)),
        (b"del --prefix a", Do.delete_prefix("a")),
        (b"add n -5", Do.add("n", -5)),
        (b"move a/ b/", Do.copy("a/", "b/", move=True)),
        (b"revoke 1f", Do.lease_revoke(31)),
    ],
)
def test_parse_operation(text: bytes, expected: Do) -> None:
    assert repr(parse_operation(text).operation) == repr(expected)


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"a = b",
        b"value(a) <= 1",
        b"value(a) =",
        b"all(a) = 1",
        b"absent(a) = 1",
        b"version(a) = x",
        b"value(a) = b c",
        b"put k two words",
        b'put k "open',
        rb'put k "\q"',
        b"del a b",
        b"del a --prefix=false",
        b"del a --sequential",
        b"put k v --lease",
        b"add n x",
    ],
)
def test_invalid_syntax_is_rejected(text: bytes) -> None:
    for parse in (parse_compare, parse_operation):
        with pytest.raises(click.UsageError):
            parse(text)


@given(st.binary() | st.text().map(str.encode))
def test_escaped_key_round_trips(key: bytes) -> None:
    escaped_key = escape(key).replace('"', r"\"")
    assert parse_operation(f'get "{escaped_key}"'.encode()).target == key
