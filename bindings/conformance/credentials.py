"""Keys, certificates and trust files for the test cases, some of them invalid on purpose.

They are generated in a temporary directory for each run. A trust file holds the certificate
authority (CA) and the server certificates.
"""

import tempfile
from pathlib import Path
from typing import NamedTuple

from dkv.security.certificate import Certificate
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.authority import Authority, create_authority
from dkv.security.issuing.writing import create_file, generate_curve_pair, write_secret
from dkv.security.secrets import CurvePair
from dkv.security.trust_file import Trust

_VALIDITY_DAYS = 2


class TestFiles(NamedTuple):
    """The paths that a client under test is given."""

    trust: Path
    certificate: Path
    key: Path


class TestIdentity(NamedTuple):
    """A client's certificate, and the content of its key file."""

    certificate: Certificate
    key_text: bytes


class TestCredentials:
    """All credentials that the test cases use.

    Attributes:
        directory: Where the files are stored.
        server_key: The key pair that nodes use by default.
        next_server_key: A key pair with a newer certificate.
        expired_server_key: A key pair whose certificate is the newest, but has expired.
        client: The client's initial certificate.
        original: The client's initial identity.
        renewed: An identity with a newer certificate for the same key.
        replaced: An identity with a new certificate and a new key.
        default_files: Valid files that trust only `server_key`.
        two_servers: Valid files that also trust `next_server_key`.
        expired_server: Valid files that also list `expired_server_key`.
        forged: Invalid files, in which another CA signed the server certificate.
        bad_signature: Invalid files, in which the CA's self-signature is wrong.
        wrong_role: Invalid files, in which the server certificate has the role "writer".
        expired_authority: Invalid files, in which the CA has expired.
        readable_key: Invalid files, in which other users can read the key.
    """

    def __init__(self, directory: Path, now_ms: int) -> None:
        self.directory = directory
        authority = create_authority(directory / "authority.key", None)
        base_trust = authority.create_trust(now_ms // 1_000, _VALIDITY_DAYS)
        self.server_key = generate_curve_pair()
        self.next_server_key = generate_curve_pair()
        self.expired_server_key = generate_curve_pair()
        old = _issue_server_certificate(authority, self.server_key, now_ms)
        new = _issue_server_certificate(authority, self.next_server_key, now_ms + 1_000)
        # The arguments are name, key, role, time of issue and lifetime in days (-1: expired).
        expired = authority.certify(
            "server", self.expired_server_key.public, "server", now_ms + 2_000, -1
        )
        client = generate_curve_pair()
        self.client = authority.certify("app", client.public, "writer", now_ms, _VALIDITY_DAYS)
        key = directory / "app.key"
        certificate = directory / "app.cert"
        write_secret(key, CURVE_KEY_KIND, client.secret, None)
        create_file(certificate, self.client.text, 0o644)
        self.original = TestIdentity(self.client, key.read_bytes())
        renewed = authority.certify("app", client.public, "writer", now_ms + 1, _VALIDITY_DAYS)
        self.renewed = self.original._replace(certificate=renewed)
        new_pair = generate_curve_pair()
        write_secret(directory / "new.key", CURVE_KEY_KIND, new_pair.secret, None)
        replaced = authority.certify("app", new_pair.public, "writer", now_ms + 2, _VALIDITY_DAYS)
        self.replaced = TestIdentity(replaced, (directory / "new.key").read_bytes())
        self.default_files = TestFiles(
            self._write_trust("trust", base_trust, old), certificate, key
        )
        self.two_servers = self.default_files._replace(
            trust=self._write_trust("two", base_trust, old, new)
        )
        self.expired_server = self.default_files._replace(
            trust=self._write_trust("expired", base_trust, old, expired)
        )
        self.forged = self.default_files._replace(trust=self._write_forged_trust(authority, now_ms))
        # Flip one bit of the CA's self-signed record.
        blob = bytes((base_trust.blob[0] ^ 1,)) + base_trust.blob[1:]
        unsigned = self._write_trust("unsigned", base_trust._replace(blob=blob), old)
        self.bad_signature = self.default_files._replace(trust=unsigned)
        writer = authority.certify(
            "server", self.server_key.public, "writer", now_ms, _VALIDITY_DAYS
        )
        self.wrong_role = self.default_files._replace(
            trust=self._write_trust("misused", base_trust, writer)
        )
        expired_trust = self._write_trust("ended", authority.create_trust(now_ms // 1_000, -1), old)
        self.expired_authority = self.default_files._replace(trust=expired_trust)
        self.readable_key = self.default_files._replace(key=directory / "open.key")
        create_file(self.readable_key.key, key.read_bytes(), 0o644)
        self.readable_key.key.chmod(0o644)  # Override the umask.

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

    def _write_trust(self, name: str, base_trust: Trust, *servers: Certificate) -> Path:
        path = self.directory / name
        create_file(path, base_trust._replace(server_certificates=servers).text, 0o644)
        return path

    def _write_forged_trust(self, authority: Authority, now_ms: int) -> Path:
        """Return a trust file whose server key is right, but signed by another authority."""
        other = create_authority(self.directory / "other.key", None)
        forged = _issue_server_certificate(other, self.server_key, now_ms)
        return self._write_trust(
            "forged", authority.create_trust(now_ms // 1_000, _VALIDITY_DAYS), forged
        )


def _issue_server_certificate(authority: Authority, pair: CurvePair, now_ms: int) -> Certificate:
    return authority.certify("server", pair.public, "server", now_ms, _VALIDITY_DAYS)
