"""An open loop does not hide a stall."""

import asyncio
import time

from benchmarks.clients.timing import time_open_loop


def test_latency_counts_from_when_a_step_was_due() -> None:
    async def stall() -> None:
        time.sleep(0.002)

    # All ten steps are due at once, so the last has to wait for the others.
    run = asyncio.run(time_open_loop({"put": stall}, per_second=2**23, seconds=10 / 2**23))
    latencies_ms = run.latencies_ms_by_operation["put"]
    assert len(latencies_ms) == 10
    assert max(latencies_ms) > 19
