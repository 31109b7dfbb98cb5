"""Test cases about reloading credentials and keeping them secret (rules C130 to C133)."""

import base64
import tempfile
from pathlib import Path

from dkv.conformance.case import client_case, done, expect, first, is_held, refuse, rejected
from dkv.conformance.credentials import TestFiles, TestIdentity
from dkv.conformance.fake_node import FakeReply, Seen, refusal
from dkv.conformance.harness import Harness

_TIMEOUT_MS = 8_000
_TTL_MS = 9_000


class _Rotation:
    """Gives the client private copies of its files, which a test case can then replace."""

    def __init__(self, harness: Harness, *, bundle: bool = False) -> None:
        if harness.driver is not None:
            harness.dismiss()
        self._harness = harness
        directory = Path(tempfile.mkdtemp(dir=harness.credentials.directory))
        files = TestFiles(directory / "trust", directory / "app.cert", directory / "app.key")
        self.paths = [directory / "app.dkvkey"] if bundle else list(files)
        harness.files = self.paths[0] if bundle else files
        harness.identify_clients()
        self.write(harness.credentials.original)
        _put(harness, "with the original credentials")

    def write(self, identity: TestIdentity, trust_path: Path | None = None) -> None:
        """Overwrite the files whose content changes, in place, as `cp` does."""
        trust = (trust_path or self._harness.credentials.plain.trust).read_bytes()
        contents = [trust, identity.certificate.text, identity.key_text]
        if len(self.paths) == 1:
            contents = [identity.certificate.text + identity.key_text + trust]
        for path, content in zip(self.paths, contents, strict=True):
            if not path.exists() or path.read_bytes() != content:
                path.touch(0o600)
                path.write_bytes(content)

    def require(self, identity: TestIdentity, code: str) -> None:
        """Make the node refuse every other certificate with `code`."""
        self._harness.nodes["n1"].require(identity.certificate, code)


def _put(harness: Harness, when: str) -> None:
    before = harness.store.revision
    done(
        harness, harness.call("put", key=b"k", value=b"v", timeout_ms=_TIMEOUT_MS), f"a put {when}"
    )
    expect(harness.store.revision == before + 1, f"a put {when} was not executed exactly once")


@client_case("C130")
def a_renewed_certificate_and_then_a_new_key(harness: Harness) -> None:
    _renew_and_replace(harness, _Rotation(harness))


@client_case("C130", bundle=True)
def a_renewed_bundle_and_then_a_new_key(harness: Harness) -> None:
    _renew_and_replace(harness, _Rotation(harness, bundle=True))


def _renew_and_replace(harness: Harness, rotation: _Rotation) -> None:
    rotation.write(harness.credentials.renewed)
    rotation.require(harness.credentials.renewed, "certificate_expired")
    _put(harness, "after the old certificate expired")
    rotation.write(harness.credentials.replaced)
    rotation.require(harness.credentials.replaced, "denied")
    _put(harness, "after the old key was revoked")


@client_case("C130")
def a_trust_file_with_a_new_server_key(harness: Harness) -> None:
    _Rotation(harness).write(harness.credentials.original, harness.credentials.two.trust)
    harness.shut("n1")
    harness.listen("n1", harness.credentials.new)
    _put(harness, "after the server key changed")


@client_case("C130", needs="watch")
def a_watch_whose_key_is_replaced(harness: Harness) -> None:
    """The old key is revoked while a poll waits, so the error is that of the one operation."""
    rotation = _Rotation(harness)

    def revoke(seen: Seen) -> list[FakeReply]:
        rotation.write(harness.credentials.replaced)
        rotation.require(harness.credentials.replaced, "denied")
        harness.store.execute("put", b"w/a", b"")
        return [FakeReply((None,), (refusal("denied", place=seen.place),))]

    harness.react = first("watch", 1, revoke)
    number = harness.call("watch", prefix=b"w/", after=1, count=1)
    events = done(harness, number, "a watch during a key change").get("events")
    expect(events == [[b"w/a".hex(), "", 2]], f"the watch reported {events}")


@client_case("C130", needs="lock")
def a_lock_whose_key_is_replaced(harness: Harness) -> None:
    rotation = _Rotation(harness)
    done(harness, harness.call("lock", key=b"lock", ttl_ms=_TTL_MS, wait_ms=_TIMEOUT_MS), "a lock")
    accepted: list[str] = []
    harness.react = lambda seen: accepted.append(seen.name)
    rotation.write(harness.credentials.replaced)
    rotation.require(harness.credentials.replaced, "certificate_expired")
    is_renewed = harness.run(lambda: "renew" in accepted, _TTL_MS / 1_000)
    expect(is_renewed, "the lock's lease was not renewed with the new credentials")
    expect(is_held(harness), "the lock was lost although its credentials were replaced in time")


@client_case("C131")
def files_that_are_incomplete(harness: Harness) -> None:
    _survive_incomplete_files(harness, _Rotation(harness))


@client_case("C131", bundle=True)
def a_bundle_that_is_incomplete(harness: Harness) -> None:
    _survive_incomplete_files(harness, _Rotation(harness, bundle=True))


def _survive_incomplete_files(harness: Harness, rotation: _Rotation) -> None:
    def provoke_reload(state: str) -> None:
        harness.react = first("get", 1, lambda _seen: refuse("denied"))
        harness.answer(harness.call("get", key=b"k"))
        harness.nodes["n1"].forgets = 1
        _put(harness, f"while {state}")

    for path in rotation.paths:
        rotation.write(harness.credentials.replaced)
        path.write_bytes(path.read_bytes()[:-40])
        provoke_reload(f"{path.name} is half-written")
        path.unlink()
        provoke_reload(f"{path.name} is missing")
    rotation.require(harness.credentials.replaced, "certificate_expired")
    rejected(harness, harness.call("get", key=b"k"), "a get without valid credentials")
    rotation.write(harness.credentials.replaced)
    _put(harness, "after the files were completed")


@client_case("C132", bundle=True)
def a_bundle_as_text(harness: Harness) -> None:
    harness.dismiss()
    harness.files = harness.credentials.bundle(harness.address("n1")).read_text().strip()
    harness.endpoints = []
    _put(harness, "with a bundle that was given as text")


@client_case("C133", bundle=True)
def a_mangled_bundle(harness: Harness) -> None:
    text = harness.credentials.bundle(harness.address("n1")).read_text()
    encoded = base64.b64encode(text.encode()).decode()
    harness.dismiss()
    harness.files = encoded
    _expect_error_without(harness, encoded[len(encoded) // 2 :][:24])
    harness.files = text.replace("\n", "\\n")
    _expect_error_without(harness, _key_line(harness))


@client_case("C133")
def a_key_instead_of_its_path(harness: Harness) -> None:
    key_line = _key_line(harness)
    for text in (harness.credentials.original.key_text.decode(), key_line):
        harness.files = harness.credentials.plain._replace(key=Path(text))
        _expect_error_without(harness, str(Path(key_line)))


@client_case("C133")
def a_password_in_an_endpoint(harness: Harness) -> None:
    for endpoint in ("app:swordfish", f"app:swordfish@{harness.address('n1')}"):
        harness.endpoints = [endpoint]
        _expect_error_without(harness, "swordfish")


def _key_line(harness: Harness) -> str:
    return harness.credentials.original.key_text.decode().splitlines()[-2]


def _expect_error_without(harness: Harness, secret: str) -> None:
    error = rejected(harness, harness.call("get", key=b"k", timeout_ms=500), "a get")
    assert harness.driver is not None
    expect(secret not in f"{error}{harness.driver.stderr}", "an error message contains the secret")
    harness.dismiss()
