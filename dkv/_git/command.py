"""Asks git about a directory, whatever the environment and the repository's configuration say."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
lazy import subprocess

# Other variables of git change how it reads paths, or describe the repository that runs a hook.
_KEPT_VARIABLES = ("GIT_CONFIG_", "GIT_ATTR_NOSYSTEM", "GIT_EXEC_PATH")
_VARIABLES = {
    "GIT_DISCOVERY_ACROSS_FILESYSTEM": "1",
    # A partial clone would fetch what it lacks, with programs that its configuration names.
    "GIT_NO_LAZY_FETCH": "1",
    "GIT_ALLOW_PROTOCOL": "",
}
# A repository could name any program as its monitor, and a commit can contain a bare repository.
_OPTIONS = ("-c", "core.fsmonitor=", "-c", "safe.bareRepository=explicit")
_TIMEOUT_S = 60  # Enough to list a large checkout on a network drive.


class Git(NamedTuple):
    """Runs git in a directory. Use only commands that run no filter and do not write the index.

    Attributes:
        directory: The real path at which relative paths start.
        variables: Further environment variables.
    """

    directory: str
    variables: Mapping[str, str] = {}

    def run(self, *arguments: str, stdin: bytes = b"") -> bytes:
        """Return git's output without its final line break. It is empty if git answers no.

        Raises:
            OSError: git is missing, or has failed.
        """
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("GIT_") or name.startswith(_KEPT_VARIABLES)
        }
        try:
            result = subprocess.run(
                ["git", "-C", self.directory, *_OPTIONS, *arguments],
                env={**environment, **_VARIABLES, **self.variables},
                input=stdin,
                capture_output=True,
                timeout=_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise TimeoutError("git does not answer") from None
        if result.returncode not in (0, 1):
            raise OSError("git says " + result.stderr.decode(errors="replace").partition("\n")[0])
        return result.stdout.removesuffix(b"\n")

    def ignores(self, name: str) -> bool:
        """Return whether git ignores an entry of the directory, which need not exist."""
        return bool(self.run("check-ignore", os.path.join(os.curdir, name)))


def find_checkout(directory: str) -> Git | None:
    """Return git for the real path of a directory, or None if that is not in a checkout."""
    # git is slow to start, and on macOS may offer to install itself.
    if any(map(has_repository, Path(directory, "file").parents)):
        return Git(directory)
    if "GIT_DIR" in os.environ:
        names = os.environ.keys() & {"GIT_DIR", "GIT_WORK_TREE"}
        with suppress(OSError):  # A bare repository has no checkout.
            git = Git(os.getcwd(), {name: os.environ[name] for name in names})
            top = os.path.realpath(os.fsdecode(git.run("rev-parse", "--show-toplevel")))
            if Path(directory).is_relative_to(top):
                repository = os.fsdecode(git.run("rev-parse", "--absolute-git-dir"))
                return Git(directory, {"GIT_DIR": repository, "GIT_WORK_TREE": top})
    return None


def has_repository(directory: str | Path) -> bool:
    """Return whether a directory looks like the top of a checkout."""
    return os.path.lexists(os.path.join(directory, ".git"))
