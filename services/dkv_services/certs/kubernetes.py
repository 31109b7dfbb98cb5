"""Render certificates and keys as Kubernetes Secrets, in YAML.

The Helm chart in kubernetes/ relies on the names used here. The node keys have a separate Secret,
so that each pod can mount only its own key.

A Secret's type contains the trust domain. The type is immutable in Kubernetes, so a cluster's
Secrets cannot accidentally be replaced with those of another CA directory.

The `render_*` functions take the CA's directory, the name of the Helm release and an optional
namespace. They raise `CertificateError` if a file is missing or a key is encrypted.
"""

import re
from base64 import b64encode
from collections.abc import Iterable
from pathlib import Path

from dkv._errors import Misconfigured
from dkv._host.files import exists
from dkv._limits import MAX_MEMBERS
from dkv._security.certificate import fingerprint
from dkv._security.errors import CertificateError
from dkv._security.files import read_file
from dkv._security.secrets import is_encrypted
from dkv._security.trust_file import MAX_TRUST_FILE_BYTES, load_trust
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.revocation_file import read_revocations

BACKUP_AGENT = "backup-agent"  # The client name of the chart's backup agent.
_DNS_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")  # RFC 1123


def check_dns_label(text: str, option: str) -> None:
    """Raise `Misconfigured`, mentioning `option`, unless `text` is a valid DNS label."""
    if not _DNS_LABEL.fullmatch(text):
        raise Misconfigured(
            f"{option} {text!r} is not a valid Kubernetes name; use at most 63 lower-case letters, "
            "digits and '-', starting and ending with a letter or digit"
        )


def pod_names(release: str) -> list[str]:
    """Return the names of all pods that can be members."""
    return [f"{release}-{number}" for number in range(MAX_MEMBERS)]


def render_cluster_secrets(directory: Path, release: str, namespace: str | None) -> str:
    """Render the Secrets that the chart needs."""
    contents = {
        "certs": [
            "trust",
            "server.cert",
            "server.key",
            *(f"{pod}.cert" for pod in pod_names(release)),
        ],
        "keys": [f"{pod}.key" for pod in pod_names(release)],
        "admin": ["trust", "admin.cert", "admin.key"],
        BACKUP_AGENT: ["trust", f"{BACKUP_AGENT}.cert", f"{BACKUP_AGENT}.key"],
    }
    return "".join(
        _render_secret(directory, release, namespace, suffix, files)
        for suffix, files in contents.items()
    )


def render_client_secret(directory: Path, release: str, namespace: str | None, client: str) -> str:
    """Render the Secret with the credentials of one client."""
    files = ("trust", f"{client}.cert", f"{client}.key")
    return _render_secret(directory, release, namespace, f"client-{client}", files)


def service_hosts(release: str, namespace: str) -> list[str]:
    """Return the host names under which the Service and the pods are reached."""
    domains = ("", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.cluster.local")
    return [host + domain for host in (release, f"*.{release}-peers") for domain in domains]


def render_etcd_secret(
    directory: Path, release: str, namespace: str | None, suffix: str, name: str
) -> str:
    """Render the Secret RELEASE-SUFFIX with the X.509 files of `name`, as cert-manager would."""
    files = {"ca.crt": "etcd-ca.crt", "tls.crt": f"{name}.etcd.crt", "tls.key": f"{name}.etcd.key"}
    return _render_secret(directory, release, namespace, suffix, files)


def _render_secret(
    directory: Path,
    release: str,
    namespace: str | None,
    suffix: str,
    files: Iterable[str] | dict[str, str],
) -> str:
    """Render a Secret. `files` lists file names, or maps the Secret's keys to file names."""
    file_by_key = files if isinstance(files, dict) else {file: file for file in files}
    # A CA rotation leaves no files for a revoked name.
    revoked = {record.name for record in read_revocations(directory)}
    file_by_key = {
        key: file
        for key, file in file_by_key.items()
        if exists(directory / file) or file.partition(".")[0] not in revoked
    }
    # Names are quoted, because YAML would parse some of them as numbers or booleans.
    lines = [
        "---",
        "apiVersion: v1",
        "kind: Secret",
        "metadata:",
        f'  name: "{release}-{suffix}"',
        *([f'  namespace: "{namespace}"'] if namespace else []),
        "  labels:",
        "    app.kubernetes.io/name: dkv",
        f'    app.kubernetes.io/instance: "{release}"',
        f"type: dkv/domain-{fingerprint(load_trust(directory / 'trust').domain)}",
        "data:",
        *(
            f"  {key}: {b64encode(_read_unencrypted(directory / file_by_key[key])).decode()}"
            for key in file_by_key
        ),
    ]
    return "".join(f"{line}\n" for line in lines)


def _read_unencrypted(path: Path) -> bytes:
    content = read_file(path, max_bytes=MAX_TRUST_FILE_BYTES)
    if path.suffix == ".key" and b"BEGIN DKV" in content and is_encrypted(path):
        raise CertificateError(
            f"{path} is encrypted with a passphrase, so a pod cannot use it; generate an "
            f"unencrypted key with `dkvctl certs renew --new-key {path.stem} "
            f"{dir_flag(path.parent)}` and leave the new passphrase empty"
        )
    return content
