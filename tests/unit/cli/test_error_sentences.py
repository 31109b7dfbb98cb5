"""Every error that `dkv` and `dkvctl` can print is well formed, also if it is made of two parts.

The texts are read from the source, with a gap for each value. The combinations are tried for every
error code.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, get_args

import pytest

from dkv.errors import RULES, Applied, Code, request_error
from dkv_cli.exit_codes import ended, sentences

ROOT = Path(__file__).resolve().parents[3]
GAP = "\0"  # stands for a value, whose last character is unknown
BEGIN = "Ask|Begin|Give|Keep|Look|Make|Not|Nothing|Put|Read|Start|Stop|The|This|Try|Type|Use|Wait"
FLAWS = {
    "a sentence follows a value, which may end without a full stop": f"{GAP}\\)? [A-Z][a-z]+ ",
    "a full stop is missing": f"[a-z)\"'] ({BEGIN}) [a-z]",
    "two marks where one belongs": r"[a-z)][.,;:?!]{2}(?!\.)",
    "a blank before a mark": r"\w [,;:!](?=\s|$)",
    "two words grew together": r"[a-z]{3}[,;?!][A-Za-z]",
}
WRONG = (f"Error: {GAP} Read before", "none came Read it", "a , b", "it is..", "word,that")


class Text(NamedTuple):
    place: str
    message: str


def _texts(path: Path) -> Iterator[Text]:
    """All texts in the file except docstrings and those of one or two words."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    parts = {id(v) for node in nodes if isinstance(node, ast.JoinedStr) for v in node.values}
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            words = "".join(v.value if isinstance(v, ast.Constant) else GAP for v in node.values)
        elif isinstance(node, ast.Constant) and type(node.value) is str:
            words = "" if id(node) in parts | docstrings else node.value
        else:
            continue
        if len(words.split()) > 2:
            yield Text(f"{path.relative_to(ROOT)}:{node.lineno}", words)


TEXTS = [
    text
    for directory in ("actors", "cli", "dkv")
    for path in sorted((ROOT / directory).rglob("*.py"))
    for text in _texts(path)
]


def _flaws(words: str) -> list[str]:
    return [flaw for flaw, pattern in FLAWS.items() if re.search(pattern, words)]


def test_every_text_in_the_source_is_well_formed() -> None:
    assert len(TEXTS) > 1_000
    assert {text: flaws for text in TEXTS if (flaws := _flaws(text.message))} == {}


@pytest.mark.parametrize("words", WRONG)
def test_a_malformed_text_is_found(words: str) -> None:
    assert _flaws(words)


@pytest.mark.parametrize("code", RULES)
@pytest.mark.parametrize(
    "words", ["no answer came", "The leader has changed; try again.", "Which one?"]
)
def test_every_refusal_ends_in_whole_sentences(code: Code, words: str) -> None:
    """Both in the client's words and in the node's."""
    for applied in get_args(Applied):
        said = ended(request_error(code, words, applied)).message
        assert _flaws(said) == []
        assert all(re.match(r"[A-Za-z`]", part) for part in re.split(r"(?<=[.?!]) ", said))


def test_the_advice_of_each_error_code_is_a_sentence() -> None:
    assert [code for code, rule in RULES.items() if not rule.message.endswith(".")] == []


def test_parts_are_joined_as_sentences() -> None:
    assert sentences("it is so", "Do this") == "it is so. Do this"
    assert sentences("It is so. ", "Why?", "Do this.") == "It is so. Why? Do this."
