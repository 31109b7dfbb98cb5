"""Work out what reverting keys to an earlier revision would change."""

import shlex
from contextlib import suppress

from dkv._deploy_names import NameFilter
from dkv._host.text import escape
from dkv.client import AppliedPlan, ChangePlan, Client, Compacted, Difference, RequestError
from dkv.client._history.bounds import compacted_error
from dkv.client._results import to_difference
from dkv_services.formatting.text import format_lease_id
from dkv_services.tool_errors import NotFoundError, PreconditionError


def build_undo_command(client: Client, plan: ChangePlan, applied: AppliedPlan) -> str:
    """Return the command that undoes only this client's changes, or "" if its name is unknown."""
    with suppress(RequestError):
        for event in client.history(plan.changes[0].key):
            if event.mod_revision == applied.store_revision:
                prefix, author = (shlex.quote(escape(name)) for name in (plan.prefix, event.author))
                return f"dkvctl revert --prefix {prefix} {applied.undo_revision} --author {author}"
    return ""


def find_authors(client: Client, plan: ChangePlan, revision: int) -> list[str]:
    """Return the clients that have changed a plan's prefix after a revision."""
    events = client.history_prefix(plan.prefix, since_revision=revision, keys_only=True)
    return sorted({event.author for event in events if event.author})


def count_hidden(plan: ChangePlan) -> int:
    """Return how many of the keys that a revert changes are hidden, and so may be a surprise."""
    names = NameFilter(plan.prefix)
    return sum(bool(names.leaves_alone(change.key)) for change in plan.changes)


def plan_key_revert(client: Client, key: bytes, revision: int) -> Difference | None:
    """Return the current item and the one that `Client.revert` would write, unless they are equal.

    Raises:
        Compacted: The revision has been compacted.
        NotFoundError: The key exists neither now nor at `revision`.
        PreconditionError: The key would lose its lease, or its earlier lease no longer exists.
    """
    current = client.get(key)
    try:
        target = client.get(key, revision=revision)
    except Compacted:
        start = client.history_start(key, single_key=True)
        if revision < start.store_revision:
            raise compacted_error(f"revision {revision}", start) from None
        raise
    if not current and not target:
        raise NotFoundError(
            f'key "{escape(key)}" does not exist now and did not exist at revision {revision}; '
            "to revert all keys with this prefix, add --prefix"
        )
    hint = f"read the old value with `dkvctl get --revision {revision}` and put it manually"
    if target and current and current.lease not in (0, target.lease):
        raise PreconditionError(
            f'cannot revert key "{escape(key)}": it was attached to lease '
            f"{format_lease_id(current.lease)} after revision {revision}; {hint} "
            "(with --ignore-lease to keep the lease)"
        )
    if target and target.lease and client.lease_info(target.lease) is None:
        raise PreconditionError(
            f'cannot revert key "{escape(key)}": the lease it had at revision {revision} has '
            f"expired or been revoked; {hint}"
        )
    if current and target and current.value == target.value and current.lease == target.lease:
        return None
    return to_difference(current, target, current or next(client.history(key), None))
