"""Checks every Markdown file for broken tables, links, images and references to source files."""

import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it.token import Token

from tests.support.project.markdown import MARKDOWN, ROOT, find_documents, parse

CELL_BORDER = re.compile(r"(?<!\\)\|")
# Table or link syntax that is left in plain text because the parser did not recognise it.
MALFORMED_TABLE = re.compile(r"\|\s*:?-+:?\s*\||-{3}\s*\|\s*:?-{3}|^\s*\||\|\s*$", re.MULTILINE)
MALFORMED_LINK = re.compile(r"\]\(|\[[^\]]+\]\[[^\]]*\]|\]\n\([^ )]*(\.md|#)")
# References in code: a path from the project root, and a module that is run or imported.
PATH = re.compile(
    r"(?<![\w./:<-])(?:actors|bindings|cli|compose|dkv|docs|kubernetes|services(?=/dkv_)|tests)/[\w./@-]*"
)
# ARCHITECTURE.md and the decisions shorten paths within the node.
NODE_PATH = re.compile(
    r"(?<![\w./:<-])(?:core|runtime|gateway|consensus|log|state_machine)/[\w/]+\.py"
)
MODULE = re.compile(r"(?:python -m|from) ((?:dkv\w*|tests)(?:\.[a-z_0-9]+)+)")
# A line of the directory tree in ARCHITECTURE.md: its indentation and its file names.
TREE_LINE = re.compile(r"^( *)(\S+(?: \S+)*)", re.MULTILINE)
# The reader creates these while following the installation and Compose guides.
EXTERNAL_PATHS = ("dkv/dkv", "dkv/backup.identity", "compose/backup.", "compose/secrets.env")


class Problem(NamedTuple):
    line: int
    message: str

    @classmethod
    def at(cls, token: Token, message: str) -> Problem:
        """Return a problem on the first line of a token."""
        return cls(token.map[0] + 1, message)


class Tags(HTMLParser):
    """Collects the link targets and element ids in an HTML fragment."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.targets: list[str] = []
        self.ids: list[str] = []
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.targets += [value or "" for name, value in attrs if name in ("href", "src")]
        self.ids += [value or "" for name, value in attrs if name in ("id", "name")]


def extract_tags(*tokens: Token) -> Tags:
    return Tags(MARKDOWN.renderer.render(tokens, MARKDOWN.options, {}))


def extract_prose(inline: Token) -> str:
    """Return a token's plain text, with an "x" replacing code and other markup."""
    kinds = {"softbreak": "\n", "hardbreak": "\n"}
    children = inline.children or []
    return "".join(c.content if c.type == "text" else kinds.get(c.type, "x") for c in children)


@cache
def find_anchors(path: Path) -> set[str]:
    tokens = parse(path)
    slug_counts = Counter[str]()
    ids = set(extract_tags(*tokens).ids)
    for opening, inline in pairwise(tokens):
        if opening.type == "heading_open":
            title_parts = (c.content for c in inline.children if c.type in ("text", "code_inline"))
            slug = re.sub(r"[^\w\- ]", "", "".join(title_parts).lower()).replace(" ", "-")
            ids.add(f"{slug}-{slug_counts[slug]}" if slug_counts[slug] else slug)
            slug_counts[slug] += 1
    return ids


def check_tables(path: Path) -> Iterator[Problem]:
    lines = path.read_text().split("\n")
    columns = 0
    for previous, token in pairwise(parse(path)):
        if token.type == "tr_open":
            # The parser pads short rows and truncates long rows, so count cells in the source.
            row = lines[token.map[0]].lstrip(" >").removeprefix("- ").rstrip()
            cells = len(CELL_BORDER.split(row.removeprefix("|").removesuffix("|")))
            columns = cells if previous.type == "thead_open" else columns
            if cells != columns:
                yield Problem.at(token, f"this row has {cells} cells, its table {columns}")
        elif previous.type == "paragraph_open" and MALFORMED_TABLE.search(extract_prose(token)):
            yield Problem.at(token, "this paragraph contains a malformed table")
        elif token.type == "code_block" and re.match(r"\|.*\n\|[ :]*-{3}", token.content):
            yield Problem.at(token, "this table is indented so far that it is code")


def check_links(path: Path, root: Path) -> Iterator[Problem]:
    for token in parse(path):
        if token.type not in ("inline", "html_block"):
            continue
        if MALFORMED_LINK.search(extract_prose(token)):
            yield Problem.at(token, "this text contains a malformed link")
        for target in extract_tags(token).targets:
            url = urlsplit(target)
            if url.scheme or url.netloc:
                continue
            file = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not (target and file.exists() and file.is_relative_to(root)):
                yield Problem.at(token, f"{target}: the project has no such file")
            elif (
                url.fragment
                and file.suffix == ".md"
                and unquote(url.fragment) not in find_anchors(file)
            ):
                yield Problem.at(token, f"{target}: that page has no such anchor")


def check_source_references(path: Path, root: Path) -> Iterator[Problem]:
    for token in parse(path):
        pieces = [token] if token.type in ("fence", "code_block") else token.children or []
        code = "\n".join(piece.content for piece in pieces if piece.type != "text")
        for name in PATH.findall(code):
            if not name.startswith(EXTERNAL_PATHS) and not (root / name).exists():
                yield Problem.at(token, f"{name}: the project has no such source")
        for name in NODE_PATH.findall(code):
            if not (root / "actors/dkv_actors" / name).exists():
                yield Problem.at(token, f"{name}: the node has no such source")
        for name in MODULE.findall(code):
            # The package dkv_NAME is in the folder NAME.
            folder = name.partition(".")[0].partition("_")[2]
            module = root / folder / name.replace(".", "/")
            if not module.is_dir() and not module.with_suffix(".py").exists():
                yield Problem.at(token, f"{name}: the project has no such module")


def check_document(path: Path, root: Path) -> list[str]:
    problems = sorted(
        [*check_tables(path), *check_links(path, root), *check_source_references(path, root)]
    )
    return [f"{path.relative_to(root)}:{line}: {message}" for line, message in problems]


@pytest.mark.ci
def test_no_table_link_or_path_is_broken() -> None:
    paths = [*find_documents()]
    assert {ROOT / "README.md", ROOT / "docs/decisions/README.md"} < set(paths)
    problems = [problem for path in paths for problem in check_document(path, ROOT)]
    assert not problems, "\n".join(problems)


def test_architecture_tree_lists_each_folder_and_top_level_module_once() -> None:
    fences = [token for token in parse(ROOT / "ARCHITECTURE.md") if token.type == "fence"]
    [tree] = [fence for fence in fences if fence.info != "mermaid"]
    listed_paths: list[Path] = []
    directories = [ROOT]
    for indent, names in TREE_LINE.findall(tree.content):
        del directories[len(indent) // 2 + 1 :]
        listed_paths += [directories[-1] / name for name in names.split()]
        directories.append(directories[-1] / names)
    assert [path for path in listed_paths if not path.exists()] == []
    tops = ("dkv", "actors", "services", "cli")
    packages = {init.parent for top in tops for init in (ROOT / top).rglob("__init__.py")}
    modules = [*ROOT.glob("dkv/*.py"), *ROOT.glob("services/dkv_services/*.py")]
    expected = packages | {path for path in modules if path.stem != "__init__"}
    assert expected - set(listed_paths) == set()
    assert [path for path, count in Counter(listed_paths).items() if count > 1] == []


VALID_PAGE = """# A `b`, and [c](#a-b-and-c)

# A `b`, and c

<a id="mark"></a>[1](#a-b-and-c-1) [2](page.md#mark) ![3](page.md)
[4](https://example.org/x) `a | b`

- | a | b |
  |---|---|
  | `x \\| y` | |
"""
TABLE = "| a | b |\n|---|---|\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Text. | a | b | |---|---| | 1 | 2 | More.", "malformed table"),
        ("| a | b |\n|---|\n| 1 | 2 |", "malformed table"),
        (f"{TABLE}\n| 1 | 2 |", "malformed table"),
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
        ("[a](page\n.md)", "malformed link"),
        ("[a]\n(page.md)", "malformed link"),
        ("[a][undefined]", "malformed link"),
        ("See `dkv/none.py`.", "no such source"),
        ("Run:\n\n    pytest tests/none", "no such source"),
        ("```\npython -m tests.none\n```", "no such module"),
    ],
)
def test_checker_detects_each_kind_of_problem(tmp_path: Path, text: str, message: str) -> None:
    root = tmp_path.resolve()
    (root / "page.md").write_text(f"{VALID_PAGE}\n{text}\n")
    [problem] = check_document(root / "page.md", root)
    assert message in problem
