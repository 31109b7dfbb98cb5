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

_DAYS = 2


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
    """The servers' key pair is `old`. Of the trust files, `plain` names only `old`. `two` also
    names `new`, with a higher serial. `expired` also names `gone`, the newest of all, whose
    certificate has expired. `open_key` is `plain` with a key file that other users can read.

    The others name `old`, and must be refused: `forged`, because another authority signed it;
    `unsigned`, because the authority's own signature is wrong; `misused`, because the certificate
    is that of a writer; `ended`, because the authority's time is over.

    The client's identity is `original`. `renewed` has a newer certificate for the same key, and
    `replaced` has a new key as well."""

    def __init__(self, directory: Path, now_ms: int) -> None:
        self.directory = directory
        authority = create_authority(directory / "authority.key", None)
        founded = authority.create_trust(now_ms // 1_000, _DAYS)
        self.old = generate_curve_pair()
        self.new = generate_curve_pair()
        self.gone = generate_curve_pair()
        old = _server(authority, self.old, now_ms)
        new = _server(authority, self.new, now_ms + 1_000)
        late = authority.certify("server", self.gone.public, "server", now_ms + 2_000, -1)
        client = generate_curve_pair()
        self.client = authority.certify("app", client.public, "writer", now_ms, _DAYS)
        key = directory / "app.key"
        certificate = directory / "app.cert"
        write_secret(key, CURVE_KEY_KIND, client.secret, None)
        create_file(certificate, self.client.text, 0o644)
        self.original = TestIdentity(self.client, key.read_bytes())
        renewed = authority.certify("app", client.public, "writer", now_ms + 1, _DAYS)
        self.renewed = self.original._replace(certificate=renewed)
        new_pair = generate_curve_pair()
        write_secret(directory / "new.key", CURVE_KEY_KIND, new_pair.secret, None)
        replaced = authority.certify("app", new_pair.public, "writer", now_ms + 2, _DAYS)
        self.replaced = TestIdentity(replaced, (directory / "new.key").read_bytes())
        self.plain = TestFiles(self._trust("trust", founded, old), certificate, key)
        self.two = self.plain._replace(trust=self._trust("two", founded, old, new))
        self.expired = self.plain._replace(trust=self._trust("expired", founded, old, late))
        self.forged = self.plain._replace(trust=self._forged(authority, now_ms))
        blob = bytes((founded.blob[0] ^ 1,)) + founded.blob[1:]
        unsigned = self._trust("unsigned", founded._replace(blob=blob), old)
        self.unsigned = self.plain._replace(trust=unsigned)
        writer = authority.certify("server", self.old.public, "writer", now_ms, _DAYS)
        self.misused = self.plain._replace(trust=self._trust("misused", founded, writer))
        ended = self._trust("ended", authority.create_trust(now_ms // 1_000, -1), old)
        self.ended = self.plain._replace(trust=ended)
        self.open_key = self.plain._replace(key=directory / "open.key")
        create_file(self.open_key.key, key.read_bytes(), 0o644)
        self.open_key.key.chmod(0o644)  # whatever the umask says

    def bundle(self, endpoints: str, mode: int = 0o600) -> Path:
        """Write the files of `plain` and these endpoints as a bundle, and return its path."""
        trust, certificate, key = (path.read_bytes() for path in self.plain)
        head = f"# a bundle of the conformance kit\nendpoints: {endpoints}\n".encode()
        path = Path(tempfile.mkdtemp(dir=self.directory), "app.dkvkey")
        create_file(path, head + certificate + key + trust, mode)
        path.chmod(mode)  # whatever the umask says
        return path

    def _trust(self, name: str, founded: Trust, *servers: Certificate) -> Path:
        path = self.directory / name
        create_file(path, founded._replace(server_certificates=servers).text, 0o644)
        return path

    def _forged(self, authority: Authority, now_ms: int) -> Path:
        """Return a trust file whose server key is right, but signed by another authority."""
        other = create_authority(self.directory / "other.key", None)
        stranger = _server(other, self.old, now_ms)
        return self._trust("forged", authority.create_trust(now_ms // 1_000, _DAYS), stranger)


def _server(authority: Authority, pair: CurvePair, now_ms: int) -> Certificate:
    return authority.certify("server", pair.public, "server", now_ms, _DAYS)
