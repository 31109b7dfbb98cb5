"""Read the records of the logger `dkv.client`, which a separate thread writes."""

import logging
import threading

import pytest

from dkv.client import AsyncClient, Client
from tests.support.waiting import WAIT_TIMEOUT_S


def read_client_log(
    kv: Client | AsyncClient, caplog: pytest.LogCaptureFixture, level: int = logging.WARNING
) -> list[str]:
    """Wait for the client's queued records, and return all messages of at least this level."""
    is_written = threading.Event()
    kv._engine.monitor.log._queue.submit(is_written.set)
    assert is_written.wait(WAIT_TIMEOUT_S)
    return [
        record.getMessage()
        for record in caplog.records
        if record.name == "dkv.client" and record.levelno >= level
    ]
