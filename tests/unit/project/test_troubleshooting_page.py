"""The troubleshooting page quotes messages that exist, and lists every exit code."""

import ast
import re
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv_cli.exit_codes import Exit

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/troubleshooting.md").read_text()


def read_string_literals() -> str:
    """Return the source's strings without docstrings, one per line. Placeholders become "…"."""
    literals = []
    for package in ("dkv", "actors", "services", "cli"):
        for path in (ROOT / package).rglob("*.py"):
            nodes = list(ast.walk(ast.parse(path.read_text())))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            for node in nodes:
                if isinstance(node, ast.Constant) and node not in docstrings:
                    literals.append(str(node.value))
                elif isinstance(node, ast.JoinedStr):
                    parts = [
                        str(part.value) if isinstance(part, ast.Constant) else "…"
                        for part in node.values
                    ]
                    literals.append("".join(parts))
    return "\n".join(literals)


@pytest.mark.ci
def test_quoted_messages_occur_in_source() -> None:
    table = PAGE.split("## Messages\n")[1].split("\n## ")[0]
    first_cells = re.findall(r"^\| (.*?) \|", table, re.MULTILINE)
    messages = re.findall(r"`(.*?)`", " ".join(first_cells))
    assert messages
    literals = read_string_literals()
    missing = []
    for message in messages:
        # Numbers on the page are example values.
        fragments = re.split(r"…|\d+", message.strip("…: "))
        if not re.search(".*".join(map(re.escape, fragments)), literals):
            missing.append(message)
    assert missing == []


@pytest.mark.parametrize(
    ("program", "codes"),
    [
        ("dkv", {0, 1, 2, *ExitCode}),
        ("dkvctl", set(Exit)),
    ],
)
def test_every_exit_code_is_listed(program: str, codes: set[int]) -> None:
    section = PAGE.split(f"## Exit codes of {program}\n")[1].split("\n## ")[0]
    listed = re.findall(r"^\| (\d+) \|", section, re.MULTILINE)
    assert [int(code) for code in listed] == sorted(codes)
