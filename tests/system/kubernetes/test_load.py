"""Verifies that `checked_load`, on which the other tests rely, detects data loss."""

import pytest

from tests.system.kubernetes.load import checked_load
from tests.system.kubernetes.namespace import Namespace


def test_checked_load_detects_one_lost_write(dkv: Namespace) -> None:
    dkv.install()
    with pytest.raises(AssertionError, match="NOT linearizable"), checked_load(dkv) as load:
        dkv.ctl("delete", min(load.acknowledged_puts()))
