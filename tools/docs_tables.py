"""`make docs-tables`: writes the tables of the documents that follow from the source.

A table stands between `<!-- table NAME -->` and `<!-- end -->`. To change a description, change it
in the source.
"""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

from dkv.errors import RULES, Code
from dkv.messages.messages import LogLine, Reason
from dkv_actors.process import metrics

DOCS = Path(__file__).resolve().parents[1] / "docs"
PAGES = (DOCS / "operations" / "reference.md", DOCS / "protocol.md")
PLACE = re.compile(r"(<!-- table (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)

Row = tuple[str, ...]


def reasons() -> Iterator[Row]:
    """The meaning of a reason is the comment beside it."""
    yield "reason", "meaning"
    source = Path(inspect.getfile(LogLine)).read_text()
    meanings = dict(re.findall(r'^    "(\w+)",  # (.*)$', source, re.MULTILINE))
    for reason in get_args(Reason):
        yield f"`{reason}`", meanings[reason]


def metric_names() -> Iterator[Row]:
    yield "name", "type", "meaning"
    for name, kind, meaning, labels in metrics.METRICS:
        yield f"`{name}{{{','.join(labels)}}}`" if labels else f"`{name}`", kind, meaning


def codes() -> Iterator[Row]:
    yield "code", "retry", "advice"
    for code in Code:
        if code not in (Code.OK, Code.LOST):  # only clients use LOST
            retry, advice = RULES[code]
            yield f"`{code.name.lower()}`", retry, advice


TABLES = {"reasons": reasons, "metrics": metric_names, "codes": codes}


def table(name: str) -> str:
    heading, *rows = (f"| {' | '.join(row)} |\n" for row in TABLES[name]())
    return "".join([heading, "|---" * (heading.count("|") - 1) + "|\n", *rows])


def with_current_tables(page: str) -> str:
    return PLACE.sub(lambda place: f"{place[1]}\n{table(place[2])}\n{place[3]}", page)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(with_current_tables(path.read_text()))
