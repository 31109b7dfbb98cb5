"""Test nodes run without Linux capabilities, as in production, even if root runs the tests."""

import os
from pathlib import Path

from tests.support.host.platforms import linux_only
from tests.support.host.privileges import DAC_OVERRIDE, capabilities, drop_capabilities, privileges
from tests.support.processes.cluster import Cluster


@linux_only("capabilities")
def test_a_node_has_no_capabilities(single_node: Cluster) -> None:
    # Regaining the capabilities temporarily must not affect later processes.
    with privileges():
        pass
    single_node.start()
    single_node.wait_serving()
    is_own_checkout = Path(__file__).stat().st_uid == os.geteuid()
    # Root keeps CAP_DAC_OVERRIDE if it needs that to access another user's checkout.
    allowed_bits = 0 if is_own_checkout else DAC_OVERRIDE
    assert capabilities("CapEff", single_node.processes["n1"].pid) & ~allowed_bits == 0
    # Check this process too, because some tests run a node's network code in-process.
    assert capabilities("CapEff") & ~allowed_bits == 0


@linux_only("capabilities")
def test_capabilities_can_be_regained_after_dropping_them_twice() -> None:
    """Otherwise all later tests that need them would skip."""
    permitted = capabilities("CapPrm")
    drop_capabilities()
    with privileges():
        assert capabilities("CapEff") == permitted
