"""Real followers distinguish a leader that has exited from one whose connections were reset."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.processes.network import reset_connections
from tests.support.waiting import wait_until

HOUR_MS = "3600000"
FOLLOWERS = ("n2", "n3")


@pytest.fixture(
    params=[True, pytest.param(False, marks=pytest.mark.nightly)], ids=["secure", "insecure"]
)
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """A cluster that n1 leads, and in which no follower's election timeout expires."""
    with Cluster(tmp_path, secure=request.param) as cluster:
        cluster.start(*FOLLOWERS, election_timeout_ms=HOUR_MS)
        cluster.start("n1", election_timeout_ms="2000")  # It has 4 s to reconnect after a reset.
        cluster.wait_serving()
        yield cluster


def count_leader_disconnects(cluster: Cluster, name: str) -> int:
    with cluster.client(name) as kv:
        return int(kv.status().consensus.counters.get("leader_disconnects", 0))


def election_causes(cluster: Cluster) -> list[str]:
    return [message for name in FOLLOWERS for message in cluster.log_messages(name, "election")]


def test_killed_leader_is_replaced_without_election_timeout(cluster: Cluster) -> None:
    cluster.kill("n1")
    cluster.wait_serving(*FOLLOWERS)
    wait_until(lambda: any("n1" in cause for cause in election_causes(cluster)), "n1 is named")


def test_resetting_all_connections_does_not_depose_leader(cluster: Cluster) -> None:
    if skip_reason := sandbox_skip_reason():
        pytest.skip(skip_reason)
    for resets in range(1, 4):
        reset_connections([node.peer_port for node in cluster.nodes.values()])
        wait_until(
            lambda resets=resets: all(
                count_leader_disconnects(cluster, name) >= resets for name in FOLLOWERS
            ),
            "the followers notice the reset",
        )
        cluster.wait_serving()
    assert cluster.leader() == "n1"
    assert not election_causes(cluster)


@pytest.mark.nightly
def test_sync_client_tells_its_background_thread_of_a_new_leader(cluster: Cluster) -> None:
    """The thread's watches would otherwise wait for a frozen leader's connection to time out."""
    with cluster.client() as kv:
        kv.watch("k").close()
        nodes = kv._background.kv._engine.retries.nodes
        wait_until(lambda: kv.put("k", "") and nodes.leader == "n1", "the thread knows the leader")
        cluster.kill("n1")
        wait_until(
            lambda: kv.put("k", "") and nodes.leader in FOLLOWERS, "the thread knows the successor"
        )
