"""The rate limit for warnings that clients can trigger."""

from unittest.mock import patch

import pytest

from dkv_services.etcd.logging_config import throttled_logger


def test_frequent_warning_does_not_hide_another(caplog: pytest.LogCaptureFixture) -> None:
    with (
        patch.object(throttled_logger, "handlers", [caplog.handler]),
        patch.object(throttled_logger, "propagate", False),
        patch("dkv_services.etcd.logging_config.time") as time,
    ):
        for now_s in (0, 1, 2, 20):
            time.monotonic.return_value = now_s
            throttled_logger.warning("frequent at %d", now_s)
            if now_s == 2:
                throttled_logger.warning("rare")
    assert caplog.messages == [
        "frequent at 0",
        "rare",
        "frequent at 20 (2 more warnings suppressed)",
    ]
