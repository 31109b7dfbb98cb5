"""Each generated table appears exactly once in the documentation, and is up to date."""

from tools.docs_tables import PAGES, TABLE_BLOCK, TABLES, update_tables


def test_generated_tables_are_up_to_date() -> None:
    text = "".join(path.read_text() for path in PAGES)
    assert sorted(block["name"] for block in TABLE_BLOCK.finditer(text)) == sorted(TABLES)
    assert text.splitlines() == update_tables(text).splitlines(), "run `make regenerate`"
