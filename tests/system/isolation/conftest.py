"""Each flood gets a new node, so that it inherits neither a backlog nor a peak of memory use."""

import pytest

from dkv_actors.runtime.net.descriptors import raise_open_file_limit
from tests.support.processes.cluster import Cluster, StartCluster
from tests.system.isolation.harness import (
    ATTACKER,
    ATTACKER_PREFIX,
    TIMEOUT_S,
    VICTIM,
    VICTIM_PREFIX,
)


@pytest.fixture
def node(start_cluster: StartCluster) -> Cluster:
    """A node with two users, who each have a prefix and certificates for both protocols."""
    raise_open_file_limit()
    node = start_cluster(1, etcd="https", metrics=True)
    node.wait_timeout_s = TIMEOUT_S
    with node.client() as admin:
        for name, prefix in ((ATTACKER, ATTACKER_PREFIX), (VICTIM, VICTIM_PREFIX)):
            admin.access.grant(name, write=[prefix])
            node.issue(name, "client")
            node.etcd.certify(name)
    return node
