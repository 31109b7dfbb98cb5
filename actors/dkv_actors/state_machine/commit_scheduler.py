"""Decides when state.db is committed, and stops all changes while the disk is too slow for them.

A commit is lazy, because the log can replay the rest. Another thread writes it, while the state
machine applies further entries. So memory holds two commits at most: one that is being written, and
the next. The window of consensus cannot see to that: a small entry may write megabytes.
"""

from dkv.kv.state import State
from dkv.kv.store import STATE_COMMIT_BYTES
from dkv.limits import NEVER_US, SECOND

STATE_COMMIT_COMMANDS = 1_000  # applied at most before state.db is committed
STATE_COMMIT_US = 1 * SECOND
COMMAND_BYTES = STATE_COMMIT_BYTES // STATE_COMMIT_COMMANDS  # what a command counts in a commit


class CommitScheduler:
    """Nobody may change the state without `has_room`. `under_way` is the last entry of the commit
    that goes on, or None."""

    def __init__(self) -> None:
        self.under_way: int | None = None
        self.has_room = True
        # of the next commit
        self._bytes = 0
        self._due_us = NEVER_US

    @property
    def deadline(self) -> int:
        """When to call `begin`, in us."""
        return self._due_us if self.under_way is None else NEVER_US

    def add(self, size: int, now_us: int) -> None:
        """Note a change of about `size` bytes."""
        self._bytes += size
        if self._bytes >= STATE_COMMIT_BYTES:
            self.has_room = False
            self._due_us = 0
        elif self._due_us == NEVER_US:
            self._due_us = now_us + STATE_COMMIT_US

    def hurry(self) -> None:
        """Let the changes so far be committed as soon as possible."""
        if self._due_us != NEVER_US:
            self._due_us = 0

    def begin(self, state: State) -> None:
        """Begin a commit, if anything has changed since the last one. No entry may be half
        applied."""
        if self._due_us != NEVER_US:
            state.commit()
            self.under_way = state.applied_index
            self.has_room = True
            self._bytes = 0
            self._due_us = NEVER_US

    def settle(self, state: State, *, wait: bool) -> int | None:
        """Return the last entry of a commit that has ended since the last call, or None."""
        if not state.store.poll_commit(wait=wait):
            return None
        durable = self.under_way
        self.under_way = None
        return durable

    def suspend(self) -> None:
        """Allow no change and no commit, because a snapshot is about to replace the state. Only
        `resume` or the end of the node may follow; a restart replays what was not committed."""
        self.has_room = False
        self._bytes = 0
        self._due_us = NEVER_US

    def resume(self) -> None:
        """Go on with the state of the snapshot, which is committed."""
        self.has_room = True
        self.under_way = None
