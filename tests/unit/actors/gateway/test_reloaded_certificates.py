"""What the gateway does when the node or a client has reloaded its certificates."""

from dkv_actors.core.messages.messages import CertificatesLoaded, CloseConnections
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL
from tests.support.actors.gateway_harness import GatewayHarness


def test_only_clients_of_retired_ca_are_disconnected() -> None:
    harness = GatewayHarness(secure=True)
    names = ("old", "new", ETCD_PORT_PRINCIPAL.name)
    for name in names:
        harness.authenticate(name, "admin", name)
    harness.handle(CertificatesLoaded(client_authorities=(b"CA of new",)))
    assert harness.actor_messages == [CloseConnections(frozenset({"old"}))]
    for name in names:
        harness.send(("members",), user=name)
    assert harness.codes() == ["certificate_required", "ok", "ok"]


def test_reply_to_authenticate_has_current_server_certificate() -> None:
    harness = GatewayHarness(secure=True)
    for text in (b"first certificate", b"renewed certificate"):
        harness.handle(CertificatesLoaded(server=text))
        harness.authenticate("app", "reader", "key")
        _client, frame = harness.frames[-1]
        assert text in frame


def test_renewed_certificate_of_an_authenticated_key_is_reported() -> None:
    harness = GatewayHarness(secure=True)
    harness.authenticate("app", "reader", "key")
    harness.send(("authenticate", b"renewed"), user="key", client=b"c2")
    harness.send(("authenticate", b"app:reader:key"), user="another key", client=b"c3")
    assert harness.codes() == ["ok", "certificate_refused"]
    assert [(msg.client, msg.certificate) for msg in harness.presented] == [
        (b"c1", b"app:reader:key"),
        (b"c2", b"renewed"),
    ]
