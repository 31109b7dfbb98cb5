"""Keep revoked keys revoked when a restore goes back beyond an earlier restore.

Only revocations are taken from later timelines. A related cluster need not be a successor, so
their users and roles might grant access that this cluster never gave.
"""

from collections.abc import Callable, Sequence

from dkv_actors.core.kv.access import revocation_id, unpack_access
from dkv_services.backup.catalog import Timeline
from dkv_services.backup.object_store import StorageError
from dkv_services.backup.repository import IdentityError, ObjectError, Repository


def add_later_revocations(
    packed: bytes,
    repository: Repository,
    timelines: Sequence[Timeline],
    source: Timeline,
    warn: Callable[[str], None],
) -> bytes:
    """Add the revocations of every timeline that may be later than `source` to its access rules.

    Args:
        packed: The serialized access rules of `source`.
        repository: The repository.
        timelines: Its timelines, without those of unrelated clusters.
        source: The timeline that is being restored.
        warn: Is told about each timeline that adds revocations, or whose rules cannot be
            read. That is no error, because it may be why an earlier one is restored.

    Returns:
        The serialized rules to restore.

    Raises:
        StorageError: A timeline's rules cannot be downloaded.
    """
    access = unpack_access(packed)
    revoked = {revocation_id(row): row for row in access.revoked}
    for timeline in timelines:
        if not timeline.may_follow(source):
            continue
        added = {
            revocation_id(row): row
            for row in unpack_access(_read_newest_access(repository, timeline, warn)).revoked
            if (known := revoked.get(revocation_id(row))) is None or known.until < row.until
        }
        if added:
            names = ", ".join(sorted({row.name for row in added.values()}))
            warn(
                f"the revocations of timeline {timeline.id} stay in force: {names}. Issue new "
                "certificates to those that need them, or use `dkv restore --reset-access`"
            )
            revoked |= added
    rows = tuple(revoked.values())
    return packed if rows == access.revoked else access.replace(revoked=rows).pack()


def _read_newest_access(
    repository: Repository, timeline: Timeline, warn: Callable[[str], None]
) -> bytes:
    """Return a timeline's serialized rules, or warn and return empty ones."""
    problem = "its newest access rules are missing"
    storage_error = None
    # Access objects come first, because they are far smaller.
    for item in (*reversed(timeline.access_objects), *reversed(timeline.bases)):
        if timeline.newest and item.access_tag == timeline.newest.access_tag:
            try:
                return repository.read_access(item)
            except (IdentityError, ObjectError) as error:
                problem = str(error)
            except StorageError as error:  # A bucket may have archived this copy, but not a base.
                storage_error = error
    if storage_error:
        raise storage_error
    warn(
        f"keys that were revoked in timeline {timeline.id} will work again, unless you "
        f"use `dkv restore --reset-access` or solve this problem first: {problem}"
    )
    return b""
