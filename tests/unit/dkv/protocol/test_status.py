"""The results of `status` and `member_list` can be read across releases."""

from dkv._protocol.status import MemberList, MemberReport, NodeStatus, ProcessStatus


def test_unknown_fields_are_ignored_and_missing_fields_get_defaults() -> None:
    status = NodeStatus.from_wire({"node": {"name": "n1", "novel": 1}, "novel": {}})
    assert status == NodeStatus(node=ProcessStatus(name="n1"))
    member_list = MemberList.from_wire({"members": ({"name": "n1", "novel": 1},), "novel": 2})
    assert member_list == MemberList(members=[MemberReport("n1")])
