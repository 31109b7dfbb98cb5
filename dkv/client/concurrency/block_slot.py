"""Carry a permit from a lock's `__enter__` to its `__exit__`."""

import os
from typing import Generic, TypeVar

from dkv.errors import Code, Invalid

PermitT = TypeVar("PermitT")


class Block(Generic[PermitT]):
    """One `with` statement. Its permit is None while it waits."""

    permit: PermitT | None = None


class BlockSlot(Generic[PermitT]):
    """The one `with` block that a lock object is serving in this process.

    Python does not tell `__exit__` which block is ending. If blocks could overlap, one might
    release the permit of another. A forked child starts with an empty slot.
    """

    def __init__(self, description: str) -> None:
        self._description = description
        self._block_by_pid: dict[int, Block[PermitT]] = {}

    def occupy(self, block: Block[PermitT]) -> None:
        """Store a block atomically. Raise `Invalid` if there is another."""
        if self._block_by_pid.setdefault(os.getpid(), block) is not block:
            raise Invalid(
                Code.BAD_REQUEST,
                f"another `with` statement is using this object for {self._description}; to share "
                "an object between threads or tasks, write `with lock.hold()`",
            )

    def vacate(self, block: Block[PermitT]) -> None:
        """Remove a block, if it is the current one."""
        if self._block_by_pid.get(os.getpid()) is block:
            del self._block_by_pid[os.getpid()]

    def pop_permit(self) -> PermitT | None:
        """Remove the current block, and return its permit. A parent process's block has none."""
        block = self._block_by_pid.pop(os.getpid(), None)
        return block.permit if block else None
