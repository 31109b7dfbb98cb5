"""Finds the fewest steps that still fail (ddmin, Zeller and Hildebrandt 2002)."""

import re
from collections.abc import Callable, Sequence


def shrink[T](
    steps: Sequence[T], fails: Callable[[Sequence[T]], bool], max_attempts: int = 2_000
) -> tuple[T, ...]:
    """Return a failing subsequence from which no single step can be removed.

    The search stops early after about `max_attempts` calls of `fails`.
    """
    remaining = tuple(steps)
    chunks = 2
    attempts = 0
    while remaining and attempts < max_attempts:
        size = -(-len(remaining) // chunks)
        for start in range(0, len(remaining), size):
            attempts += 1
            candidate = (*remaining[:start], *remaining[start + size :])
            if fails(candidate):
                remaining = candidate
                chunks = max(chunks - 1, 2)
                break
        else:
            if size == 1:
                break
            chunks = min(chunks * 2, len(remaining))
    return remaining


def normalize_failure(message: str) -> str:
    """Strip the parts of a failure message that vary between runs."""
    first_line = message.splitlines()[0]
    return re.sub(r"b'[^']*'|\bn\d+\b|\d+|[\[{].*", "", first_line)[:80]
