"""Load a client's credentials, and reload them after the certificate has been renewed.

A program may outlive its certificate and the CA. The client checks its files for changes every few
seconds, and when authentication fails.

Reloading only after a rejection would stall a CA rotation, which waits until clients use their new
certificates while the old ones are still accepted.
"""

import os
import stat
from pathlib import Path
from typing import NamedTuple

from zmq.utils import z85

from dkv._errors import Code, DkvError, Misconfigured
from dkv._host.files import FileError, FileVersion
from dkv._security.certificate import CLIENT_ROLES, Certificate
from dkv._security.errors import CertificateError
from dkv._security.identity import load_identity
from dkv._security.trust_file import Trust
from dkv.client._config.bundle import Bundle, BundleText, load_bundle, text_or_path

FilePath = str | Path


class CurveKeys(NamedTuple):
    """The CurveZMQ keys of a connection, encoded as Z85.

    Attributes:
        public: The client's public key.
        secret: The client's secret key. It is omitted from `repr`.
        server_keys: The server keys that the trust file pins, newest first.
    """

    public: bytes
    secret: bytes
    server_keys: tuple[bytes, ...]

    def __repr__(self) -> str:
        return f"CurveKeys(public={self.public!r})"


class Credentials(NamedTuple):
    """What a client needs to connect and authenticate.

    Attributes:
        keys: The CurveZMQ keys, or None for an insecure cluster.
        certificate: The certificate to send to nodes, or empty bytes for an insecure cluster.
    """

    keys: CurveKeys | None
    certificate: bytes


class CredentialFiles:
    """The source of a client's credentials: three files, a bundle, or nothing.

    Args:
        cert: The path of the client certificate.
        key: The path of its secret key.
        cacert: The path of the trust file, which identifies the cluster's servers.
        insecure: Whether to connect without credentials.
        passphrase: The passphrase, if the key is encrypted.
        roles: The roles that the certificate may have.
        bundle: The path or contents of a bundle, which combines the three files (`bundle.py`).

    Attributes:
        bundle: The bundle, once it has been loaded.
        loaded: The most recent valid credentials.
        certificate: The client's certificate, if it has one.
        trust: The trust file that was loaded with it.

    Raises:
        Misconfigured: The arguments are incomplete or contradict each other.
    """

    def __init__(
        self,
        cert: FilePath | None,
        key: FilePath | None,
        cacert: FilePath | None,
        insecure: bool | None = False,
        passphrase: str | None = None,
        roles: tuple[str, ...] = CLIENT_ROLES,
        bundle: FilePath | bytes | BundleText | None = None,
    ) -> None:
        # A string such as "0" would count as true.
        if insecure not in (True, False, None):
            raise Misconfigured("`insecure` must be True or False")
        if bundle and (insecure or cert or key or cacert):
            raise Misconfigured(
                "`bundle` cannot be combined with `cert`, `key`, `cacert` or `insecure`"
            )
        if insecure and (cert or key or cacert):
            raise Misconfigured("`insecure` cannot be combined with `cert`, `key` or `cacert`")
        if not (insecure or bundle or (cert and key and cacert)):
            raise Misconfigured(
                "missing credentials; pass either a `bundle` that is not empty, or all of `cert`, "
                "`key` and `cacert`. For a cluster that runs with --insecure, pass `insecure=True`"
            )
        source = text_or_path(bundle) if bundle else None
        self._bundle_text = source if isinstance(source, BundleText) else None
        files = (source,) if isinstance(source, str) else (cert, key, cacert)
        self._paths = (
            ()
            if insecure or self._bundle_text
            else tuple(Path(path) for path in files if path is not None)
        )
        self.bundle: Bundle | None = None
        self._passphrase = passphrase
        self._roles = roles
        self._loaded_versions: list[FileVersion] = []
        self._refused_versions: list[FileVersion] = []
        self.loaded = Credentials(None, b"")
        self.certificate: Certificate | None = None
        self.trust: Trust | None = None

    def load(self, now_s: int) -> Credentials:
        """Read the files, and return the credentials.

        Args:
            now_s: The current time, in Unix seconds.

        Raises:
            Misconfigured: The files are unreadable, or not valid at that time.
        """
        if not self._paths and self._bundle_text is None:
            return Credentials(None, b"")
        versions = self._stat_files()
        # This is either the trust file or a whole bundle. A single path is always a bundle.
        trust_source = self._bundle_text or self._paths[-1]
        if isinstance(trust_source, BundleText) or len(self._paths) == 1:
            bundle = load_bundle(trust_source)
            identity = bundle.identity(now_s, self._passphrase, self._roles)
            self.bundle = bundle
        else:
            cert, key = self._paths[:2]
            identity = load_identity(
                cert, key, trust_source, now_s, passphrase=self._passphrase, roles=self._roles
            )
        servers = tuple(map(z85.encode, identity.trust.server_keys))
        if not servers:
            raise Misconfigured(
                f"{trust_source}: the server certificate is missing; "
                "run `dkvctl certs server` on the machine that has the CA key "
                "(authority.key), then distribute the new trust file or bundle"
            )
        keys = CurveKeys(
            z85.encode(identity.pair.public), z85.encode(identity.pair.secret), servers
        )
        self.loaded = Credentials(keys, identity.text)  # `text` is the encoded certificate.
        self.certificate = identity.certificate
        self.trust = identity.trust
        # The program may change its directory before the files are read again.
        self._paths = tuple(path.absolute() for path in self._paths)
        # Update the versions last. Another thread may copy this object at any time, and must not
        # see new versions with old credentials.
        self._loaded_versions = versions
        return self.loaded

    def reload_if_changed(self, now_s: int) -> Credentials | None:
        """Return new credentials if the files have changed and are valid, otherwise None."""
        versions = self._stat_files()
        if not versions or versions in (self._loaded_versions, self._refused_versions):
            return None
        try:
            return self.load(now_s)
        except CertificateError as error:
            # Decrypting a key stalls all calls, so do not repeat an attempt that must fail again.
            is_unreadable = isinstance(error.__cause__, FileError)
            if self._passphrase and error.code is Code.CERTIFICATE_REFUSED and not is_unreadable:
                self._refused_versions = versions
            return None
        except DkvError, OSError:
            return None

    def _stat_files(self) -> list[FileVersion]:
        """Return the files' versions, or an empty list if any file is missing or not regular.

        An empty list prevents reloading. Credentials may have come from a named pipe, for example,
        and reading that a second time would block.
        """
        try:
            statuses = [os.stat(path) for path in self._paths]
        except OSError:
            return []
        if not all(stat.S_ISREG(status.st_mode) for status in statuses):
            return []
        return [FileVersion.from_stat(entry) for entry in statuses]
