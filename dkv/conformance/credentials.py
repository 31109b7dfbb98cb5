"""Keys, certificates and trust files for the test cases, some of them invalid on purpose.

They are created anew for each run of the kit, in a folder that is deleted afterwards.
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
    """The servers' key pair is `server_key`. Of the trust files, `plain` names only `server_key`. `two_servers` also
    names `next_server_key`, with a higher serial. `expired_server` also names `expired_server_key`, the newest of all, whose
    certificate has expired. `readable_key` is `plain` with a key file that other users can read.

    The others name `server_key`, and must be refused: `forged`, because another authority signed it;
    `bad_signature`, because the authority's own signature is wrong; `wrong_role`, because the certificate
    is that of a writer; `expired_authority`, because the authority's time is over.

    The client's identity is `original`. `renewed` has a newer certificate for the same key, and
    `replaced` has a new key as well."""

    def __init__(self, directory: Path, now_ms: int) -> None:
        self.directory = directory
        authority = create_authority(directory / "authority.key", None)
        base_trust = authority.create_trust(now_ms // 1_000, _VALIDITY_DAYS)
        self.server_key = generate_curve_pair()
        self.next_server_key = generate_curve_pair()
        self.expired_server_key = generate_curve_pair()
        old = _issue_server_certificate(authority, self.server_key, now_ms)
        new = _issue_server_certificate(authority, self.next_server_key, now_ms + 1_000)
        expired = authority.certify("server", self.expired_server_key.public, "server", now_ms + 2_000, -1)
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
        self.plain = TestFiles(self._write_trust("trust", base_trust, old), certificate, key)
        self.two_servers = self.plain._replace(trust=self._write_trust("two", base_trust, old, new))
        self.expired_server = self.plain._replace(trust=self._write_trust("expired", base_trust, old, expired))
        self.forged = self.plain._replace(trust=self._write_forged_trust(authority, now_ms))
        blob = bytes((base_trust.blob[0] ^ 1,)) + base_trust.blob[1:]
        unsigned = self._write_trust("unsigned", base_trust._replace(blob=blob), old)
        self.bad_signature = self.plain._replace(trust=unsigned)
        writer = authority.certify("server", self.server_key.public, "writer", now_ms, _VALIDITY_DAYS)
        self.wrong_role = self.plain._replace(trust=self._write_trust("misused", base_trust, writer))
        expired_trust = self._write_trust("ended", authority.create_trust(now_ms // 1_000, -1), old)
        self.expired_authority = self.plain._replace(trust=expired_trust)
        self.readable_key = self.plain._replace(key=directory / "open.key")
        create_file(self.readable_key.key, key.read_bytes(), 0o644)
        self.readable_key.key.chmod(0o644)  # whatever the umask says

    def bundle(self, endpoints: str, mode: int = 0o600) -> Path:
        """Write the files of `plain` and these endpoints as a bundle, and return its path."""
        trust, certificate, key = (path.read_bytes() for path in self.plain)
        header = f"# a bundle of the conformance kit\nendpoints: {endpoints}\n".encode()
        path = Path(tempfile.mkdtemp(dir=self.directory), "app.dkvkey")
        create_file(path, header + certificate + key + trust, mode)
        path.chmod(mode)  # whatever the umask says
        return path

    def _write_trust(self, name: str, base_trust: Trust, *servers: Certificate) -> Path:
        path = self.directory / name
        create_file(path, base_trust._replace(server_certificates=servers).text, 0o644)
        return path

    def _write_forged_trust(self, authority: Authority, now_ms: int) -> Path:
        """Return a trust file whose server key is right, but signed by another authority."""
        other = create_authority(self.directory / "other.key", None)
        forged = _issue_server_certificate(other, self.server_key, now_ms)
        return self._write_trust("forged", authority.create_trust(now_ms // 1_000, _VALIDITY_DAYS), forged)


def _issue_server_certificate(authority: Authority, pair: CurvePair, now_ms: int) -> Certificate:
    return authority.certify("server", pair.public, "server", now_ms, _VALIDITY_DAYS)
