"""The tests start nodes as users do, also if root runs them."""

import os
from pathlib import Path

import pytest

from tests.support.privileges import DAC_OVERRIDE, capabilities, privileges
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.smoke


def test_a_node_has_no_capabilities(single: Cluster) -> None:
    with privileges():  # whatever a test did with them before
        pass
    single.start()
    single.wait_serving()
    is_own_checkout = Path(__file__).stat().st_uid == os.geteuid()
    allowed = 0 if is_own_checkout else DAC_OVERRIDE
    assert capabilities("CapEff", single.processes["n1"].pid) & ~allowed == 0
    assert capabilities("CapEff") & ~allowed == 0  # some tests run a node's ports themselves
