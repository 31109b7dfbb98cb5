"""The node's side of the etcd port, whose own process is `dkv_services.etcd`.

The node supervises that process. Both report the metrics, probes and version that etcd's tools
expect.
"""
