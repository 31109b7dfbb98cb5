"""Parts of the `dkvctl certs` commands that messages advise."""

from pathlib import Path

from dkv._text.advice import quote_argument


def dir_flag(directory: Path) -> str:
    """Return the option that names a CA's directory, ready to be pasted into a shell."""
    return f"--dir {quote_argument(directory, 'DIR')}"
