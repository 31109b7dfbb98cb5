"""Measures work in executed lines of Python, which do not depend on the machine's speed or load.

Unlike a count of function calls, this includes loops that call nothing. It misses the work inside a
call of native code, such as a sort or an SQL query.
"""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


def count_lines(
    work: Callable[[], object], include: Callable[[FrameType], bool] | None = None
) -> int:
    """Call `work`, and return how many lines this thread has executed for it.

    Args:
        work: The function to measure.
        include: Decides at the start of each function whether its lines count. Default: all do.
    """
    count = 0

    def trace_line(_frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal count
        count += event == "line"
        return trace_line

    def trace_call(frame: FrameType, _event: str, _argument: object) -> Any:
        return trace_line if include is None or include(frame) else None

    previous_trace = sys.gettrace()
    sys.settrace(trace_call)
    try:
        work()
    finally:
        sys.settrace(previous_trace)
    return count
