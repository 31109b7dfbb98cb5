"""The operations that the gateway serves itself."""

import pytest

from dkv._limits import INT_MAX
from dkv._packing import pack
from dkv._protocol import ops
from dkv._protocol.schema import BuiltInRole
from dkv._protocol.status import NodeStatus
from dkv_actors.core.messages.address import Instant, Local
from dkv_actors.core.messages.messages import (
    AccessChanged,
    CollectStatus,
    StatusCollected,
    TailQuery,
    TailResponse,
)
from dkv_actors.core.principal import Principal
from tests.support.actors.gateway_harness import AutoReadHarness, GatewayHarness
from tests.support.protocol.access import build_access


@pytest.mark.parametrize(("revoked_name", "code"), [("anna", "denied"), ("bob", "ok")])
def test_tail_is_authorized_again_when_the_status_arrives(revoked_name: str, code: str) -> None:
    harness = AutoReadHarness(secure=True)
    harness.authenticate("anna", "admin", "key")
    harness.send(ops.Tail().to_wire(), user="key")
    assert isinstance(harness.actor_messages.pop(), TailQuery)
    # The harness would supply the status at once.
    now = Instant(harness.now_us, harness.wall_ms)
    outbox = harness.gateway.handle([TailResponse(pack(()), 1, 1, 1)], now)
    assert outbox == [(Local.EVENT_LOOP, CollectStatus())]

    access = build_access(ops.AccessRevoke(revoked_name, INT_MAX - 1, INT_MAX).to_wire())
    harness.handle(AccessChanged(access.pack()), StatusCollected(NodeStatus()))
    assert harness.codes() == [code]


@pytest.mark.parametrize("is_node", [False, True])
def test_only_the_certificates_of_clients_are_reported(is_node: bool) -> None:
    principal = Principal("n4", BuiltInRole.NONE, not_after=INT_MAX, is_node=is_node)
    harness = GatewayHarness(secure=True)
    harness.admission._verify = lambda _text, _user, _wall_s: principal
    harness.authenticate("n4", "any", "key")
    assert len(harness.presented) == (0 if is_node else 1)
