"""Keep a CA from adopting files that another user has planted in a directory such as /tmp.

Like every command that writes there, it trusts root, the user who ran `sudo`, the owner of the
shared directory, and the user to whom the file system gives new files. When root restores a node,
it also trusts the owner of the node's key. Data directories that already have data are not checked,
because owners change in containers.
"""

from pathlib import Path

from dkv._host.files import list_matching
from dkv._host.shared_directories import PlantedError, find_entry
from dkv._security.errors import CertificateError


def has_own_file(path: Path) -> bool:
    """Return whether a file exists, which the caller can then read.

    This is one step, because a stranger could plant a missing file between two.

    Raises:
        CertificateError: Another user may have planted it, or a link on the way to it.
        OSError: The path cannot be resolved.
    """
    try:
        entry = find_entry(path)
        if (status := entry.check()) is not None and entry.is_planted(status):
            raise PlantedError(entry.path, status)
    except PlantedError as error:
        message = f"cannot use CA directory {path.parent}: {error.strerror}"
        raise CertificateError(f"{message}, together with the CA's other files") from error
    return status is not None


def refuse_if_planted(path: Path) -> None:
    """Raise as `has_own_file` does. A missing file is fine."""
    has_own_file(path)


def list_own_files(directory: Path, *patterns: str) -> list[Path]:
    """Like `list_matching`, but pass over what other users may have planted."""
    return [path for path in list_matching(directory, *patterns) if not is_planted(path)]


def is_planted(path: Path) -> bool:
    """Return whether another user may have planted a file."""
    try:
        refuse_if_planted(path)
    except CertificateError:
        return True
    except OSError:  # Whoever needs the file will report why it cannot be reached.
        pass
    return False
