"""`dkvctl certs`: make, renew and check keys and certificates.

Everything but `revoke` and `prune` is offline, with the authority's key. What is in a folder of
certificates, and how it is completed, is in `dkv.security.issuing.directory`.
"""

import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dkv.client.bundle import MAX_BUNDLE_BYTES, is_bundle, load_bundle
from dkv.host.extras import missing_extra
from dkv.host.output_files import is_stdout
from dkv.security.certificate import CLIENT_ROLES, ROLES, Certificate, read_certificate
from dkv.security.dates import describe_expiry, format_date
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.identity import CURVE_KEY_KIND, load_certificate
from dkv.security.issuing.authority import AUTHORITY_DAYS, CERTIFICATE_DAYS
from dkv.security.issuing.directory import (
    ADMIN,
    SERVER,
    CertificateDirectory,
    IssueResult,
    ensure_cluster_certificates,
)
from dkv.security.issuing.kubernetes import (
    check_label,
    client_secret,
    cluster_secrets,
    etcd_secret,
    pods,
    service_hosts,
)
from dkv.security.issuing.revocation_file import read_revocations
from dkv.security.secrets import derive_curve_pair, is_locked, read_secret
from dkv.security.trust_file import load_trust
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.entry_point import LazyCommand
from dkv_cli.parameter_types import DIRECTORY, FILE

if TYPE_CHECKING:
    from dkv.security.issuing.x509_files import X509Issuer

_DIRECTORY = click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=Path("certs"),
    show_default=True,
    envvar="DKVCTL_CERTS_DIR",
    help="The folder for keys and certificates.",
)
_DAYS = click.option(
    "--days",
    type=click.IntRange(1, AUTHORITY_DAYS),
    help="How many days a new certificate is valid.  "
    f"[default: {CERTIFICATE_DAYS}; if renewed: as long as before]",
)
_ROLE = click.option(
    "--role",
    type=click.Choice(CLIENT_ROLES),
    default="writer",
    show_default=True,
    help="What the client may do: read; also write; or also manage the cluster.",
)
_LOCK = click.option("--lock", is_flag=True, help="Protect the key with a passphrase; asks for it.")
_LOCK_AUTHORITY = click.option(
    "--lock", is_flag=True, help="Protect the authority's key with a passphrase; asks for it."
)
_ETCD = click.option("--etcd", is_flag=True, help="Also make the X.509 files of the etcd port.")
_HOSTS = click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="A further name or IP address under which clients reach the etcd ports. Can be given "
    "several times.",
)


@click.group()
def certs() -> None:
    """Make, renew, check and revoke certificates and keys.

    An authority signs the certificates of all nodes and clients of a cluster. Its key, the file
    authority.key, stays on the machine where you run these commands.

    All commands can be repeated. They keep valid certificates, make missing ones, and renew those
    that end within 30 days. They never overwrite a key, except those of the etcd port.
    """


@certs.command()
@click.argument("nodes", nargs=-1, required=True)
@_DIRECTORY
@_DAYS
@_LOCK_AUTHORITY
@_ETCD
@_HOSTS
def cluster(
    nodes: tuple[str, ...],
    directory: Path,
    days: int | None,
    lock: bool,
    etcd: bool,
    hosts: tuple[str, ...],
) -> None:
    """Make all certificates for a new cluster with nodes of these names.

    These are an authority, a certificate for each node, the server certificate that all nodes show
    to clients, and an admin's certificate for you.
    """
    if hosts and not etcd:
        raise click.UsageError("--host is for the etcd port: give --etcd too")
    with _open(directory, create=True) as made:
        _show_authority(made, made.ensure_authority(new_passphrase=lambda: _new_passphrase(lock)))
        for each in ensure_cluster_certificates(made, nodes, days):
            _show(made, each)
        if etcd:
            click.echo(_complete_x509(_x509(made), [ADMIN], nodes, hosts, days))


@certs.command()
@click.argument("name", default="dkv")
@click.option(
    "-n",
    "--namespace",
    metavar="NAME",
    help="The namespace of the Secrets.  [default: the one that kubectl uses]",
)
@click.option(
    "--client",
    metavar="CLIENT",
    help="Print only the Secret NAME-client-CLIENT, for an application: trust, CLIENT.cert and "
    "CLIENT.key.",
)
@_ROLE
@_DIRECTORY
@_DAYS
@_LOCK_AUTHORITY
@_ETCD
@_HOSTS
def kubernetes(
    name: str,
    namespace: str | None,
    client: str | None,
    role: str,
    directory: Path,
    days: int | None,
    lock: bool,
    etcd: bool,
    hosts: tuple[str, ...],
) -> None:
    """Make all certificates for the Helm release NAME (default: dkv), and print them as Secrets.

    \b
    dkvctl certs kubernetes | kubectl apply -f -

    The Secrets NAME-certs and NAME-keys are for all nine pods that a cluster can have, and
    NAME-admin is for the chart's Jobs. The authority's key is in none of them: keep the folder, and
    type the command there again after `dkvctl certs renew`. In another folder it makes a new
    authority, and Kubernetes refuses to replace the Secrets: "type: ... field is immutable".

    --etcd adds NAME-etcd for the etcd ports, and NAME-etcd-admin. With --client it prints only
    NAME-etcd-client-CLIENT. Each has ca.crt, tls.crt and tls.key.
    """
    for what, label in (("NAME", name), ("--namespace", namespace), ("--client", client)):
        if label is not None:
            check_label(label, what)
    if client and lock:
        raise click.UsageError("--lock is for a new authority, and --client makes none")
    if hosts and (client or not etcd):
        raise click.UsageError("--host is for the etcd ports: it needs --etcd, and no --client")
    if etcd and not client and not namespace:
        raise click.UsageError("--etcd needs --namespace, which is part of the ports' host names")
    with redirect_stdout(sys.stderr), _open(directory, create=not client) as made:
        if client and etcd:
            click.echo(_complete_x509(_x509(made), [client], (), (), days))
            secrets = etcd_secret(directory, name, namespace, f"etcd-client-{client}", client)
        elif client:
            _show(made, made.certify(client, role, days))
            secrets = client_secret(directory, name, namespace, client)
        else:
            _show_authority(
                made, made.ensure_authority(new_passphrase=lambda: _new_passphrase(lock))
            )
            for each in ensure_cluster_certificates(made, pods(name), days):
                if each.news:
                    _show(made, each)
            secrets = cluster_secrets(directory, name, namespace)
            if etcd and namespace:
                hosts = (*service_hosts(name, namespace), *hosts)
                click.echo(_complete_x509(_x509(made), [ADMIN], [name], hosts, days))
                secrets += etcd_secret(directory, name, namespace, "etcd", name)
                secrets += etcd_secret(directory, name, namespace, "etcd-admin", ADMIN)
    click.echo(secrets, nl=False)


@certs.command()
@_DIRECTORY
@click.option(
    "--days",
    type=click.IntRange(1, 36_500),
    default=AUTHORITY_DAYS,
    show_default=True,
    help="How many days the authority is valid.",
)
@_LOCK_AUTHORITY
def init(directory: Path, days: int, lock: bool) -> None:
    """Make an authority: its key (authority.key) and the trust file (trust)."""
    with _open(directory, create=True) as made:
        _show_authority(made, made.ensure_authority(days, lambda: _new_passphrase(lock)))


@certs.command()
@_DIRECTORY
@_DAYS
def server(directory: Path, days: int | None) -> None:
    """Make the certificate and key that all nodes show to clients.

    The certificate is also added to the trust file. To replace the key later, type `dkvctl certs
    renew --new-key server`.
    """
    with _open(directory) as made:
        _show(made, made.certify(SERVER, SERVER, days))


@certs.command()
@click.argument("names", nargs=-1, required=True)
@_DIRECTORY
@_DAYS
def node(names: tuple[str, ...], directory: Path, days: int | None) -> None:
    """Make a certificate and a key for each node.

    Use the names from --initial-cluster.
    """
    with _open(directory) as made:
        for name in names:
            _show(made, made.certify(name, "node", days))


@certs.command()
@click.argument("name")
@_DIRECTORY
@_DAYS
@_ROLE
@_LOCK
@click.option(
    "--bundle",
    type=FILE,
    help="Also write certificate, key, trust file and endpoints into this one secret file, such as "
    "NAME.dkvkey. - is standard output.",
)
@click.option(
    "--endpoint",
    "endpoints",
    multiple=True,
    metavar="HOST:PORT",
    help="The client address of a node, for the bundle. Can be given several times.  [default: "
    "those that the bundle has; else those that dkvctl uses, if they are of this cluster]",
)
def client(
    name: str,
    directory: Path,
    days: int | None,
    role: str,
    lock: bool,
    bundle: Path | None,
    endpoints: tuple[str, ...],
) -> None:
    """Make a certificate and a key for a client, which is a person or a program.

    With --bundle, the client needs only that file. The same command writes it anew after a renewal.
    """
    if endpoints and not bundle:
        raise click.UsageError("--endpoint is for the bundle: give --bundle FILE too")
    is_piped = bundle is not None and is_stdout(bundle)
    with _open(directory) as made:
        pair = made.certify(name, role, days, lambda: _new_passphrase(lock))
        with redirect_stdout(sys.stderr if is_piped else sys.stdout):
            _show(made, pair)
        if bundle:
            from dkv.admin.bundles import write_bundle  # it loads the client library

            typed = click.get_current_context().ensure_object(GlobalOptions).command_line_target()
            typed = typed._replace(endpoint=endpoints or typed.endpoint)
            news = write_bundle(bundle, directory, name, typed)
            click.echo(f"{bundle}  {news}", err=is_piped)


@certs.command(name="etcd")
@click.argument("users", nargs=-1)
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME",
    help="Make the pair that this node's port shows to clients. Can be given several times.",
)
@_HOSTS
@_DIRECTORY
@_DAYS
def etcd_files(
    users: tuple[str, ...],
    nodes: tuple[str, ...],
    hosts: tuple[str, ...],
    directory: Path,
    days: int | None,
) -> None:
    """Make X.509 files for the etcd port: of these users, and of nodes.

    \b
    dkvctl certs etcd --node n1 --host n1.example.com
    dkvctl certs etcd patroni

    Each gets NAME.etcd.crt and NAME.etcd.key, and needs etcd-ca.crt too. A node's pair is valid for
    its name, for localhost, and for the hosts that were last given. A renewal replaces the key, so
    copy both files. A user also needs a role: `dkvctl access user NAME --role ROLE`.
    """
    if not users and not nodes:
        raise click.UsageError("give the name of a user, or --node NAME")
    if hosts and not nodes:
        raise click.UsageError("--host is for a node's pair: give --node NAME too")
    with _open(directory) as made:
        click.echo(_complete_x509(_x509(made), users, nodes, hosts, days))


@certs.command()
@click.argument("names", nargs=-1)
@_DIRECTORY
@_DAYS
@click.option(
    "--new-key", is_flag=True, help="Make a new key, too. The old certificate and key are renamed."
)
def renew(names: tuple[str, ...], directory: Path, days: int | None, new_key: bool) -> None:
    """Renew the certificates with these names, or all that end within 30 days.

    The keys stay the same, unless they were revoked. Copy each new .cert file over the old one
    wherever it is used, and the file `trust` too if `server` was renewed. Running nodes and clients
    notice the new files. A bundle is written anew by the `dkvctl certs client` that made it.
    A pair for the etcd port gets a new key: copy NAME.etcd.crt and NAME.etcd.key.
    """
    if new_key and not names:
        raise click.UsageError("--new-key needs the names of the certificates to replace")
    with _open(directory) as made:
        if not names:
            _show_authority(made, made.ensure_authority())
        own = [name for name in names if made.newest(name) or not made.has_x509(name)]
        for certificate in made.named(own) if names else made.expiring():
            name = certificate.name
            role = certificate.role
            _show(made, made.rekey(name) if new_key else made.certify(name, role, days, renew=True))
        if any(map(made.has_x509, names)) if names else (directory / "etcd-ca.crt").exists():
            for line in _x509(made).renew(names, days):
                click.echo(line)


certs.add_command(
    LazyCommand(
        "revoke",
        "Revoke the certificates of a client or a node.",
        "dkv_cli.ctl.commands.certs_revoke",
    )
)
certs.add_command(
    LazyCommand(
        "prune",
        "Delete the revocations that a stolen key has made.",
        "dkv_cli.ctl.commands.certs_revoke",
    )
)


@certs.command()
@click.argument("files", nargs=-1, required=True, type=FILE)
def show(files: tuple[Path, ...]) -> None:
    """Show what is in certificates, bundles and trust files.

    To check a certificate, use `dkvctl certs verify`.
    """
    for path in files:
        for line in _describe(path):
            click.echo(line)


@certs.command()
@click.argument("files", nargs=-1, required=True, type=FILE)
@click.option(
    "--cacert",
    type=FILE,
    help="The trust file of the authority.  [default: the file trust beside each certificate]",
)
def verify(files: tuple[Path, ...], cacert: Path | None) -> None:
    """Check the signature and dates of certificates and bundles, and their keys.

    A revocation is found only in the authority's folder, beside the file or beside --cacert. The
    cluster is not asked; `dkvctl access list NAME` shows what it has revoked.
    """
    now_s = int(time.time())
    for path in files:
        # A pipe can be read only once, and is taken for a certificate.
        if path.is_file() and is_bundle(read_file(path, max_bytes=MAX_BUNDLE_BYTES)):
            certificate, key = _verify_bundle(path, cacert, now_s)
        else:
            trust = load_trust(cacert or _trust_beside(path))
            certificate = load_certificate(path, trust, now_s, ROLES)
            key = _key_beside(path, certificate)
        for directory in {path.parent, (cacert or path).parent}:
            file = directory / "revoked"
            if file.is_file() and any(
                each.covers(certificate) for each in read_revocations(directory)
            ):
                advice = f"`dkvctl certs renew {certificate.name}` makes a new key and certificate"
                raise CertificateError(f"{path} is revoked, as {file} says: {advice}")
        soon = describe_expiry(certificate.not_after, now_s)
        click.echo(f"{path}: good, {_sentence(certificate)}{key}")
        if soon:
            click.echo(f"warning: {path} {soon}", err=True)
        if certificate.role in CLIENT_ROLES:
            question = f"dkvctl access list {certificate.name}"
            click.echo(f"Only the cluster knows all revocations: {question}", err=True)


def complete_certificates(path: Path, nodes: Sequence[str], *, etcd: bool = False) -> None:
    """Do the same as `dkvctl certs cluster`, but print only what has changed."""
    with _open(path, create=True) as directory:
        for made in ensure_cluster_certificates(directory, nodes):
            if made.news:
                _show(directory, made)
        if etcd:
            files = _x509(directory)
            lines = _complete_x509(files, [ADMIN], nodes, (), None)
            if files.is_changed:
                click.echo(lines)


# -- making --------------------------------------------------------------------------------------
def _open(path: Path, *, create: bool = False) -> CertificateDirectory:
    return CertificateDirectory(path, time.time_ns() // 1_000_000, _ask_passphrase, create=create)


def _x509(directory: CertificateDirectory) -> "X509Issuer":
    try:
        from dkv.security.issuing.x509_files import (
            X509Issuer,  # its library is optional, and slow to load
        )
    except ImportError as error:
        message = missing_extra("creating certificates for the etcd port", "etcd")
        raise CertificateError(message) from error
    return X509Issuer(directory)


def _complete_x509(
    files: "X509Issuer",
    users: Iterable[str],
    nodes: Iterable[str],
    hosts: Sequence[str],
    days: int | None,
) -> str:
    lines = [files.authority(), *(files.node(name, hosts, days) for name in nodes)]
    return "\n".join([*lines, *(files.user(name, days) for name in users)])


def _ask_passphrase(key: Path) -> str:
    phrase: str = click.prompt(f"Passphrase of {key}", hide_input=True, err=True)
    return phrase


def _new_passphrase(lock: bool) -> str | None:
    if not lock:
        return None
    phrase: str = click.prompt(
        "New passphrase", hide_input=True, confirmation_prompt=True, err=True
    )
    return phrase


def _show_authority(directory: CertificateDirectory, news: str) -> None:
    key = directory.path / "authority.key"
    trust = directory.path / "trust"
    if news in ("made", "completed"):
        click.echo(f"{key}  secret: it signs certificates; do not copy it to a node")
    click.echo(f"{trust}  {news or 'unchanged'}: public; every node and client needs it")


def _show(directory: CertificateDirectory, made: IssueResult) -> None:
    path = directory.path / f"{made.certificate.name}.cert"
    click.echo(f"{path}  {made.news or 'unchanged'}: {_sentence(made.certificate)}")


# -- showing -------------------------------------------------------------------------------------
def _sentence(certificate: Certificate) -> str:
    return (
        f"{certificate.role} {certificate.name}, serial {certificate.serial}, "
        f"{format_date(certificate.not_before)} to {format_date(certificate.not_after)}"
    )


def _describe(path: Path) -> list[str]:
    text = read_file(path, max_bytes=MAX_BUNDLE_BYTES)
    if is_bundle(text):
        bundle = load_bundle(path)
        return [
            f"{path}: bundle, {_sentence(bundle.certificate)}",
            f"  key {'locked' if is_locked(path) else 'not locked'}",
            f"  endpoints {','.join(bundle.endpoints) or 'none'}",
            f"  authority {bundle.trust.authority.hex()[:16]}",
            *(f"  {_sentence(c)}" for c in bundle.trust.server_certificates),
        ]
    if b"DKV AUTHORITY" in text:
        trust = load_trust(path)
        days = f"{format_date(trust.not_before)} to {format_date(trust.not_after)}"
        lines = [f"{path}: trust file, authority {trust.authority.hex()[:16]}, {days}"]
        return lines + [f"  {_sentence(c)}" for c in trust.server_certificates]
    certificate = read_certificate(text, load_trust(_trust_beside(path)).authority, str(path))
    return [f"{path}: {_sentence(certificate)}"]


def _verify_bundle(path: Path, cacert: Path | None, now_s: int) -> tuple[Certificate, str]:
    """Return the certificate of a valid bundle, and words about its key."""
    bundle = load_bundle(path)
    if cacert:
        load_trust(cacert).verify_certificate(
            bundle.certificate.text, str(path), None, CLIENT_ROLES
        )
    if is_locked(path):
        bundle.check(now_s)
        return bundle.certificate, "; its key is locked"
    return bundle.identity(now_s).certificate, "; its key fits"


def _trust_beside(path: Path) -> Path:
    beside = path.parent / "trust"
    if not beside.exists():
        message = f"there is no trust file beside {path}"
        raise CertificateError(f"{message}: name it with `dkvctl certs verify --cacert FILE`")
    return beside


def _key_beside(path: Path, certificate: Certificate) -> str:
    key = path.with_suffix(".key")
    if not key.exists():
        return "; no key beside it"
    if is_locked(key):
        return "; its key is locked"
    if derive_curve_pair(read_secret(key, CURVE_KEY_KIND)).public != certificate.curve_key:
        raise CertificateError(f"{key} is not the key of {path}: they belong to different pairs")
    return "; its key fits"
