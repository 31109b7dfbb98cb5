"""Decide when history should be compacted, and up to which revision.

`HistoryRetention.due` only computes the revision. The leader proposes the compaction, as an entry
like any other.

A superseded version is deleted when it exceeds both limits: it is more than `keep_revisions`
revisions old, and was superseded more than `keep_age_ms` ago. If both are 0, only the command
`compact` ends history. While the quota is reached no history is kept, because history is all that
can be given up without losing a key.
"""

from collections import deque
from typing import NamedTuple

from dkv.kv.revision_gaps import NO_GAPS, RevisionGaps

_MARKS = 16  # the age is measured in steps of keep_age_ms / 16, but of at least a second
_MARK_MS_MIN = 1_000
_STEP = 10  # compact when a tenth of `keep_revisions` is due: each compaction costs a log entry


class RetentionPolicy(NamedTuple):
    """The settings of a node. `quota` is the number of bytes in use in state.db at which puts are
    refused; 0 means no quota."""

    keep_revisions: int = 100_000
    keep_age_ms: int = 600_000
    quota: int = 0


class HistoryRetention:
    """Knows how old revisions are. Ages count from the start of this node, so a restart makes
    history younger."""

    def __init__(self, policy: RetentionPolicy) -> None:
        self._policy = policy
        self._marks: deque[tuple[int, int]] = deque()  # (cluster time, revision)
        self._old = 0  # the newest revision known to be at least `keep_age_ms` old

    def observe(self, revision: int, tick: int) -> None:
        """Note that the store is at this revision at this cluster time (ms)."""
        age = self._policy.keep_age_ms
        if not self._marks or tick - self._marks[-1][0] >= max(age // _MARKS, _MARK_MS_MIN):
            self._marks.append((tick, revision))
        while self._marks and self._marks[0][0] + age <= tick:
            self._old = self._marks.popleft()[1]

    def compaction_target(
        self, revision: int, compacted: int, is_full: bool, gaps: RevisionGaps = NO_GAPS
    ) -> int | None:
        """Return the revision to compact to, or None if nothing is due. Gaps do not count."""
        policy = self._policy
        if policy.keep_revisions <= 0 and policy.keep_age_ms <= 0:
            return None
        if is_full:
            return revision if revision > compacted else None
        end = gaps.count_back(revision, policy.keep_revisions)
        if policy.keep_age_ms:
            end = min(end, self._old)
        return end if end >= compacted + max(policy.keep_revisions // _STEP, 1) else None
