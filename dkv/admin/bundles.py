"""Write a client's bundle from the files in a folder of certificates, and choose its endpoints."""

from pathlib import Path

from dkv.client.bundle import MAX_BUNDLE_BYTES, Bundle, format_bundle, is_bundle, load_bundle
from dkv.client.target import TargetOptions, find_target, parse_endpoints, read_authority
from dkv.errors import Misconfigured
from dkv.host.output_files import is_stream
from dkv.security.certificate import CLIENT_ROLES
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.identity import load_certificate
from dkv.security.issuing.writing import replace_file
from dkv.security.trust_file import Trust, load_trust


def write_bundle(path: Path, directory: Path, name: str, typed: TargetOptions) -> str:
    """Write the bundle of a client in the folder, or replace an older one of that client. Returns
    in words what was done, and what is in it. Raises `Misconfigured`."""
    trust = load_trust(directory / "trust")
    key = directory / f"{name}.key"
    if not trust.server_certificates:
        message = f"{directory / 'trust'} names no server yet"
        raise CertificateError(f"{message}: type `dkvctl certs server --dir {directory}` first")
    if not key.exists():
        raise CertificateError(
            f"{key} does not exist, and a bundle contains the key: bring it back, or make a new "
            f"one with `dkvctl certs renew --new-key {name}`"
        )
    certificate = load_certificate(directory / f"{name}.cert", trust, None, CLIENT_ROLES)
    old = _older(path, name, trust)
    endpoints, words = _endpoints(typed, old, trust)
    text = format_bundle(certificate, read_file(key, private=True), trust, endpoints)
    if old is not None and old.text == text:
        news = "unchanged"
    else:
        replace_file(path, text, 0o600)
        news = "made" if old is None else "rewritten"
    return f"{news}, secret: certificate, key, trust, {words}"


def _older(path: Path, name: str, trust: Trust) -> Bundle | None:
    """Return the bundle that will be replaced. Any other file is refused: it may be a key."""
    if is_stream(path) or not path.is_file():
        return None
    advice = "give another name, or move it away"
    if not is_bundle(read_file(path, max_bytes=MAX_BUNDLE_BYTES)):
        raise CertificateError(f"{path} exists already, and is not a bundle: {advice}")
    old = load_bundle(path)
    if old.trust.authority != trust.authority:
        raise CertificateError(f"{path} is a bundle of another cluster: {advice}")
    if old.certificate.name != name:
        raise CertificateError(f"{path} is the bundle of {old.certificate.name}: {advice}")
    return old


def _endpoints(
    typed: TargetOptions, old: Bundle | None, trust: Trust
) -> tuple[tuple[str, ...], str]:
    """Return the endpoints for a bundle, and words that name them and their origin."""
    if typed.endpoint:
        endpoints = parse_endpoints(typed.endpoint, "--endpoint")
        origin = ""
    elif old is not None and old.endpoints:
        endpoints = old.endpoints
        origin = " (as before)"
    else:
        try:
            target = find_target(typed)
        except Misconfigured as error:
            return (), f"no endpoints ({error}); --endpoint adds them"
        if not target.endpoints or read_authority(target) != trust.authority:
            return (), "no endpoints (dkvctl does not use this cluster now); --endpoint adds them"
        endpoints = target.endpoints
        origin = " (those that dkvctl uses now)"
    return endpoints, f"endpoints {','.join(endpoints)}{origin}"
