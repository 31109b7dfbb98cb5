"""Conformance cases for authentication (C30 to C39, and C135) and shutdown (C80 and C81).

The rules are specified in docs/protocol.md.

The client under test runs inside a driver program, which gets its credentials and endpoints at
startup. To change them, a case kills the driver, and the next call starts a new one.
"""

import re
import select
import socket
from contextlib import suppress
from pathlib import Path

from bindings.conformance.case import (
    NO_REPLY,
    client_case,
    expect,
    expect_ok,
    expect_rejected,
    on_first,
)
from bindings.conformance.credentials import TestFiles, TestServer
from bindings.conformance.driver import ConformanceError
from bindings.conformance.harness import HOST, Harness

_LONG_TIMEOUT_MS = 8_000
_FAIL_FAST_S = 1.5
_HTTP_RESPONSE = b"HTTP/1.1 400 Bad Request\r\n\r\n"


@client_case("C30")
def reauthenticates_on_demand(harness: Harness) -> None:
    """Check that the client presents its certificate again after `certificate_required`."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    # The fake node forgets the client's certificate at the next message that has at least this many
    # operations.
    harness.nodes["n1"].forget_certificate_min_ops = 1
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"2"),
        "a put request that received a `certificate_required` error",
    )
    expect(
        len(harness.received("authenticate")) >= 2,
        "the client did not present its certificate again after a `certificate_required` error",
    )


@client_case("C30")
def reauthenticates_after_restart(harness: Harness) -> None:
    """Check that the client authenticates its new connection after the node has restarted."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    harness.stop_node("n1")
    harness.start_node("n1")
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"2", timeout_ms=_LONG_TIMEOUT_MS),
        "a put request",
    )


@client_case("C31")
def certificate_rejected(harness: Harness) -> None:
    """Check that calls fail quickly if the node rejects the certificate."""
    _expect_authentication_failure(harness, "certificate_refused")


@client_case("C31")
def key_revoked(harness: Harness) -> None:
    """Check that calls fail quickly if the client's key is revoked."""
    _expect_authentication_failure(harness, "denied")


def _expect_authentication_failure(harness: Harness, code: str) -> None:
    harness.nodes["n1"].certificate_error = code
    call_id = harness.call("put", key=b"k", value=b"v", timeout_ms=_LONG_TIMEOUT_MS)
    harness.wait_for(lambda: bool(harness.received("authenticate")), _LONG_TIMEOUT_MS / 1_000)
    harness.wait_for(lambda: call_id in harness.outcomes, _FAIL_FAST_S)
    count = len(harness.received("authenticate"))
    expect(
        count <= 20,
        f"the client presented a rejected certificate {count} times in "
        f"{_FAIL_FAST_S}s; it must wait between attempts",
    )
    expect(
        call_id in harness.outcomes,
        f"a put request was still pending {_FAIL_FAST_S}s after the node "
        "rejected the client's certificate",
    )
    error = expect_rejected(harness, call_id, "a put request")
    codes = (code, "certificate_required")
    expect(
        error.get("code") in codes,
        f"expected error code {code} or certificate_required, got {error.get('code')}",
    )


def _expect_credentials_rejected(
    harness: Harness, files: TestFiles | Path, description: str
) -> None:
    harness.files = files
    expect_rejected(harness, harness.call("get", key=b"k", timeout_ms=1_500), "a get request")
    expect(not harness.requests, f"the client sent requests despite {description}")


@client_case("C32")
def server_signed_by_other_authority(harness: Harness) -> None:
    """Check that the client verifies the signature of the server certificate."""
    _expect_credentials_rejected(harness, harness.credentials.forged, "a forged certificate")


@client_case("C32")
def authority_with_bad_signature(harness: Harness) -> None:
    """Check that the client verifies the CA's self-signature."""
    files = harness.credentials.bad_signature
    _expect_credentials_rejected(harness, files, "an invalid CA signature in the trust file")


@client_case("C32")
def server_certificate_with_wrong_role(harness: Harness) -> None:
    """Check that a client certificate is not accepted as a server certificate."""
    _expect_credentials_rejected(
        harness, harness.credentials.wrong_role, "a server certificate with the wrong role (writer)"
    )


@client_case("C33")
def expired_authority(harness: Harness) -> None:
    """Check that the client rejects an expired CA."""
    _expect_credentials_rejected(
        harness, harness.credentials.expired_authority, "an expired CA in the trust file"
    )


@client_case("C32")
def unknown_certificate_version(harness: Harness) -> None:
    """Check that the client rejects a version in which the fields may have other meanings."""
    files = harness.credentials.unknown_version
    _expect_credentials_rejected(harness, files, "a certificate of an unknown version")


@client_case("C32")
def server_presents_wrong_certificate(harness: Harness) -> None:
    """Check that having a pinned key is not enough."""
    harness.files = harness.credentials.two_servers
    for description, server in harness.credentials.impostors.items():
        _expect_server_rejected(harness, server, "certificate_refused", description)
        harness.kill_driver()


@client_case("C33")
def server_was_renewed(harness: Harness) -> None:
    """Check that a trust file outlives the server certificate that it contains."""
    harness.files = harness.credentials.expired_pin
    expect_ok(harness, harness.call("get", key=b"k", timeout_ms=_LONG_TIMEOUT_MS), "a get request")


@client_case("C33")
def server_expires_and_is_renewed(harness: Harness) -> None:
    """Check that the client verifies each new connection, and recovers without another."""
    expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    server = harness.credentials.expired_server
    _expect_server_rejected(harness, server, "certificate_expired", "an expired certificate")
    harness.nodes["n1"].server_certificate = harness.credentials.server.certificate
    harness.run_for(_FAIL_FAST_S)
    expect_ok(harness, harness.call("get", key=b"k"), "a get request after the renewal")


@client_case("C33")
def one_of_two_authorities_has_expired(harness: Harness) -> None:
    """Check that each certificate depends on the dates of its own CA."""
    harness.files = harness.credentials.expired_next_authority
    expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    server = harness.credentials.next_server
    _expect_server_rejected(harness, server, "certificate_expired", "an expired CA's certificate")


@client_case("C31", node_count=2)
def one_node_fails_authentication(harness: Harness) -> None:
    """Check that the client waits for n2, which takes two handshakes because of its older key."""
    harness.files = harness.credentials.two_servers
    harness.stop_node("n1")
    harness.start_node("n1", harness.credentials.next_server._replace(certificate=None))
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")


def _expect_server_rejected(
    harness: Harness, server: TestServer, code: str, description: str
) -> None:
    harness.stop_node("n1")
    harness.start_node("n1", server)
    messages = harness.nodes["n1"].messages
    count = len(messages)
    call_id = harness.call("get", key=b"k", timeout_ms=_LONG_TIMEOUT_MS)
    error = expect_rejected(harness, call_id, f"a get request to a node with {description}")
    expect(len(messages) == count, f"the client sent requests to a node with {description}")
    expect(error.get("code") == code, f"expected error code {code}, got {error.get('code')}")


@client_case("C34")
def fallback_to_older_server_key(harness: Harness) -> None:
    """Check that the client tries an older trusted key if the node does not use the newest."""
    harness.files = harness.credentials.two_servers
    expect_ok(harness, harness.call("get", key=b"k", timeout_ms=_LONG_TIMEOUT_MS), "a get request")


@client_case("C34")
def server_key_changes(harness: Harness) -> None:
    """Check that the client reconnects after the node switches to another trusted key."""
    harness.files = harness.credentials.two_servers
    harness.stop_node("n1")
    harness.start_node("n1", harness.credentials.next_server)
    expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    harness.stop_node("n1")
    harness.start_node("n1", harness.credentials.server)
    expect_ok(harness, harness.call("get", key=b"k", timeout_ms=_LONG_TIMEOUT_MS), "a get request")


@client_case("C35")
def reconnects_after_wrong_protocol(harness: Harness) -> None:
    """Let an HTTP server accept two connections on the port before the node starts there."""
    harness.stop_node("n1")
    harness.ports["n1"] = harness.reserve_port()
    harness.endpoints = [harness.address("n1")]
    http_server = socket.create_server((HOST, harness.ports["n1"]))
    http_server.setblocking(False)
    connections: list[socket.socket] = []

    def accept_two_connections() -> bool:
        with suppress(BlockingIOError):
            connections.append(http_server.accept()[0])
            connections[-1].sendall(_HTTP_RESPONSE)
        return len(connections) >= 2

    try:
        call_id = harness.call("get", key=b"k", timeout_ms=_LONG_TIMEOUT_MS)
        harness.wait_for(accept_two_connections, 2.0)
        harness.run_for(0.2)
    finally:
        for sock in (*connections, http_server):
            sock.close()
    harness.start_node("n1")
    expect_ok(harness, call_id, "a get request")


@client_case("C36")
def dead_server_and_wrong_key_are_distinguished(harness: Harness) -> None:
    """Check that a refused connection and a failed handshake produce different messages."""
    dead = harness.reserve_port()
    alive = harness.ports["n1"]
    harness.stop_node("n1")
    harness.start_node("n1", harness.credentials.next_server)
    wrong_key_message = _get_error_message(harness, f"{HOST}:{alive}")
    harness.kill_driver()
    message = _get_error_message(harness, f"{HOST}:{dead}")
    expect(
        message != wrong_key_message,
        "the client reports the same error for an unreachable server and "
        f"an untrusted server key: {message!r}",
    )
    expect(not harness.requests, "the client sent requests to a server with an untrusted key")


@client_case("C36")
def proxy_without_a_backend(harness: Harness) -> None:
    """Check that a handshake that was cut off is not blamed on the server key alone."""
    with socket.create_server((HOST, 0)) as proxy:
        proxy.setblocking(False)
        harness.endpoints = [f"{HOST}:{proxy.getsockname()[1]}"]
        call_id = harness.call("get", key=b"k", timeout_ms=2_000)

        def close_after_greeting() -> bool:
            with suppress(BlockingIOError, TimeoutError), proxy.accept()[0] as connection:
                connection.settimeout(_FAIL_FAST_S)
                connection.recv(1_024)
            return call_id in harness.outcomes

        harness.wait_for(close_after_greeting, _LONG_TIMEOUT_MS / 1_000)
    message = str(expect_rejected(harness, call_id, "a get request").get("message"))
    expect(
        "proxy" in message and "trust" in message,
        f"expected a message with the words 'proxy' and 'trust', got {message!r}",
    )


def _get_error_message(harness: Harness, address: str) -> str:
    """Return the error message of a `get` call, without digits such as ports and times."""
    harness.endpoints = [address]
    error = expect_rejected(
        harness, harness.call("get", key=b"k", timeout_ms=2_000), f"a get request sent to {address}"
    )
    message = str(error.get("message"))
    return re.sub(r"\d+", "", message)


@client_case("C37")
def world_readable_key(harness: Harness) -> None:
    """Check that the client rejects a key file that other users can read."""
    _expect_credentials_rejected(
        harness, harness.credentials.readable_key, "a world-readable key file"
    )


@client_case("C135")
def credentials_are_missing(harness: Harness) -> None:
    """Check that a secret which never reached the program does not turn encryption off."""
    files = _to_variables(harness.credentials.default_files)
    empty_file = harness.credentials.directory / "empty"
    empty_file.touch(0o600)
    _expect_no_connection(harness, {}, "no credentials")
    for value, problem in (("", "an empty string"), (str(empty_file), "an empty file")):
        _expect_no_connection(harness, dict.fromkeys(files, value), f"{problem} for each file")
        _expect_no_connection(harness, {"DKV_BUNDLE": value}, f"{problem} as a bundle")
    for missing in files:
        others = {name: path for name, path in files.items() if name != missing}
        _expect_no_connection(harness, others, f"no {missing}")


@client_case("C135")
def credentials_contradict_insecure(harness: Harness) -> None:
    """Check that the client does not guess which of the two its caller meant."""
    harness.start()
    if "insecure_option" in harness.capabilities.get("lacks", ()):
        return  # The library's interface rules this mistake out.
    harness.kill_driver()
    bundle = {"DKV_BUNDLE": str(harness.credentials.bundle(harness.address("n1")))}
    files = _to_variables(harness.credentials.default_files)
    for variables in (bundle, files, {"DKV_TRUST": files["DKV_TRUST"]}):
        description = f"both DKV_INSECURE and {', '.join(variables)}"
        _expect_no_connection(harness, {"DKV_INSECURE": "1", **variables}, description)


def _to_variables(files: TestFiles) -> dict[str, str]:
    return {f"DKV_{name.upper()}": str(path) for name, path in files._asdict().items()}


def _expect_no_connection(harness: Harness, variables: dict[str, str], description: str) -> None:
    with socket.create_server((HOST, 0)) as listener:
        harness.endpoints = [f"{HOST}:{listener.getsockname()[1]}"]
        harness.start(variables)
        call_id = harness.call("get", key=b"k", timeout_ms=1_500)
        expect_rejected(harness, call_id, f"a get request with {description}")
        harness.kill_driver()
        has_connected, _, _ = select.select([listener], [], [], 0)
        expect(not has_connected, f"the client connected despite {description}")


# -- bundles -------------------------------------------------------------------------------------
@client_case("C37", bundle=True)
def world_readable_bundle(harness: Harness) -> None:
    """Check that the client rejects a bundle that other users can read."""
    harness.kill_driver()
    bundle = harness.credentials.bundle(harness.address("n1"), 0o644)
    _expect_credentials_rejected(harness, bundle, "a world-readable bundle")


@client_case("C38", bundle=True)
def secret_key_is_never_sent(harness: Harness) -> None:
    """Check that the client presents only the certificate from its bundle."""
    harness.kill_driver()
    harness.files = harness.credentials.bundle(harness.address("n1"))
    call_id = harness.call("get", key=b"k")
    harness.wait_for_outcome(call_id)
    presented = b"".join(
        request.arguments["certificate"] for request in harness.received("authenticate")
    )
    expect(
        b"SECRET KEY-----" not in presented,
        "the client sent its secret key to the node along with its certificate",
    )
    expect_ok(harness, call_id, "a get request")


@client_case("C39", bundle=True)
def bundle_endpoints_are_the_default(harness: Harness) -> None:
    """Check that the bundle's endpoints are used unless the caller overrides them."""
    harness.kill_driver()
    dead = f"{HOST}:{harness.reserve_port()}"
    alive = harness.address("n1")
    harness.files = harness.credentials.bundle(f"{dead},{alive}")
    harness.endpoints = []
    expect_ok(harness, harness.call("get", key=b"k"), "a get request using the bundle's endpoints")
    harness.kill_driver()
    harness.files = harness.credentials.bundle(dead)
    harness.endpoints = [alive]
    expect_ok(harness, harness.call("get", key=b"k"), "a get request using the caller's endpoint")


# -- shutdown ------------------------------------------------------------------------------------
@client_case("C80")
def exits_while_cluster_is_down(harness: Harness) -> None:
    """Check that undeliverable messages do not prevent the client from exiting."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
    # Ignore the first 9 `get` requests, so that retries get no reply either.
    harness.handler = on_first("get", 9, lambda _request: NO_REPLY)
    call_id = harness.call("get", key=b"k", timeout_ms=600)
    harness.wait_for(lambda: bool(harness.received("get")), 2.0)
    harness.stop_node("n1")
    expect_rejected(harness, call_id, "a get request that received no reply")
    _expect_clean_exit(harness)


@client_case("C81")
def session_is_closed_on_exit(harness: Harness) -> None:
    """Check that the client closes its session instead of letting it expire."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
    _expect_clean_exit(harness)
    expect(harness.received("close_session"), "the client exited without closing its session")


def _expect_clean_exit(harness: Harness) -> None:
    code = harness.stop_driver()
    if code is None:
        raise ConformanceError("the driver did not exit within 2s after its stdin was closed")
    expect(code == 0, f"the driver exited with code {code}, expected 0")
