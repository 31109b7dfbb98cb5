"""A client process whose requests a test can make fail."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from dkv._errors import request_error
from dkv._limits import SECOND
from dkv.client import Code
from dkv.client._engine.grouping import Call
from tests.support.client.client_log import read_client_log
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


class Application:
    """A client process, for which the test can make the cluster reject requests."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self.world = World(seed=1, names=["n1"], traced=False)
        self.world.serve()
        self.process = ClientProcess(self.world, "app")
        self.kv = self.process.kv
        self.run = self.process.run
        self._caplog = caplog

    @contextmanager
    def failing(self, code: Code, *operations: str) -> Iterator[None]:
        """Fail the operations with these names, from the start of the block until 6 s after it."""
        engine: Any = self.process.engine
        begin = engine.begin
        applied: Any = "yes" if code is Code.RESULT_UNAVAILABLE else "no"

        def fail_or_begin(call: Call) -> None:
            if call.name in operations and call.done is not None:
                call.done(None, request_error(code, "injected", applied))
            else:
                begin(call)

        engine.begin = fail_or_begin
        yield
        self.world.run(6 * SECOND)
        engine.begin = begin

    def retry_log(self) -> list[str]:
        """Return the warnings of all `RetryLog`s."""
        read_client_log(self.kv, self._caplog)
        return [
            record.getMessage()
            for record in self._caplog.records
            if record.levelno == logging.WARNING and record.msg.startswith(("cannot", "able to"))
        ]

    def assert_logged(self, action: str, code: Code) -> None:
        assert [record for record in self.retry_log() if action in record] == [
            f"cannot {action}, retrying ({code.name.lower()}): injected",
            f"able to {action} again",
        ]


def setter(event: asyncio.Event) -> Callable[[object], Awaitable[None]]:
    async def set_event(_argument: object) -> None:
        event.set()

    return set_event
