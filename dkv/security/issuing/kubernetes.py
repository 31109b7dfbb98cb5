"""The files of a folder of certificates as Secrets of Kubernetes, in YAML.

The chart in kubernetes/ mounts them by these names. The keys of the nodes have a Secret of their
own, so that each pod can mount only its key.

A Secret's type names the authority. Kubernetes refuses to change a type, so the Secrets of another
folder cannot replace those of a cluster.
"""

import re
from base64 import b64encode
from collections.abc import Iterable
from pathlib import Path

from dkv.errors import Misconfigured
from dkv.limits import MAX_MEMBERS
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.secrets import is_locked
from dkv.security.trust_file import load_trust

_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")  # RFC 1123


def check_label(text: str, what: str) -> None:
    """Raise `Misconfigured` unless Kubernetes accepts `text` as a name."""
    if not _LABEL.fullmatch(text):
        raise Misconfigured(
            f"{what} {text!r} is not usable in Kubernetes: at most 63 small letters, digits and "
            "'-', beginning and ending with a letter or digit"
        )


def pods(release: str) -> list[str]:
    """Return the names of all pods that can be members."""
    return [f"{release}-{number}" for number in range(MAX_MEMBERS)]


def cluster_secrets(directory: Path, release: str, namespace: str | None) -> str:
    """Return the three Secrets that the chart needs. Raises `CertificateError`."""
    contents = {
        "certs": ["trust", "server.cert", "server.key", *(f"{p}.cert" for p in pods(release))],
        "keys": [f"{pod}.key" for pod in pods(release)],
        "admin": ["trust", "admin.cert", "admin.key"],
    }
    return "".join(_secret(directory, release, namespace, *each) for each in contents.items())


def client_secret(directory: Path, release: str, namespace: str | None, client: str) -> str:
    """Return the Secret that an application needs. Raises `CertificateError`."""
    files = ("trust", f"{client}.cert", f"{client}.key")
    return _secret(directory, release, namespace, f"client-{client}", files)


def service_hosts(release: str, namespace: str) -> list[str]:
    """Return the host names under which the Service and the pods are reached."""
    domains = ("", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.cluster.local")
    return [host + domain for host in (release, f"*.{release}-peers") for domain in domains]


def etcd_secret(directory: Path, release: str, namespace: str | None, part: str, name: str) -> str:
    """Return a Secret with the X.509 pair of `name`, laid out as cert-manager's are. Raises
    `CertificateError`."""
    files = {"ca.crt": "etcd-ca.crt", "tls.crt": f"{name}.etcd.crt", "tls.key": f"{name}.etcd.key"}
    return _secret(directory, release, namespace, part, files)


def _secret(
    directory: Path,
    release: str,
    namespace: str | None,
    part: str,
    files: Iterable[str] | dict[str, str],
) -> str:
    """A dict gives the files other names in the Secret. The Secret's own names are quoted, because
    YAML reads some as numbers or truth values."""
    named = files if isinstance(files, dict) else {file: file for file in files}
    lines = [
        "---",
        "apiVersion: v1",
        "kind: Secret",
        "metadata:",
        f'  name: "{release}-{part}"',
        *([f'  namespace: "{namespace}"'] if namespace else []),
        "  labels:",
        "    app.kubernetes.io/name: dkv",
        f'    app.kubernetes.io/instance: "{release}"',
        f"type: dkv/authority-{load_trust(directory / 'trust').authority.hex()[:16]}",
        "data:",
        *(f"  {key}: {b64encode(_content(directory / named[key])).decode()}" for key in named),
    ]
    return "".join(f"{line}\n" for line in lines)


def _content(path: Path) -> bytes:
    content = read_file(path)
    if path.suffix == ".key" and b"BEGIN DKV" in content and is_locked(path):
        raise CertificateError(
            f"{path} is locked, and a pod cannot type a passphrase: make a key without one, with "
            f"`dkvctl certs renew --new-key {path.stem}`"
        )
    return content
