"""When the leader answers an admin request."""

from unittest.mock import Mock, patch

from dkv._errors import Code
from dkv_actors.core.cluster.admin import Admin
from dkv_actors.core.cluster.admin_requests import AdminRequest, pack_request
from dkv_actors.core.messages.address import GATEWAY
from dkv_actors.core.messages.messages import AdminCall
from tests.support.actors.raft_harness import N1, RaftHarness, sent_to


def test_new_leader_lists_members_only_once_it_has_committed_an_entry() -> None:
    """Until then, it may not know that its predecessor has committed a membership change."""
    node = RaftHarness(1)
    node.become_leader()

    def request_members() -> int:
        request = pack_request(AdminRequest("member_list", {}, "anna"))
        with patch("dkv_actors.core.cluster.admin.list_members", return_value={}):
            Admin(node.raft, Mock(), Mock()).handle_call(N1, AdminCall(7, 1_000, 0, request))
        (response,) = sent_to(GATEWAY, node.raft.take_outbox())
        return response.code

    assert request_members() == Code.NOT_LEADER
    node.raft.commit_index = node.raft.role.first_index
    assert request_members() == Code.OK
