"""A third-party X.509 certificate authority (CA), standing in for one such as cert-manager.

Unlike the certificates that dkv issues, its certificates have no extended key usage.
"""

from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

_PEM = serialization.Encoding.PEM


class ExternalAuthority:
    """A CA that writes its own certificate to `directory`/`name`.crt.

    It is an intermediate CA if it has a `parent`, and a self-signed root otherwise.
    """

    def __init__(self, directory: Path, name: str, parent: ExternalAuthority | None = None) -> None:
        self._directory = directory
        self._name = _build_x509_name(name)
        self._key = ec.generate_private_key(ec.SECP384R1())
        certificate = (parent or self)._sign(name, self._key, 3_600, is_authority=True)
        self._chain = certificate if parent else b""
        self.file = directory / f"{name}.crt"
        self.file.write_bytes(certificate)

    def issue(
        self, name: str, *, is_rsa: bool = False, valid_s: int = 3_600, ips: tuple[str, ...] = ()
    ) -> tuple[Path, Path]:
        """Issue a certificate, and return the paths of its chain file and its private key."""
        key = (
            rsa.generate_private_key(65_537, 2_048)
            if is_rsa
            else ec.generate_private_key(ec.SECP256R1())
        )
        cert_path = self._directory / f"{name}.other.crt"
        cert_path.write_bytes(
            self._sign(name, key, valid_s, is_authority=False, ips=ips) + self._chain
        )
        key_path = self._directory / f"{name}.other.key"
        key_format = serialization.PrivateFormat.TraditionalOpenSSL
        key_path.write_bytes(key.private_bytes(_PEM, key_format, serialization.NoEncryption()))
        return cert_path, key_path

    def _sign(
        self,
        name: str,
        key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey,
        valid_s: int,
        *,
        is_authority: bool,
        ips: tuple[str, ...] = (),
    ) -> bytes:
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(
            issuer_name=self._name,
            subject_name=_build_x509_name(name),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - timedelta(minutes=1),
            not_valid_after=now + timedelta(seconds=valid_s),
        )
        builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        if not is_authority:
            hosts = x509.SubjectAlternativeName(
                [x509.DNSName("localhost"), *(x509.IPAddress(IPv4Address(ip)) for ip in ips)]
            )
            builder = builder.add_extension(hosts, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(_PEM)


def _build_x509_name(common_name: str) -> x509.Name:
    if not common_name:
        return x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "example")])
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
