"""The monitoring tools can read the status of a `MemoryCluster`."""

from dkv import __version__
from dkv.testing import MemoryCluster
from dkv_services.admin.monitoring.rates import Sample, compute_rates
from dkv_services.dashboard.model import NodeModel


def test_dashboard_shows_a_healthy_node() -> None:
    with MemoryCluster() as cluster:
        status = cluster.client(timeout=30).status()
    node = NodeModel(cluster.endpoint, "")
    node.update_from_status(status, compute_rates(Sample(0, status), Sample(0, status)), now_ms=0)
    assert (node.role, node.version, node.problem) == ("leader", __version__, "")
