"""Makes sure that what root restores belongs to the user who runs the node.

That user can plant links in its directories, and may be compromised. So root takes on its effective
ids, and the kernel decides what a link can reach. It returns to root only to open what the operator
has named, by a path that the user cannot redirect. Root still parses the backup, so this protects
against links, and not against a bug in the parser.

Changing the owner afterwards would let a link redirect root's writes. Giving up root for good would
mean handing the backup's private key to the user. An option `--user` could be forgotten. The
bucket's settings never come from `--env-file`: the user owns that file, and could have root send
any file as a token to any server.
"""

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dkv._errors import Misconfigured
from dkv._host.files import exists
from dkv._host.shared_directories import PlantedError, walk
from dkv._host.users import ROOT, Account, acting_as, find_account, find_owner, is_root
from dkv_actors.runtime.storage.data_dir import has_log


@contextmanager
def as_node_user(
    directory: Path, key_file: Path | None, *, if_empty: bool = False
) -> Iterator[None]:
    """Let root act as the owner of a data directory, or of the nearest directory above it.

    Args:
        directory: The data directory, which need not exist.
        key_file: The node's private key, if it has one. Its owner shows who runs the node.
        if_empty: Whether the caller leaves existing data alone, as before each start of a node.

    Raises:
        Misconfigured: The node's user would not own the data or cannot do the work, or another
            user may have planted the directory.
    """
    if not is_root():
        yield
        return
    owner = find_owner(directory)
    is_known = owner == ROOT or (if_empty and has_log(directory))
    if key_file and exists(key_file):
        _check_key_owner(directory, owner, key_file)
        is_known = is_known or key_file.stat().st_uid == owner.uid
    if not is_known:
        _check_not_planted(directory, owner)
    existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
    with acting_as(owner):
        if owner != ROOT:
            _check_access(directory, owner, existing)
        yield


def _check_not_planted(directory: Path, owner: Account) -> None:
    """Otherwise, whoever first takes the directory's name in /tmp would be given the data."""
    try:
        for entry, status in walk(directory):
            if status is not None and status.st_uid == owner.uid:
                if entry.is_planted(status):
                    raise PlantedError(entry.path, status)
                return
        problem = "its owner has just changed; choose a directory that only you can write to"
    except OSError as error:
        problem = str(error.strerror)
    raise Misconfigured(f"cannot restore into {directory}: {problem}")


def _check_key_owner(directory: Path, owner: Account, key_file: Path) -> None:
    status = key_file.stat()
    if status.st_uid not in (ROOT.uid, owner.uid):
        name = find_account(status.st_uid, status.st_gid).name
        create = shlex.join(["install", "-d", "-o", name, "-m", "700", str(directory)])
        remedy = f"run `{create}` first" if owner == ROOT else "run the command as the node's user"
        raise Misconfigured(
            f"cannot restore into {directory}: the data would belong to {owner.name}, but the "
            f"node's key {key_file} belongs to {name}; {remedy}"
        )


def _check_access(directory: Path, owner: Account, existing: Path) -> None:
    """Explain a lack of access now. Later, root would be told that its permission is denied."""
    problem = f"cannot restore into {directory}: root works there as the user {owner.name}, who"
    if not os.access(existing, os.W_OK, effective_ids=True):
        raise Misconfigured(
            f"{problem} cannot write to {existing}; choose a directory that the node's user owns "
            "and can reach"
        )
    # Some modules are imported only when they are needed, and thus as that user.
    for module in list(sys.modules.values()):
        file = getattr(module, "__file__", None)
        if file and os.path.isabs(file) and not os.access(file, os.R_OK, effective_ids=True):
            raise Misconfigured(
                f"{problem} cannot read {file}; use the installation of dkv that the node runs"
            )
