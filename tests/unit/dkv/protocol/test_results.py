"""Converting protocol arrays to result types."""

import pytest

from dkv._protocol.results import Item, ListResult


@pytest.mark.parametrize("unknown_fields", [(), ("from a newer node",)])
def test_page_may_mix_short_and_full_items(unknown_fields: tuple[str, ...]) -> None:
    short_row = b"a", None, 3, 2, 1
    full_row = b"b", b"value", 6, 5, 4, "anna", 1_000, 7
    rows = short_row, (*full_row, *unknown_fields)
    items = ListResult.from_wire((rows, 2, b"", 2, 6, *unknown_fields)).items
    assert items == [Item(*short_row), Item(*full_row)]
    assert [item.lease for item in items] == [0, 7]
