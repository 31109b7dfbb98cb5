"""The documents have each generated table once, as the source has it now."""

from tools.docs_tables import PAGES, PLACE, TABLES, with_current_tables


def test_the_generated_tables_are_current() -> None:
    text = "".join(path.read_text() for path in PAGES)
    assert sorted(place[2] for place in PLACE.finditer(text)) == sorted(TABLES)
    assert text.splitlines() == with_current_tables(text).splitlines(), "run `make docs-tables`"
