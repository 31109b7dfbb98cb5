"""Finds and parses the project's Markdown files."""

import os
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parents[3]
IGNORED_DIRECTORIES = {"build", "dist", "target", "vendor", "venv"}
MARKDOWN = MarkdownIt("commonmark").enable("table")


def find_documents() -> Iterator[Path]:
    for directory, directories, names in os.walk(ROOT):
        directories[:] = sorted(
            name for name in directories if name not in IGNORED_DIRECTORIES and name[0] != "."
        )
        yield from (Path(directory, name) for name in sorted(names) if name.endswith(".md"))


@cache
def parse(path: Path) -> list[Token]:
    return MARKDOWN.parse(path.read_text())


def blocks_under(heading: str, page: str) -> list[Token]:
    """Return the code blocks between this heading of a page and the next."""
    tokens = parse(ROOT / page)
    blocks = []
    current_heading = ""
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            current_heading = tokens[index + 1].content
        elif token.type == "fence" and current_heading == heading:
            blocks.append(token)
    assert blocks, f"{page} has no examples under {heading}"
    return blocks
