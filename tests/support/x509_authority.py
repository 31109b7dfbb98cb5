"""An X.509 authority that is not dkv's, as cert-manager is: its certificates name no purpose."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

_PEM = serialization.Encoding.PEM


class ExternalAuthority:
    """Writes FOLDER/NAME.crt. With a `parent`, it is an intermediate authority."""

    def __init__(
        self, directory: Path, name: str, parent: "ExternalAuthority | None" = None
    ) -> None:
        self._directory = directory
        self._name = _name(name)
        self._key = ec.generate_private_key(ec.SECP384R1())
        own = (parent or self)._sign(name, self._key, 3_600, is_authority=True)
        self._chain = own if parent else b""
        self.file = directory / f"{name}.crt"
        self.file.write_bytes(own)

    def issue(self, name: str, *, is_rsa: bool = False, valid_s: int = 3_600) -> tuple[Path, Path]:
        """Return the files of a certificate with its chain, and of its key."""
        key = (
            rsa.generate_private_key(65_537, 2_048)
            if is_rsa
            else ec.generate_private_key(ec.SECP256R1())
        )
        form = serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        files = self._directory / f"{name}.other.crt", self._directory / f"{name}.other.key"
        files[0].write_bytes(self._sign(name, key, valid_s, is_authority=False) + self._chain)
        files[1].write_bytes(key.private_bytes(_PEM, *form))
        return files

    def _sign(
        self,
        name: str,
        key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey,
        valid_s: int,
        *,
        is_authority: bool,
    ) -> bytes:
        now = datetime.now(UTC)
        times = now - timedelta(minutes=1), now + timedelta(seconds=valid_s)
        number = x509.random_serial_number()
        builder = x509.CertificateBuilder(self._name, _name(name), key.public_key(), number, *times)
        builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        if not is_authority:
            hosts = x509.SubjectAlternativeName([x509.DNSName("localhost")])
            builder = builder.add_extension(hosts, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(_PEM)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])
