"""Warnings about options that differ between members."""

from dkv_services.admin.monitoring.settings_drift import describe_drift
from dkv_services.dashboard.model import ClusterModel, NodeModel


def test_warning_groups_nodes_by_value_and_ignores_unreported_options() -> None:
    old = {"--quota": "0", "--txn-ops-max": "128"}
    assert describe_drift({"n3": old, "n2": {"--quota": "9"}, "n1": old}) == [
        "--quota differs between members (0 on n1, n3; 9 on n2); set one value on all"
    ]


def test_dashboard_compares_only_live_nodes() -> None:
    model = ClusterModel()
    for name, quota in (("n1", "0"), ("n2", "9")):
        model.nodes[name] = NodeModel(name, name, is_up=True, settings={"--quota": quota})
    assert all(node["warnings"] for node in model.summarize_nodes())
    model.nodes["n2"].is_up = False
    assert not any(node["warnings"] for node in model.summarize_nodes())
