"""An in-memory cluster for testing programs that use dkv (docs/testing.md).

    with MemoryCluster() as cluster:
        kv = cluster.client()
        kv.put("session", "anna", ttl=30)
        cluster.advance(30)
        assert kv.get("session") is None

It runs a real node's request handling and state machine, without Raft or a disk. That is why this
package imports `dkv_actors`, which implements the server.
"""

from dkv.testing._cluster import MemoryCluster

__all__ = ["MemoryCluster"]
