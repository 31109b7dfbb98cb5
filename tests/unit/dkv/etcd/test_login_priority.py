"""The order in which the etcd port parses the input of unauthenticated connections.

The etcd port is the process that serves the etcd API by forwarding calls to a dkv node.
"""

import asyncio
from dataclasses import dataclass

from dkv.etcd.scheduler import RunQueue


@dataclass
class RecordingSource:
    """A connection with pending input.

    Attributes:
        name: Identifies the connection in `parsed`.
        parsed: Receives the name when the scheduler lets the connection parse its input.
        turns: How often the connection has parsed input. A login takes only a few turns.
        virtual_time_s: The parsing time that the scheduler has charged to the connection.
    """

    name: str
    parsed: asyncio.Queue[str]
    turns: int = 0
    virtual_time_s: float = 0.0

    def parse_input(self) -> None:
        self.parsed.put_nowait(self.name)


def test_a_login_in_progress_goes_before_new_and_flooding_connections() -> None:
    async def parse_order() -> list[str]:
        parsed: asyncio.Queue[str] = asyncio.Queue()
        sources = [
            RecordingSource("flooding", parsed, turns=100, virtual_time_s=0.1),
            RecordingSource("new", parsed),
            RecordingSource("logging in", parsed, turns=2, virtual_time_s=0.002),
        ]
        # The etcd port sets this option for the queue of its unauthenticated connections.
        queue = RunQueue(prefers_new_sources=True)
        for source in sources:
            queue.add_source(asyncio.get_running_loop(), source)
        return [await parsed.get() for _ in sources]

    assert asyncio.run(parse_order()) == ["logging in", "new", "flooding"]
