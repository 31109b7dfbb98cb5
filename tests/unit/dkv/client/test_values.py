"""`text` and `json()` of items and events."""

import pytest

from dkv import Event, Item


def test_values_are_decoded() -> None:
    value = '["é"]'.encode()
    for record in (Item(b"k", value, 1, 1, 1), Event("put", b"k", value)):
        assert (record.text, record.json()) == ('["é"]', ["é"])


def test_deletion_differs_from_an_empty_value() -> None:
    assert Event("put", b"k", b"").text == ""
    assert Event("delete", b"k").text is None
    assert Event("delete", b"k").json() is None


@pytest.mark.parametrize("value", [None, b"secret", b"secret\xff"])
def test_error_does_not_quote_the_value(value: bytes | None) -> None:
    with pytest.raises(ValueError, match=r"^(?!.*secret)"):
        Item(b"k", value, 1, 1, 1).json()
