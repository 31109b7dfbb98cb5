"""Runs the examples of the Compose guides as printed, on a copy of the source directory."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path

from markdown_it.token import Token

from tests.support.project.markdown import ROOT, blocks_under

GUIDE = "docs/operations/compose.md"
_SOURCE_FILES = (
    "Makefile",
    ".dockerignore",
    ".python-version",
    "pyproject.toml",
    "README.md",
    "LICENSE",
)
_SOURCE_DIRECTORIES = ("actors", "cli", "compose", "dkv", "examples", "requirements", "services")
# What following the guides leaves in those directories.
_USER_FILES = ("backups", "secrets.env", "dkv.env", "*.dkv", "*.dkvkey", "*.key", "*.pem")
# A command, which may continue after a backslash, and the lines that it prints.
_EXCHANGE = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)

Shell = Callable[[str], str]
"""Runs a script, and returns its standard output."""


def copy_source(destination: Path) -> None:
    """Copy all that Compose needs, so that a test can edit compose/.env as a user does.

    The copy is private, like a clone that was made with the umask 077.
    """
    ignore = shutil.ignore_patterns("__pycache__", ".*_cache", *_USER_FILES)
    for name in _SOURCE_DIRECTORIES:
        shutil.copytree(ROOT / name, destination / name, ignore=ignore)
    for name in _SOURCE_FILES:
        shutil.copy(ROOT / name, destination)
    for path in destination.rglob("*"):
        path.chmod(path.stat().st_mode & 0o700)
    _reset_settings(destination / "compose")


def _reset_settings(directory: Path) -> None:
    """Undo the edits that lead to the developer's own overlays, backups and credentials."""
    settings = directory / ".env"
    # Without a value, the backup settings have their defaults.
    text = re.sub(r"(DKV_BACKUP_\w+) *=.*", r"\1=", settings.read_text())
    settings.write_text(f"{text}\nCOMPOSE_FILE=compose.yaml\nDKV_BIND=127.0.0.1\n")
    credentials = directory / "cloud.env"
    credentials.write_text(re.sub("=.*", "", credentials.read_text()))


def read_blocks(heading: str, page: str = GUIDE) -> list[Token]:
    """Return the code blocks between this heading and the next."""
    return blocks_under(heading, page)


def run_block(block: Token, shell: Shell) -> None:
    """Run a block's commands, and check any output that it shows. "..." stands for any text."""
    if block.info == "sh":
        shell(block.content)
        return
    exchanges = _EXCHANGE.findall(block.content)
    assert exchanges, block.content
    for command, expected in exchanges:
        output = shell(command)
        for line in filter(None, expected.splitlines()):
            # The tests move the ports.
            pattern = re.escape(line).replace(r"\.\.\.", ".*").replace("8080", r"\d+")
            assert re.search(f"^{pattern}$", output, re.MULTILINE), f"{command} printed:\n{output}"
