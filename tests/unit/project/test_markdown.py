"""The tables, links and pictures of every Markdown file work, as GitHub renders them, and the
source files that it names exist."""

import os
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parents[3]
BUILT = {"build", "dist", "target", "vendor", "venv"}
MARKDOWN = MarkdownIt("commonmark").enable("table")

CELL_BORDER = re.compile(r"(?<!\\)\|")
# What remains in the text where the parser saw no table, or no link.
TABLE_REMAINS = re.compile(r"\|\s*:?-+:?\s*\||-{3}\s*\|\s*:?-{3}|^\s*\||\|\s*$", re.MULTILINE)
LINK_REMAINS = re.compile(r"\]\(|\[[^\]]+\]\[[^\]]*\]|\]\n\([^ )]*(\.md|#)")
# In code: a path from the project's root, a module that is run or imported, a line of the map.
PATH = re.compile(
    r"(?<![\w./:<-])(?:actors|bindings|cli|compose|dkv|docs|kubernetes|tests)/[\w./@-]*"
)
MODULE = re.compile(r"(?:python -m|from) ((?:dkv|tests)(?:\.[a-z_0-9]+)+)")
MAP_LINE = re.compile(r"^( *)(\S+(?: \S+)*)", re.MULTILINE)
NOT_OF_THE_PROJECT = ("dkv/dkv",)  # the installation guide makes a folder dkv on each host

Fault = tuple[int, str]  # the number of a line, and what is wrong there


class Tags(HTMLParser):
    """The targets and the ids in a piece of HTML."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.targets: list[str] = []
        self.ids: list[str] = []
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.targets += [value or "" for name, value in attrs if name in ("href", "src")]
        self.ids += [value or "" for name, value in attrs if name in ("id", "name")]


def documents() -> Iterator[Path]:
    for directory, directories, names in os.walk(ROOT):
        directories[:] = sorted(
            name for name in directories if name not in BUILT and name[0] != "."
        )
        yield from (Path(directory, name) for name in sorted(names) if name.endswith(".md"))


@cache
def parsed(path: Path) -> list[Token]:
    return MARKDOWN.parse(path.read_text())


def tags_of(*tokens: Token) -> Tags:
    return Tags(MARKDOWN.renderer.render(tokens, MARKDOWN.options, {}))


def prose_of(inline: Token) -> str:
    """The text, with one letter in the place of code, links' targets and other markup."""
    kinds = {"softbreak": "\n", "hardbreak": "\n"}
    children = inline.children or []
    return "".join(c.content if c.type == "text" else kinds.get(c.type, "x") for c in children)


@cache
def anchors(path: Path) -> set[str]:
    tokens = parsed(path)
    seen = Counter[str]()
    found = set(tags_of(*tokens).ids)
    for opening, inline in pairwise(tokens):
        if opening.type == "heading_open":
            words = (c.content for c in inline.children if c.type in ("text", "code_inline"))
            slug = re.sub(r"[^\w\- ]", "", "".join(words).lower()).replace(" ", "-")
            found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
            seen[slug] += 1
    return found


def table_faults(path: Path) -> Iterator[Fault]:
    lines = path.read_text().split("\n")
    columns = 0
    for before, token in pairwise(parsed(path)):
        if token.type == "tr_open":
            # The parser fills up a short row and cuts a long one, so count in the source.
            row = lines[token.map[0]].lstrip(" >").removeprefix("- ").rstrip()
            cells = len(CELL_BORDER.split(row.removeprefix("|").removesuffix("|")))
            columns = cells if before.type == "thead_open" else columns
            if cells != columns:
                yield token.map[0] + 1, f"this row has {cells} cells, its table {columns}"
        elif before.type == "paragraph_open" and TABLE_REMAINS.search(prose_of(token)):
            yield token.map[0] + 1, "this paragraph holds the remains of a table"
        elif token.type == "code_block" and re.match(r"\|.*\n\|[ :]*-{3}", token.content):
            yield token.map[0] + 1, "this table is indented so far that it is code"


def link_faults(path: Path, root: Path) -> Iterator[Fault]:
    for token in parsed(path):
        if token.type not in ("inline", "html_block"):
            continue
        if LINK_REMAINS.search(prose_of(token)):
            yield token.map[0] + 1, "this text holds the remains of a link"
        for target in tags_of(token).targets:
            url = urlsplit(target)
            if url.scheme or url.netloc:
                continue
            file = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not (target and file.exists() and file.is_relative_to(root)):
                yield token.map[0] + 1, f"{target}: the project has no such file"
            elif (
                url.fragment and file.suffix == ".md" and unquote(url.fragment) not in anchors(file)
            ):
                yield token.map[0] + 1, f"{target}: that page has no such anchor"


def source_faults(path: Path, root: Path) -> Iterator[Fault]:
    for token in parsed(path):
        pieces = [token] if token.type in ("fence", "code_block") else token.children or []
        code = "\n".join(piece.content for piece in pieces if piece.type != "text")
        for name in PATH.findall(code):
            if not name.startswith(NOT_OF_THE_PROJECT) and not (root / name).exists():
                yield token.map[0] + 1, f"{name}: the project has no such source"
        for name in MODULE.findall(code):
            module = root / name.replace(".", "/")
            if not module.is_dir() and not module.with_suffix(".py").exists():
                yield token.map[0] + 1, f"{name}: the project has no such module"


def faults(path: Path, root: Path) -> list[str]:
    found = sorted([*table_faults(path), *link_faults(path, root), *source_faults(path, root)])
    return [f"{path.relative_to(root)}:{line}: {words}" for line, words in found]


def test_no_table_link_or_path_is_broken() -> None:
    paths = [*documents()]
    assert {ROOT / "README.md", ROOT / "docs/decisions/README.md"} < set(paths)
    found = [fault for path in paths for fault in faults(path, ROOT)]
    assert not found, "\n".join(found)


def test_the_map_of_the_code_names_what_exists_and_every_package() -> None:
    [tree] = [token for token in parsed(ROOT / "ARCHITECTURE.md") if token.type == "fence"]
    named: set[Path] = set()
    directories = [ROOT]
    for indent, names in MAP_LINE.findall(tree.content):
        del directories[len(indent) // 2 + 1 :]
        named |= {directories[-1] / name for name in names.split()}
        directories.append(directories[-1] / names)
    assert [path for path in named if not path.exists()] == []
    inits = [
        init for top in ("dkv", "actors/*", "cli/*") for init in ROOT.glob(f"{top}/*/__init__.py")
    ]
    assert {init.resolve().parent for init in inits} <= named


SOUND = """# A `b`, and [c](#a-b-and-c)

# A `b`, and c

<a id="mark"></a>[1](#a-b-and-c-1) [2](page.md#mark) ![3](page.md)
[4](https://example.org/x) `a | b`

- | a | b |
  |---|---|
  | `x \\| y` | |
"""
TABLE = "| a | b |\n|---|---|\n"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("Text. | a | b | |---|---| | 1 | 2 | More.", "remains of a table"),
        ("| a | b |\n|---|\n| 1 | 2 |", "remains of a table"),
        (f"{TABLE}\n| 1 | 2 |", "remains of a table"),
        (f"{TABLE}| 1 | 2 | | 3 | 4 |", "has 5 cells"),
        (f"{TABLE}| `a | b` | 2 |", "has 3 cells"),
        ("Text.\n\n    | a | b |\n    |---|---|", "it is code"),
        (f"{TABLE}| 1 |", "has 1 cells"),
        (f"{TABLE}| 1 | a row that is\nwrapped |", "has 1 cells"),
        (f"{TABLE}| [a](none.md) | 2 |", "no such file"),
        ("![a](none.png)", "no such file"),
        ('<p><img\nsrc="none.png"></p>', "no such file"),
        ("[a](..)", "no such file"),
        ("[a]\n\n[a]: none.md", "no such file"),
        ("[a](#none)", "no such anchor"),
        ("[a](page.md#a-b-and-c-2)", "no such anchor"),
        ("[a](page\n.md)", "remains of a link"),
        ("[a]\n(page.md)", "remains of a link"),
        ("[a][undefined]", "remains of a link"),
        ("See `dkv/none.py`.", "no such source"),
        ("Run:\n\n    pytest tests/none", "no such source"),
        ("```\npython -m tests.none\n```", "no such module"),
    ],
)
def test_each_kind_of_fault_is_found(tmp_path: Path, text: str, words: str) -> None:
    root = tmp_path.resolve()
    (root / "page.md").write_text(f"{SOUND}\n{text}\n")
    [fault] = faults(root / "page.md", root)
    assert words in fault
