"""Makes a request fail, with its cause, on a cluster whose level is too low for today's queue.

A data directory from before dkv 2.0 starts at level 6, and a cluster may be held there. That level
has no `take`, and its stored data, including its backups, has only the first lane.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from dkv import lowlevel
from dkv.client import Code, Compare, Invalid


def require_level(readable_key: bytes) -> Compare:
    """Return a condition that is always true, but that a node rejects below feature level 7."""
    return lowlevel.if_present(readable_key) < 2


@contextmanager
def explain_level(action: str) -> Iterator[None]:
    """Give that rejection a message that says what was tried, and what holds the level.

    Args:
        action: What was tried, to complete the sentence "cannot ...".
    """
    try:
        yield
    except Invalid as error:
        if error.code is not Code.UNSUPPORTED:
            raise
        raise Invalid(
            error.code,
            f"cannot {action}: that needs feature level 7, but a member of the cluster is older "
            "than dkv 2.0, is down, or is capped by --feature-level-max; `dkvctl status` shows "
            "which",
        ) from error
