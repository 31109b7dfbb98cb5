"""The rate limit of a node's log."""

import logging

import pytest

from dkv_actors.runtime.logger import RateLimitFilter


@pytest.mark.parametrize(("reason", "is_logged"), [("reload", True), ("certificate", False)])
def test_reload_is_logged_right_after_a_failed_one(reason: str, is_logged: bool) -> None:
    """Otherwise the log would claim that the node still uses its previous certificates."""
    rate_limit = RateLimitFilter()
    failure, success = (
        logging.makeLogRecord({"reason": reason, "levelno": level, "created": 100.0})
        for level in (logging.ERROR, logging.INFO)
    )
    assert rate_limit.filter(failure)
    assert rate_limit.filter(success) is is_logged
