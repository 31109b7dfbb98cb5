"""Conformance cases for reloading credentials and keeping them secret (rules C130 to C134).

docs/protocol.md defines the rules.

The cases overwrite the client's credential files while it runs. They write either the `renewed`
credentials, which have a new certificate for the original key, or the `replaced` credentials, which
also have a new key.
"""

import base64
import tempfile
from pathlib import Path

from bindings.conformance.case import (
    client_case,
    expect,
    expect_ok,
    expect_rejected,
    is_held,
    on_first,
    reject,
)
from bindings.conformance.credentials import TestFiles, TestIdentity
from bindings.conformance.fake_node import FakeReply, ReceivedOp, build_error
from bindings.conformance.harness import Harness

_TIMEOUT_MS = 8_000
_TTL_MS = 9_000
_RELOAD_S = 5.5


class _Rotation:
    """Gives the client private copies of its files, which a test case can then replace."""

    def __init__(self, harness: Harness, *, bundle: bool = False) -> None:
        if harness.driver is not None:
            harness.kill_driver()
        self._harness = harness
        directory = Path(tempfile.mkdtemp(dir=harness.credentials.directory))
        files = TestFiles(directory / "trust", directory / "app.cert", directory / "app.key")
        self.paths = [directory / "app.dkvkey"] if bundle else list(files)
        harness.files = self.paths[0] if bundle else files
        harness.identify_clients()  # Lets the node check each connection's public key.
        self.write(harness.credentials.original)
        _put(harness, "with the original credentials")

    def write(self, identity: TestIdentity, trust_path: Path | None = None) -> None:
        """Overwrite the files whose content changes, in place, as `cp` does."""
        trust = (trust_path or self._harness.credentials.default_files.trust).read_bytes()
        contents = [trust, identity.certificate.text, identity.key_text]
        if len(self.paths) == 1:
            contents = [identity.certificate.text + identity.key_text + trust]
        for path, content in zip(self.paths, contents, strict=True):
            if not path.exists() or path.read_bytes() != content:
                path.touch(0o600)
                path.write_bytes(content)

    def require_certificate(self, identity: TestIdentity, code: str) -> None:
        """Make the node refuse every other certificate with `code`."""
        self._harness.nodes["n1"].require_certificate(identity.certificate, code)


def _put(harness: Harness, when: str) -> None:
    before = harness.store.revision
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"v", timeout_ms=_TIMEOUT_MS),
        f"a put request {when}",
    )
    expect(
        harness.store.revision == before + 1, f"a put request {when} was not executed exactly once"
    )


@client_case("C130")
def certificate_and_key_rotation(harness: Harness) -> None:
    """Check that the client picks up a renewed certificate, and later a new key."""
    _renew_and_replace(harness, _Rotation(harness))


@client_case("C130", bundle=True)
def bundle_rotation(harness: Harness) -> None:
    """Check that the client picks up a renewed certificate and a new key from its bundle."""
    _renew_and_replace(harness, _Rotation(harness, bundle=True))


def _renew_and_replace(harness: Harness, rotation: _Rotation) -> None:
    rotation.write(harness.credentials.renewed)
    rotation.require_certificate(harness.credentials.renewed, "certificate_expired")
    _put(harness, "after the old certificate expired")
    rotation.write(harness.credentials.replaced)
    rotation.require_certificate(harness.credentials.replaced, "denied")
    _put(harness, "after the old key was revoked")


@client_case("C130")
def trust_file_rotation(harness: Harness) -> None:
    """Check that the client reloads its trust file when the server key changes."""
    # The `two_servers` trust file lists both the current and the next server key.
    _Rotation(harness).write(harness.credentials.original, harness.credentials.two_servers.trust)
    harness.stop_node("n1")
    harness.start_node("n1", harness.credentials.next_server)
    _put(harness, "after the server key changed")


@client_case("C130", needs="watch")
def key_rotation_during_watch(harness: Harness) -> None:
    """Revoke the client's key during a long poll, which yields a per-operation error."""
    rotation = _Rotation(harness)

    def revoke(request: ReceivedOp) -> list[FakeReply]:
        rotation.write(harness.credentials.replaced)
        rotation.require_certificate(harness.credentials.replaced, "denied")
        harness.store.execute("put", b"w/a", b"")
        return [FakeReply((None,), (build_error("denied", op_index=request.op_index),))]

    harness.handler = on_first("watch", 1, revoke)
    call_id = harness.call("watch", prefix=b"w/", after=2, count=1)
    events = expect_ok(harness, call_id, "a watch during key rotation").get("events")
    # The driver reports each event as [key in hex, value in hex, revision].
    expect(
        events == [[b"w/a".hex(), "", 3]],
        f"expected one watch event for key w/a at revision 3, got {events}",
    )


@client_case("C130", needs="lock")
def key_rotation_while_holding_lock(harness: Harness) -> None:
    """Check that a lock's lease is renewed with the new credentials."""
    rotation = _Rotation(harness)
    expect_ok(
        harness,
        harness.call("lock", key=b"lock", ttl_ms=_TTL_MS, wait_ms=_TIMEOUT_MS),
        "a lock request",
    )
    accepted: list[str] = []
    harness.handler = lambda request: accepted.append(request.name)
    rotation.write(harness.credentials.replaced)
    rotation.require_certificate(harness.credentials.replaced, "certificate_expired")
    is_renewed = harness.wait_for(lambda: "lease_renew" in accepted, _TTL_MS / 1_000)
    expect(is_renewed, "the lock's lease was not renewed with the new credentials")
    expect(is_held(harness), "the client lost its lock during a certificate rotation")


@client_case("C134", needs="lock")
def authority_rotation_while_holding_lock(harness: Harness) -> None:
    """Check that the client moves to a new CA while the node still accepts the old one."""
    rotation = _Rotation(harness)
    call_id = harness.call("lock", key=b"lock", ttl_ms=_TTL_MS, wait_ms=_TIMEOUT_MS)
    expect_ok(harness, call_id, "a lock request")
    node = harness.nodes["n1"]
    node.certificate = None
    rotated = harness.credentials.rotated
    rotation.write(rotated, harness.credentials.two_servers.trust)

    def is_renewed_with_new_key() -> bool:
        keys = (node.client_keys[request.client] for request in harness.received("lease_renew"))
        return rotated.certificate.curve_key in keys

    expect(
        harness.wait_for(is_renewed_with_new_key, _RELOAD_S + _TTL_MS / 1_000),
        "the client did not switch to its new key while the old one was still accepted",
    )
    harness.stop_node("n1")
    harness.start_node("n1", harness.credentials.next_server)
    rotation.require_certificate(rotated, "certificate_refused")
    _put(harness, "after the old CA was retired")
    expect(is_held(harness), "the client lost its lock during a CA rotation")


@client_case("C134")
def server_key_is_no_longer_pinned(harness: Harness) -> None:
    """Check that the client closes an open connection whose server key it no longer trusts."""
    credentials = harness.credentials
    _Rotation(harness).write(credentials.original, credentials.next_server_only.trust)
    harness.run_for(_RELOAD_S)
    call_id = harness.call("get", key=b"k", timeout_ms=500)
    expect_rejected(harness, call_id, "a get request to a node with a retired key")


@client_case("C131")
def incomplete_files(harness: Harness) -> None:
    """Check that the client keeps its credentials while a file is truncated or missing."""
    _survive_incomplete_files(harness, _Rotation(harness))


@client_case("C131", bundle=True)
def incomplete_bundle(harness: Harness) -> None:
    """Check that the client keeps its credentials while the bundle is truncated or missing."""
    _survive_incomplete_files(harness, _Rotation(harness, bundle=True))


def _survive_incomplete_files(harness: Harness, rotation: _Rotation) -> None:
    def provoke_reload(state: str) -> None:
        harness.handler = on_first("get", 1, lambda _request: reject("denied"))
        harness.wait_for_outcome(harness.call("get", key=b"k"))
        # The denial has prompted the client to reload its files. Now make the node forget the
        # certificate at the next message, so that the client must show that it still has one.
        harness.nodes["n1"].forget_certificate_min_ops = 1
        _put(harness, f"while {state}")

    for path in rotation.paths:
        rotation.write(harness.credentials.replaced)
        path.write_bytes(path.read_bytes()[:-40])
        provoke_reload(f"{path.name} is half-written")
        path.unlink()
        provoke_reload(f"{path.name} is missing")
    rotation.require_certificate(harness.credentials.replaced, "certificate_expired")
    expect_rejected(
        harness, harness.call("get", key=b"k"), "a get request without valid credentials"
    )
    rotation.write(harness.credentials.replaced)
    _put(harness, "after the new credentials were fully written")


@client_case("C132", bundle=True)
def bundle_as_text(harness: Harness) -> None:
    """Check that the client accepts a bundle's contents instead of its path."""
    harness.kill_driver()
    harness.files = harness.credentials.bundle(harness.address("n1")).read_text().strip()
    harness.endpoints = []
    _put(harness, "with a bundle passed as a string instead of a path")


@client_case("C133", bundle=True)
def mangled_bundle(harness: Harness) -> None:
    """Check that the error for a wrongly encoded bundle does not leak the key."""
    text = harness.credentials.bundle(harness.address("n1")).read_text()
    encoded = base64.b64encode(text.encode()).decode()
    harness.kill_driver()
    harness.files = encoded
    _expect_error_without(harness, encoded[len(encoded) // 2 :][:24])
    harness.files = text.replace("\n", "\\n")
    _expect_error_without(harness, _key_line(harness))


@client_case("C133")
def key_text_instead_of_path(harness: Harness) -> None:
    """Check that a key passed by mistake as a file name is not quoted in the error."""
    key_line = _key_line(harness)
    for text in (harness.credentials.original.key_text.decode(), key_line):
        harness.files = harness.credentials.default_files._replace(key=Path(text))
        _expect_error_without(harness, str(Path(key_line)))


@client_case("C133")
def password_in_endpoint(harness: Harness) -> None:
    """Check that the error for an invalid endpoint does not leak a password."""
    for endpoint in ("app:swordfish", f"app:swordfish@{harness.address('n1')}"):
        harness.endpoints = [endpoint]
        _expect_error_without(harness, "swordfish")


def _key_line(harness: Harness) -> str:
    """Return the last line of secret data in the client's PEM key file."""
    return harness.credentials.original.key_text.decode().splitlines()[-2]


def _expect_error_without(harness: Harness, secret: str) -> None:
    error = expect_rejected(harness, harness.call("get", key=b"k", timeout_ms=500), "a get request")
    assert harness.driver is not None
    expect(
        secret not in f"{error}{harness.driver.stderr}",
        "the client leaked a secret key or password in an error message or on stderr",
    )
    harness.kill_driver()
