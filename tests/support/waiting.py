"""Polling for conditions that become true eventually.

The timeout only stops a test that would otherwise hang. It is not a performance requirement.
"""

import asyncio
import time
from collections.abc import Callable

WAIT_TIMEOUT_S = 20.0
_POLL_INTERVAL_S = 0.02


def wait_until[T](
    condition: Callable[[], T | None],
    description: str,
    *,
    timeout_s: float = WAIT_TIMEOUT_S,
    interval_s: float = _POLL_INTERVAL_S,
) -> T:
    """Call `condition` until it returns a true value.

    Args:
        condition: The check to repeat. Its exceptions propagate.
        description: What the test is waiting for, shown if it times out.
        timeout_s: Seconds after which the test fails.
        interval_s: Seconds between two checks.

    Returns:
        The first true value.

    Raises:
        AssertionError: The timeout expired.
    """
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s:.0f} s: {description}"
        time.sleep(interval_s)
    return result


async def async_wait_until[T](
    condition: Callable[[], T | None], description: str, *, timeout_s: float = WAIT_TIMEOUT_S
) -> T:
    """Like `wait_until`, but let other asyncio tasks run between the checks."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s:.0f} s: {description}"
        await asyncio.sleep(0.001)
    return result
