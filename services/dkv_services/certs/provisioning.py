"""Issue and renew dkv's own certificates together with the X.509 certificates for its etcd API."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from dkv._extras import missing_extra
from dkv._host.clock import now_ms
from dkv._host.files import exists
from dkv._security.certificate import CLIENT_ROLES, Certificate
from dkv._security.errors import CertificateError
from dkv._security.expiry import format_date
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.directory import (
    ADMIN,
    CertificateDirectory,
    GetPassphrase,
    IssueResult,
    ensure_cluster_certificates,
)
from dkv_services.certs.revocation_file import describe_skipped
lazy from dkv_services.certs.x509_files import X509Issuer


def provision_cluster(
    path: Path,
    nodes: Sequence[str],
    *,
    etcd: bool = False,
    later_names: Sequence[str] = (),
    get_passphrase: GetPassphrase = lambda _path: None,
    warn: Callable[[str], None] = lambda _line: None,
) -> None:
    """Create a cluster's missing certificates and renew the expiring ones.

    Args:
        path: The CA's directory. It is created if necessary.
        nodes: The node names.
        etcd: Whether to include X.509 certificates for the nodes and the admin.
        later_names: Names that the caller will certify next. Their files are checked first too.
        get_passphrase: Returns the passphrase of an encrypted key file.
        warn: Receives a line for each name that is skipped because it is revoked.

    Raises:
        CertificateError: The files are inconsistent, are not dkv's, or cannot be written.
    """
    with CertificateDirectory(
        path, now_ms(), get_passphrase, create=True, names=nodes
    ) as directory:
        directory.refuse_foreign_cluster_files(nodes)
        directory.refuse_foreign_files(later_names)
        list(ensure_cluster_certificates(directory, nodes))
        for line in describe_revoked(directory, nodes):
            warn(line)
        if etcd:
            create_x509_issuer(directory).ensure_cluster(nodes, hosts=(), days=None)


def renew_certificates(
    directory: CertificateDirectory,
    names: Sequence[str],
    days: int | None,
    *,
    new_key: bool,
    get_new_passphrase: GetPassphrase,
    report_note: Callable[[str], None],
) -> Iterator[str]:
    """Renew certificates of both kinds, yielding a status line for each.

    Args:
        directory: The CA's open directory.
        names: The names to renew. If empty, all expiring certificates are renewed, unless revoked.
        days: The new lifetime, or None to keep the previous lifetime.
        new_key: Whether to replace the keys too. X.509 keys are always replaced.
        get_new_passphrase: Returns the passphrase for a key that replaces an encrypted one.
        report_note: Receives reminders to rebuild the bundles that are now out of date.

    Raises:
        CertificateError: A name has no certificate of either kind, or a renewal failed.
    """
    if names:
        certificates = [
            directory.require_newest(name)
            for name in names
            if directory.newest(name) or not directory.has_x509(name)
        ]
        has_x509 = any(directory.has_x509(name) for name in names)
    else:
        certificates = [cert for cert in directory.expiring() if not directory.has_old_issuer(cert)]
        if not directory.has_reached("nodes"):
            report_note(
                "The old CA's certificates are not renewed. Continue with "
                "`dkvctl certs rotate STEP`, which replaces them."
            )
        has_x509 = exists(directory.path / "etcd-ca.crt")

    directory.refuse_foreign_files(certificate.name for certificate in certificates)
    for certificate in certificates:
        # A revoked key is replaced even without `new_key`.
        new_passphrase = partial(directory.replacement_passphrase, certificate, get_new_passphrase)
        if new_key:
            result = directory.rekey(certificate.name, days, new_passphrase)
        else:
            result = directory.certify(
                certificate.name, certificate.role, days, new_passphrase, renew=True
            )
        yield describe_result(directory, result)
    if has_x509:
        yield from create_x509_issuer(directory).renew(names, days)
    for certificate in certificates:
        name = certificate.name
        if certificate.role in CLIENT_ROLES:
            report_note(
                f"Existing bundles for {name} still hold the old certificate. Rebuild them with "
                f"`dkvctl certs client {name} {dir_flag(directory.path)} --bundle FILE`."
            )


def create_x509_issuer(directory: CertificateDirectory) -> X509Issuer:
    """Create an `X509Issuer`, importing the optional and slow `cryptography` package on demand.

    Raises:
        CertificateError: The package is not installed.
    """
    try:
        from dkv_services.certs.x509_files import X509Issuer
    except ImportError as error:
        message = missing_extra("creating certificates for the etcd port", "etcd")
        raise CertificateError(message) from error
    return X509Issuer(directory)


def describe_revoked(directory: CertificateDirectory, nodes: Sequence[str]) -> Iterator[str]:
    """Yield a status line for each name that `ensure_cluster_certificates` skips."""
    for name in filter(directory.is_name_revoked, (*nodes, ADMIN)):
        subcommand = f"client {ADMIN} --role admin" if name == ADMIN else f"node {name}"
        yield describe_skipped(directory.cert_path(name), subcommand)


def describe_result(directory: CertificateDirectory, result: IssueResult) -> str:
    """Return a status line with the certificate's path, what was done, and its fields."""
    path = directory.cert_path(result.certificate.name)
    return f"{path}  {result.action or 'unchanged'}: {describe_certificate(result.certificate)}"


def describe_certificate(certificate: Certificate) -> str:
    """Return the certificate's role, name, serial and validity period in one line."""
    return (
        f"name {certificate.name}, role {certificate.role}, serial {certificate.serial}, "
        f"valid {format_date(certificate.not_before)} to {format_date(certificate.not_after)}"
    )
