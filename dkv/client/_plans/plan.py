"""A plan of changes, and the result of applying it."""

from typing import TYPE_CHECKING, Literal

from msgspec import Struct

from dkv._text.missing_attribute import MissingAttribute
from dkv.client._plans.layout import Layout
from dkv.client._results import Difference


class SkippedKey(Struct, frozen=True, gc=False):
    """A key that a plan or a copy leaves alone, although it was given or has changed.

    Attributes:
        key: The key. A revert or a copy lists each hidden folder only once, as its prefix, such as
            "emails/.".
        reason: "hidden", "excluded", "leased" if it has or had a lease, "schedule" for the record
            of a scheduled task, or "changed" if another client has changed it after the author
            whose changes are reverted.
        author: In a revert, the client that changed it last.
        is_cut: In a revert, whether this is a hidden folder whose history begins too late for one.
    """

    key: bytes
    reason: Literal["hidden", "excluded", "schedule", "leased", "changed"]
    author: str = ""
    is_cut: bool = False


class ChangePlan(Struct, frozen=True):
    """What a deployment or a revert would change. It is false if that is nothing.

    Attributes:
        prefix: The prefix.
        changes: For each key to change, in order, its current item and the one to write.
        skipped: The keys that are left alone.
        store_revision: The revision with which the plan was compared.
        is_atomic: Whether it fits into one revision. If not, `apply_plan` takes several for a
            revert, and refuses a deployment.
        exclude: The patterns that it was planned with.
    """

    prefix: bytes
    changes: tuple[Difference, ...]
    skipped: tuple[SkippedKey, ...]
    store_revision: int
    is_atomic: bool
    # Without a layout, only the keys that change must be as they were.
    _layout: Layout | None
    exclude: tuple[bytes, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.changes)

    if not TYPE_CHECKING:
        revision = MissingAttribute("use `store_revision`")


class AppliedPlan(Struct, frozen=True, gc=False):
    """The result of a deployment or a revert. It is false if there was nothing to change.

    Attributes:
        count: The number of changed keys.
        store_revision: The revision of the last change, or without one, that of the plan.
        undo_revision: The revision before the first change. Revert to it to undo them all.
        is_atomic: Whether all changes are in one revision.
    """

    count: int
    store_revision: int
    undo_revision: int
    is_atomic: bool

    def __bool__(self) -> bool:
        return self.count != 0

    if not TYPE_CHECKING:
        revision = MissingAttribute("use `store_revision`")
