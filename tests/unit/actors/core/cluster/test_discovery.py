"""Decisions of a starting node that the simulated restores do not reach."""

import pytest

from dkv._ids import ClusterSeed
from dkv_actors.core.cluster.discovery import Adopt, JoinCluster, NodeInfo, Stage, Wait, decide

CONFIGURED = ClusterSeed(b"ca", "token", ("n1", "n2", "n3"))
RESTORED = CONFIGURED._replace(restore_id=b"a")
HOLDER = NodeInfo("n1", Stage.RESTORED, RESTORED)
SURVIVOR = NodeInfo("n3", Stage.BOOTSTRAPPED, CONFIGURED)


@pytest.mark.parametrize(
    ("name", "seed", "reason"),
    [
        ("n2", CONFIGURED._replace(trust_domain=b"other"), "different CA"),
        ("n2", CONFIGURED._replace(token="other"), "different --initial-cluster-token"),
        ("n2", CONFIGURED._replace(names=("n1", "n2")), "different --initial-cluster than"),
        ("n4", CONFIGURED, "not serving yet"),
    ],
)
def test_offer_must_match_the_options(name: str, seed: ClusterSeed, reason: str) -> None:
    decision = decide(NodeInfo(name, Stage.EMPTY, seed), [HOLDER], is_joining=True)
    assert isinstance(decision, Wait)
    assert reason in decision.reason


@pytest.mark.parametrize("is_joining", [False, True])
def test_order_of_members_does_not_matter(is_joining: bool) -> None:
    me = NodeInfo("n2", Stage.EMPTY, CONFIGURED._replace(names=("n3", "n2", "n1")))
    assert isinstance(decide(me, [HOLDER], is_joining=is_joining), Adopt)


@pytest.mark.parametrize("stage", [Stage.EMPTY, Stage.UNFINISHED])
def test_running_cluster_wins_over_an_offer(stage: Stage) -> None:
    me = NodeInfo("n2", stage, CONFIGURED)
    assert isinstance(decide(me, [HOLDER, SURVIVOR], is_joining=True), JoinCluster)


def test_restored_member_joins_survivors_only_when_invited() -> None:
    assert isinstance(decide(HOLDER, [SURVIVOR], is_joining=False), Wait)
    assert isinstance(
        decide(HOLDER, [SURVIVOR._replace(invited=("n1",))], is_joining=False), JoinCluster
    )
