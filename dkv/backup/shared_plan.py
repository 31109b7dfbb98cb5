"""Make all members of a new cluster restore the same point, even if objects arrive meanwhile.

The first member stores its plan in the repository, and the others follow it. A stored plan consists
of object names, so it reveals nothing that a listing does not.
"""

from hashlib import blake2b

import msgspec

from dkv.backup.catalog import BackupObject, parse_name
from dkv.backup.file_format import BackupError
from dkv.backup.object_store import ObjectNotFoundError, ObjectStore, StoredObject
from dkv.backup.restore_point import RestorePlan, Target, abbreviates
from dkv.limits import MIB

_MAX_PLAN_BYTES = 64 * MIB
_NAME_BYTES = 16
START_OVER_ADVICE = (
    "to start over, empty all data directories and restore without --salt, or with a new --until"
)


class _StoredPlan(msgspec.Struct, frozen=True):
    """A `RestorePlan` and the target that led to it. The field names are part of the format."""

    base: StoredObject
    segments: tuple[StoredObject, ...]
    access: StoredObject
    revision: int
    target: Target


class SharedPlan:
    """The plan of one restore. The methods may raise `StorageError`.

    Args:
        store: The repository's storage.
        restore_id: A value that all members of this restore share, and no other restore.
        target: The point that this member was asked to restore, or None to accept any.
        timeline: The abbreviated cluster id that this member was given, if any.
    """

    def __init__(
        self, store: ObjectStore, restore_id: bytes, target: Target | None, timeline: str | None
    ) -> None:
        self._store = store
        self._name = f"restores/{blake2b(restore_id, digest_size=_NAME_BYTES).hexdigest()}.json"
        self._target = target
        self._timeline = timeline or ""

    def load(self) -> RestorePlan | None:
        """Return the stored plan, or None if no member has stored one yet.

        Raises:
            BackupError: The plan is corrupt, or conflicts with this member's options.
        """
        try:
            return self._read()
        except ObjectNotFoundError:
            return None

    def propose(self, plan: RestorePlan) -> RestorePlan:
        """Store and return `plan`. If another member was faster, return its plan as `load` does."""
        stored = _StoredPlan(
            base=_to_stored(plan.base),
            segments=tuple(map(_to_stored, plan.segments)),
            access=_to_stored(plan.access),
            revision=plan.revision,
            target=self._target or Target(),
        )
        return plan if self._store.create(self._name, msgspec.json.encode(stored)) else self._read()

    def _read(self) -> RestorePlan:
        with self._store.open_read(self._name) as stream:
            data = stream.read(_MAX_PLAN_BYTES)
        try:
            stored = msgspec.json.decode(data, type=_StoredPlan)
            plan = _parse_plan(stored)
        except (ValueError, RecursionError) as error:
            message = f"the restore plan {self._name} is corrupt; {START_OVER_ADVICE}"
            raise BackupError(message) from error
        is_same_target = self._target in (None, stored.target, Target(revision=plan.revision))
        if not is_same_target or not abbreviates(self._timeline, plan.base.cluster):
            raise BackupError(
                "this restore was started with other options, and all members must restore the "
                f"same point; use {format_options(plan)}, or, {START_OVER_ADVICE}"
            )
        return plan


def format_options(plan: RestorePlan) -> str:
    """Return the command-line options that select a plan's point."""
    return f"--timeline {plan.base.cluster.hex()} --to-revision {plan.revision}"


def _to_stored(item: BackupObject) -> StoredObject:
    return StoredObject(item.name, item.size)


def _parse_plan(stored: _StoredPlan) -> RestorePlan:
    items: list[BackupObject] = []
    for name, size in (stored.base, stored.access, *stored.segments):
        item = parse_name(name, size)
        if item is None or (items and item.cluster != items[0].cluster):
            raise ValueError("the objects do not belong to one timeline")
        items.append(item)
    base, access, *segments = items
    return RestorePlan(base, tuple(segments), access, stored.revision)
