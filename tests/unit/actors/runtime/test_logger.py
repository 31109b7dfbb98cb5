"""The rate limit of a node's log."""

import logging
from unittest.mock import patch

import pytest

from dkv_actors.runtime.logger import configure_logging


@pytest.mark.parametrize(("reason", "is_logged"), [("reload", True), ("certificate", False)])
def test_reload_is_logged_right_after_a_failed_one(reason: str, is_logged: bool) -> None:
    """Otherwise the log would claim that the node still uses its previous certificates."""
    with patch("dkv_actors.runtime.logger._logger"):
        handler = configure_logging("n1", "info")
    failure, success = (
        logging.makeLogRecord({"reason": reason, "levelno": level, "created": 100.0})
        for level in (logging.ERROR, logging.INFO)
    )
    assert handler.filter(failure)
    assert bool(handler.filter(success)) is is_logged
