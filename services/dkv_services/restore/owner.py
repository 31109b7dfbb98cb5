"""Makes sure that what root restores belongs to the user who runs the node."""

import shlex
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from dkv._errors import Misconfigured
from dkv._host.users import ROOT, acting_as, find_owner, is_root


def as_node_user(directory: Path, key_file: Path | None) -> AbstractContextManager[None]:
    """Return a context in which root acts as the owner of a data directory, or of its parent.

    Args:
        directory: The data directory, which need not exist.
        key_file: The node's private key, if it has one. Its owner shows who runs the node.

    Raises:
        Misconfigured: The node's user would not own the data.
    """
    if not is_root():
        return nullcontext()
    owner = find_owner(directory)
    key_owner = find_owner(key_file) if key_file and key_file.exists() else ROOT
    if key_owner.uid not in (ROOT.uid, owner.uid):
        create = shlex.join(["install", "-d", "-o", key_owner.name, "-m", "700", str(directory)])
        remedy = f"run `{create}` first" if owner == ROOT else "run the command as the node's user"
        raise Misconfigured(
            f"cannot restore into {directory}: the data would belong to {owner.name}, but the "
            f"node's key {key_file} belongs to {key_owner.name}; {remedy}"
        )
    return acting_as(owner)
