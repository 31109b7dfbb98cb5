"""Work out what reverting keys to an earlier revision would change."""

from typing import NamedTuple

from dkv.client import Client, Item
from dkv_services.formatting.text import escape, format_lease_id
from dkv_services.tool_errors import NotFoundError, PreconditionError


class KeyRevert(NamedTuple):
    """The effect of a revert on one key.

    Attributes:
        current: The key now, or None if it does not exist.
        target: The key at the earlier revision, or None if it did not exist.
    """

    current: Item | None
    target: Item | None


class RevertPlan(NamedTuple):
    """The effect of a revert.

    Attributes:
        changes: The keys that would change.
        leased_count: How many keys differ, but are skipped because they have or had a lease.
    """

    changes: list[KeyRevert]
    leased_count: int = 0


def plan_key_revert(client: Client, key: bytes, revision: int) -> RevertPlan:
    """Return what `Client.revert` would change.

    Raises:
        NotFoundError: The key exists neither now nor at `revision`.
        PreconditionError: The key would lose its lease, or its earlier lease no longer exists.
    """
    current = client.get(key)
    target = client.get(key, revision=revision)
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
        return RevertPlan(changes=[])
    return RevertPlan([KeyRevert(current, target)])


def plan_prefix_revert(client: Client, prefix: bytes, revision: int) -> RevertPlan:
    """Return what `Client.revert_prefix` would change."""
    changes = []
    leased_count = 0
    for target, current in client.diff(prefix, revision):
        if (current and current.lease) or (target and target.lease):
            leased_count += 1
        else:
            changes.append(KeyRevert(current, target))
    return RevertPlan(changes, leased_count)
