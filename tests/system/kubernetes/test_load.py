"""Verifies that `checked_load`, on which the other tests rely, detects data loss.

The `dkv` fixture is an empty Kubernetes namespace in which the test installs dkv. `checked_load`
runs clients during its block, and then checks that their history is linearizable.
"""

import pytest

from tests.system.kubernetes.load import checked_load
from tests.system.kubernetes.namespace import Namespace


def test_checked_load_detects_one_lost_write(dkv: Namespace) -> None:
    dkv.install()
    with pytest.raises(AssertionError, match="NOT linearizable"), checked_load(dkv) as load:
        dkv.ctl("delete", min(load.acknowledged_puts()))
