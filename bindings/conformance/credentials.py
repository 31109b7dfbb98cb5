"""Keys, certificates and trust files for the test cases, some of them invalid on purpose.

They are generated in a temporary directory for each run.
"""

import tempfile
from pathlib import Path
from typing import NamedTuple

from nacl.signing import SigningKey

from dkv._packing import pack
from dkv._security.certificate import NO_ROLE, Certificate
from dkv._security.identity import CURVE_KEY_KIND
from dkv._security.secrets import CurvePair
from dkv._security.trust_file import AuthorityCertificate
from dkv_services.certs.authority import Authority
from dkv_services.certs.writing import create_file, generate_curve_pair, write_secret

_VALIDITY_DAYS = 2
_EXPIRED_DAYS = -1


class TestFiles(NamedTuple):
    """The paths that a client under test is given."""

    trust: Path
    certificate: Path
    key: Path


class TestIdentity(NamedTuple):
    """A client's certificate, and the content of its key file."""

    certificate: Certificate
    key_text: bytes


class TestServer(NamedTuple):
    """A node's key pair, and the certificate that it presents, if any."""

    pair: CurvePair
    certificate: Certificate | None


class TestCredentials:
    """All credentials that the test cases use.

    Attributes:
        directory: Where the files are stored.
        server: What nodes use by default.
        next_server: A server with another key, certified by the next CA.
        expired_server: A server with the default key and an expired certificate.
        impostors: Servers with the default key but no certificate for it, by description.
        client: The client's initial certificate.
        original: The client's initial identity.
        renewed: An identity with a newer certificate for the same key.
        replaced: An identity with a new certificate and a new key.
        rotated: An identity with a new key, certified by the next CA.
        default_files: Valid files that trust only `server`.
        two_servers: Valid files that also trust the next CA and `next_server`.
        next_server_only: Like `two_servers`, but without the key of `server`.
        expired_pin: Valid files, in which the copy of the server certificate has expired.
        expired_next_authority: Like `two_servers`, but the next CA has expired.
        forged: Invalid files, in which another CA signed the server certificate.
        bad_signature: Invalid files, in which the CA's self-signature is wrong.
        wrong_role: Invalid files, in which the server certificate has the role "writer".
        expired_authority: Invalid files, in which the CA has expired.
        unknown_version: Invalid files, in which the client certificate has a future version.
        readable_key: Invalid files, in which other users can read the key.
    """

    def __init__(self, directory: Path, now_ms: int) -> None:
        self.directory = directory
        self._now_ms = now_ms
        self._signing_key = SigningKey.generate()
        self._ca = Authority(bytes(self._signing_key))
        self._next_ca = Authority(bytes(SigningKey.generate()))
        self.original = self._create_identity(self._ca, "app.key")
        self.client = self.original.certificate
        renewed = self._certify(self._ca, self.client.curve_key, NO_ROLE)
        self.renewed = self.original._replace(certificate=renewed)
        self.replaced = self._create_identity(self._ca, "replaced.key")
        self.rotated = self._create_identity(self._next_ca, "rotated.key")
        create_file(directory / "app.cert", self.client.text, 0o644)
        self._create_servers()
        self.unknown_version = self.default_files._replace(certificate=self._write_version_99())
        self.readable_key = self.default_files._replace(key=directory / "open.key")
        create_file(self.readable_key.key, self.original.key_text, 0o644)
        self.readable_key.key.chmod(0o644)  # Override the umask.

    def _create_servers(self) -> None:
        """Create the servers, and the trust files that list them."""
        pair = generate_curve_pair()
        next_pair = generate_curve_pair()
        expired = self._certify(self._ca, pair.public, "server", _EXPIRED_DAYS)
        old = self._certify(self._ca, pair.public, "server")
        new = self._certify(self._next_ca, next_pair.public, "server")
        forged = self._certify(Authority(bytes(SigningKey.generate())), pair.public, "server")
        writer = self._certify(self._ca, pair.public, "writer")
        self.server = TestServer(pair, old)
        self.next_server = TestServer(next_pair, new)
        self.expired_server = TestServer(pair, expired)
        self.impostors = {
            "no certificate": TestServer(pair, None),
            "a certificate of an unknown CA": TestServer(pair, forged),
            "a certificate for another key": TestServer(pair, new),
            "a client's certificate": TestServer(pair, writer),
        }
        ca = self._self_sign(self._ca, _VALIDITY_DAYS)
        next_ca = self._self_sign(self._next_ca, _VALIDITY_DAYS)
        ended = self._self_sign(self._ca, _EXPIRED_DAYS)
        next_ended = self._self_sign(self._next_ca, _EXPIRED_DAYS)
        unsigned = ca._replace(blob=bytes((ca.blob[0] ^ 1,)) + ca.blob[1:])
        self.default_files = self._write_trust("trust", (ca,), old)
        self.two_servers = self._write_trust("two", (next_ca, ca), old, new)
        self.next_server_only = self._write_trust("next", (next_ca, ca), new)
        self.expired_pin = self._write_trust("expired", (ca,), expired)
        self.expired_next_authority = self._write_trust("next-ended", (next_ended, ca), old, new)
        self.forged = self._write_trust("forged", (ca,), forged)
        self.bad_signature = self._write_trust("unsigned", (unsigned,), old)
        self.wrong_role = self._write_trust("misused", (ca,), writer)
        self.expired_authority = self._write_trust("ended", (ended,), old)

    def bundle(self, endpoints: str, mode: int = 0o600) -> Path:
        """Combine `default_files` and the endpoints into one bundle file, and return its path."""
        trust, certificate, key = (path.read_bytes() for path in self.default_files)
        header = (
            f"# Test bundle generated by the conformance kit\nendpoints: {endpoints}\n".encode()
        )
        path = Path(tempfile.mkdtemp(dir=self.directory), "app.dkvkey")
        create_file(path, header + certificate + key + trust, mode)
        path.chmod(mode)  # Override the umask.
        return path

    def _certify(
        self, authority: Authority, key: bytes, role: str, days: int = _VALIDITY_DAYS
    ) -> Certificate:
        self._now_ms += 1  # The time of issue is also the serial.
        name = "server" if role == "server" else "app"
        return authority.certify(name, key, role, self._now_ms, days)

    def _self_sign(self, authority: Authority, days: int) -> AuthorityCertificate:
        return authority.create_trust(self._now_ms // 1_000, days).authorities[0]

    def _create_identity(self, authority: Authority, file_name: str) -> TestIdentity:
        pair = generate_curve_pair()
        path = self.directory / file_name
        write_secret(path, CURVE_KEY_KIND, pair.secret, None)
        return TestIdentity(self._certify(authority, pair.public, NO_ROLE), path.read_bytes())

    def _write_trust(
        self, name: str, authorities: tuple[AuthorityCertificate, ...], *servers: Certificate
    ) -> TestFiles:
        trust = self._ca.create_trust(self._now_ms // 1_000, _VALIDITY_DAYS)
        trust = trust._replace(authorities=authorities, server_certificates=servers)
        directory = self.directory
        create_file(directory / name, trust.text, 0o644)
        return TestFiles(directory / name, directory / "app.cert", directory / "app.key")

    def _write_version_99(self) -> Path:
        client = self.client
        dates = client.not_before, client.not_after
        body = pack([99, client.name, client.curve_key, "writer", *dates, client.serial])
        blob = self._signing_key.sign(b"dkv certificate 2\0" + body).signature + body
        path = self.directory / "future.cert"
        create_file(path, client._replace(blob=blob).text, 0o644)
        return path
