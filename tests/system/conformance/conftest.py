"""Fixtures that provide raw protocol connections to a real cluster."""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from dkv._protocol.status import MemberList
from dkv._release import CURRENT_RELEASE
from dkv._security.identity import load_identity
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.cluster import Cluster
from tests.support.protocol.raw_client import RawClient, RawConnection
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


def _is_fully_upgraded(member_list: MemberList) -> bool:
    """Return whether the cluster has enabled all features of this release."""
    return member_list.feature_level == CURRENT_RELEASE.level and not member_list.change_pending


@pytest.fixture(scope="package")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RawClient]:
    """Connect to a follower with the writer role, after the first revision was compacted."""
    with Cluster(tmp_path_factory.mktemp("cluster"), size=3) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            kv.put(b"k", b"1")
            kv.compact(kv.put(b"k", b"2").mod_revision)
            wait_until(
                lambda: _is_fully_upgraded(fetch_member_list(kv)),
                "the feature level has risen",
            )
        follower = min(set(cluster.names) - {cluster.leader()})
        cluster.wait_serving(follower)  # This ensures that the follower has caught up.
        files = cluster.client_options("writer")
        identity = load_identity(files["cert"], files["key"], files["cacert"], int(time.time()))
        with closing(
            RawClient(cluster.endpoints(follower)[0], identity, WAIT_TIMEOUT_S)
        ) as raw_client:
            # Find out which of the trusted CurveZMQ server keys the node uses.
            raw_client.find_server_key()
            yield raw_client


@pytest.fixture
def connection(client: RawClient) -> Iterator[RawConnection]:
    with client.connect() as raw_connection:
        yield raw_connection
