"""Write bundles: single files with a client's certificate, key, trust file and endpoints."""

from collections.abc import Iterator
from pathlib import Path

from dkv._errors import Misconfigured
from dkv._host.files import exists, is_file, list_matching
from dkv._host.output_files import check_output, is_stream
from dkv._security.certificate import CLIENT_ROLES
from dkv._security.errors import CertificateError
from dkv._security.files import file_stem, read_file
from dkv._security.identity import load_certificate
from dkv._security.trust_file import Trust, load_trust
from dkv.client._config.bundle import (
    MAX_BUNDLE_BYTES,
    Bundle,
    format_bundle,
    is_bundle,
    load_bundle,
)
from dkv.client._config.target import TargetOptions, find_target, parse_endpoints, read_trust_domain
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.writing import replace_file


def write_bundle(path: Path, directory: Path, name: str, target_options: TargetOptions) -> str:
    """Write a client's bundle, or update that client's existing bundle.

    Args:
        path: The file to write.
        directory: The CA's directory, which contains the client's certificate and key.
        name: The client's name.
        target_options: The connection options from the command line, which supply the endpoints.

    Returns:
        A description of what was written, for display.

    Raises:
        Misconfigured: An input file is missing or invalid, or `path` is some other file.
    """
    trust = load_trust(directory / "trust")
    key = directory / f"{file_stem(name)}.key"
    if not trust.server_certificates:
        message = f"{directory / 'trust'} contains no server certificate"
        raise CertificateError(f"{message}; run `dkvctl certs server {dir_flag(directory)}` first")
    if not exists(key):
        raise CertificateError(
            f"cannot create a bundle: private key {key} does not exist; restore it, or generate a "
            f"new key with `dkvctl certs renew --new-key {name} {dir_flag(directory)}`"
        )
    certificate = load_certificate(directory / f"{file_stem(name)}.cert", trust, None, CLIENT_ROLES)
    old = _load_existing_bundle(path, name, trust)
    endpoints, description = _choose_endpoints(target_options, old, trust)
    text = format_bundle(certificate, read_file(key, private=True), trust, endpoints)
    if old is not None and old.text == text:
        action = "unchanged"
    else:
        replace_file(path, text, 0o600)
        action = "created" if old is None else "updated"
    return f"{action}: bundle (keep it secret), {description}"


def rebuild_bundles(directory: CertificateDirectory) -> Iterator[str]:
    """Update the *.dkvkey files in a CA's directory, yielding a status line for each."""
    for path in list_matching(directory.path, "*.dkvkey"):
        try:
            name = load_bundle(path).certificate.name
            current = directory.current(name)
            if current is None or directory.has_old_issuer(current):
                yield f"{path}  not updated: {name} has no certificate from the new CA"
            else:
                yield f"{path}  {write_bundle(path, directory.path, name, TargetOptions())}"
        except Misconfigured as error:
            yield f"{path}  not updated: {error}"


def _load_existing_bundle(path: Path, name: str, trust: Trust) -> Bundle | None:
    """Load the bundle to be replaced. Any other file is an error, because it might be a key."""
    check_output(path)
    if is_stream(path) or not is_file(path):
        return None
    hint = "choose another file name, or move the existing file"
    if not is_bundle(read_file(path, max_bytes=MAX_BUNDLE_BYTES)):
        raise CertificateError(f"{path} already exists and is not a bundle; {hint}")
    try:
        old = load_bundle(path)
    except CertificateError as error:
        raise CertificateError(f"cannot replace the bundle in {path} ({error}); {hint}") from error
    if old.trust.domain != trust.domain:
        raise CertificateError(f"{path} already contains a bundle for another cluster; {hint}")
    if old.certificate.name != name:
        raise CertificateError(
            f"{path} already contains a bundle for {old.certificate.name}; {hint}"
        )
    return old


def _choose_endpoints(
    target_options: TargetOptions, old: Bundle | None, trust: Trust
) -> tuple[tuple[str, ...], str]:
    """Return the endpoints for a bundle, and a description that says where they came from."""
    if target_options.endpoint:
        endpoints = parse_endpoints(target_options.endpoint, "--endpoint")
        origin = ""
    elif old is not None and old.endpoints:
        endpoints = old.endpoints
        origin = " (from the existing bundle)"
    else:
        try:
            target = find_target(target_options)
        except Misconfigured as error:
            return (), f"no endpoints ({error}); add them with --endpoint"
        if not target.endpoints or read_trust_domain(target) != trust.domain:
            reason = "dkvctl is not configured for this cluster"
            return (), f"no endpoints ({reason}); add them with --endpoint"
        endpoints = target.endpoints
        origin = " (from dkvctl's current settings)"
    return endpoints, f"endpoints {','.join(endpoints)}{origin}"
