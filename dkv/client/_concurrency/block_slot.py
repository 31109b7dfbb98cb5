"""Carry a permit from a lock's `__enter__` to its `__exit__`."""

import threading

from dkv._compat.process_identity import ProcessIdentity, current_process
from dkv._errors import Code, Invalid


class Block[PermitT]:
    """One `with` statement. Its permit is None while it waits."""

    def __init__(self) -> None:
        self.permit: PermitT | None = None
        self.thread = threading.current_thread()


class BlockSlot[PermitT]:
    """The one `with` block that a lock object is serving in this process.

    Python does not tell `__exit__` which block is ending. If blocks could overlap, one might
    release the permit of another. A forked child starts with an empty slot.
    """

    def __init__(self, description: str) -> None:
        self._description = description
        self._block_by_process: dict[ProcessIdentity, Block[PermitT]] = {}

    def occupy(self, block: Block[PermitT]) -> None:
        """Store a block atomically. Raise `Invalid` if there is another."""
        if self._block_by_process.setdefault(current_process(), block) is not block:
            raise Invalid(
                Code.BAD_REQUEST,
                f"another `with` statement is using this object for {self._description}; to share "
                "an object between threads or tasks, write `with lock.hold()`",
            )

    def vacate(self, block: Block[PermitT]) -> None:
        """Remove a block, if it is the current one."""
        if self._block_by_process.get(current_process()) is block:
            del self._block_by_process[current_process()]

    def pop_permit(self) -> PermitT | None:
        """Remove the current block, and return its permit. A parent process's block has none."""
        block = self._block_by_process.get(current_process())
        if block is None or self._is_leaving_inherited_block(block):
            return None
        self.vacate(block)
        return block.permit

    def _is_leaving_inherited_block(self, current: Block[PermitT]) -> bool:
        """Return whether this thread entered a block before a fork, and another has `current`."""
        return any(
            block.thread is not current.thread and block.thread is threading.current_thread()
            for block in self._block_by_process.copy().values()
        )
