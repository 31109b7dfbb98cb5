"""What the gateway learns about the cluster's feature level."""

from dataclasses import replace

import pytest

from dkv._release import CURRENT_RELEASE
from dkv_actors.core.cluster.leader_notifier import LeaderNotifier
from dkv_actors.core.messages.address import GATEWAY
from tests.support.actors.raft_harness import CONFIG, N2, RaftHarness, sent_to


@pytest.mark.parametrize("is_caught_up", [False, True])
@pytest.mark.parametrize("is_upgrading", [False, True])
def test_level_is_stale_only_if_a_missing_entry_could_raise_it(
    is_upgrading: bool, is_caught_up: bool
) -> None:
    level = CURRENT_RELEASE.level - is_upgrading
    node = RaftHarness(1, config=replace(CONFIG, feature_level=level))
    node.receive(N2, node.append(prev=2, term=1, commit=2 if is_caught_up else 9))
    LeaderNotifier(node.raft, {}).update()
    (update,) = sent_to(GATEWAY, node.raft.take_outbox())
    assert update.is_level_stale == (is_upgrading and not is_caught_up)
