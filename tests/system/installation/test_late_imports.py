"""A running node imports nothing, because an upgrade or a lack of descriptors could break that."""

from pathlib import Path

from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import http_get

# Every process of the node appends the names of its imports to one file.
SITE_CUSTOMIZE = """
import sys
log = open(__file__ + ".log", "a", buffering=1)
sys.addaudithook(lambda event, args: event == "import" and print(args[0], file=log))
"""


def test_node_and_its_etcd_port_import_only_while_they_start(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
    with Cluster(tmp_path, 1, etcd="https", metrics=True) as cluster:
        cluster.nodes["n1"].wrapper = ["env", f"PYTHONPATH={tmp_path}"]
        cluster.serve()
        imports = (tmp_path / "sitecustomize.py.log").read_text()
        assert "dkv_services.etcd.dispatcher" in imports
        with cluster.client() as kv:
            kv.put("large", bytes(2**20 - 1_000))
            assert kv.get("large")
        assert http_get("127.0.0.1", cluster.nodes["n1"].metrics_port, "/metrics").body
        cluster.ctl("access user add ada --role writer --password", "sesame\n")
        assert cluster.etcd.log_in("ada")
        with cluster.etcd.tls_grpc(cluster.etcd.certify("ada")) as etcd:
            etcd("KV.Put", key=b"a")
        assert cluster.stop() == {"n1": 0}
    assert (tmp_path / "sitecustomize.py.log").read_text().removeprefix(imports) == ""
