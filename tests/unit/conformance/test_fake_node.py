"""Tests of the fake node that the conformance kit runs clients against.

The node records each broken rule in `violations`.
"""

import pytest

from bindings.conformance.fake_node import FakeNode
from bindings.conformance.fake_store import FakeStore
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation


@pytest.mark.parametrize("serializable", [False, True])
@pytest.mark.parametrize("members_first", [False, True])
def test_get_and_members_receive_separate_replies(serializable: bool, members_first: bool) -> None:
    node = FakeNode("n1", FakeStore(), certificate=None, handler=lambda _: None, members=dict)
    get = operation("get", key=b"k", serializable=serializable)
    members = operation("members")
    frame = pack_message(1, (members, get) if members_first else (get, members))

    replies = node.receive(b"client", (frame,), now_s=0.0, arrival_order=1)

    assert not node.violations
    assert len(replies) == 2
