"""The rate limit for warnings that clients can trigger."""

import json
import logging
from unittest.mock import patch

import pytest

from dkv_services.etcd.logging_config import _JsonFormatter, throttled_logger


def warn_at(now_s: int, message: str, *args: object) -> None:
    fields = {"levelno": logging.WARNING, "msg": message, "args": args, "created": 100 + now_s}
    throttled_logger.handle(logging.makeLogRecord({**fields, "levelname": "WARNING"}))


def test_frequent_warning_does_not_hide_another(caplog: pytest.LogCaptureFixture) -> None:
    with (
        patch.object(throttled_logger, "handlers", [caplog.handler]),
        patch.object(throttled_logger, "propagate", False),
    ):
        for now_s in (0, 1, 2, 20):
            warn_at(now_s, "frequent at %d", now_s)
            if now_s == 2:
                warn_at(now_s, "rare")
    assert [json.loads(_JsonFormatter().format(record))[1] for record in caplog.records] == [
        "frequent at 0",
        "rare",
        "frequent at 20 (2 more warnings suppressed)",
    ]
