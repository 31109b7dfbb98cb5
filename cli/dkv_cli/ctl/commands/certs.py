"""`dkvctl certs`: issue, renew and verify certificates.

The commands in this module work offline. Those that contact a cluster have their own modules.

Most commands create files in dkv's own certificate format. Some also create X.509 files, which only
the etcd port uses.
"""

import sys
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

import click

from dkv._host.clock import now_ms
from dkv._host.output_files import check_output, exclude_redirected_output, is_stdout
from dkv._security.certificate import CLIENT_ROLES, NO_ROLE, fingerprint, read_certificate
from dkv._security.expiry import describe_expiry
from dkv._security.files import read_file
from dkv._security.secrets import is_encrypted
from dkv._security.trust_file import Trust, describe_key, load_trust
from dkv.client._config.bundle import MAX_BUNDLE_BYTES, is_bundle, load_bundle
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.entry_point import CommandGroup, LazyCommand
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER
from dkv_cli.prompts import prompt_passphrase, prompt_secret
from dkv_services.admin.bundles import write_bundle
from dkv_services.admin.certificate_check import KeyStatus, find_trust_file, verify_file
from dkv_services.certs.authority import AUTHORITY_DAYS, CERTIFICATE_DAYS
from dkv_services.certs.directory import (
    ADMIN,
    SERVER,
    CertificateDirectory,
    IssueResult,
    ensure_cluster_certificates,
)
from dkv_services.certs.kubernetes import (
    BACKUP_AGENT,
    check_dns_label,
    pod_names,
    render_client_secret,
    render_cluster_secrets,
    render_etcd_secret,
    service_hosts,
)
from dkv_services.certs.provisioning import (
    create_x509_issuer,
    describe_certificate,
    describe_result,
    describe_revoked,
    renew_certificates,
)
from dkv_services.certs.revocation_file import describe_skipped

_KEY_STATUS_TEXT = {
    KeyStatus.MATCHES: "private key matches",
    KeyStatus.ENCRYPTED: "private key not checked (encrypted)",
    KeyStatus.MISSING: "private key not checked (not in the same directory)",
}
_PERMITS = {
    NO_ROLE: "has only what user {name} is given; see `dkvctl access list {name}`",
    "reader": "reads every key",
    "writer": "reads and writes every key",
    "backup": "backs up all data",
    "admin": "permits everything",
}
dir_option = click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=Path("certs"),
    show_default=True,
    envvar="DKVCTL_CERTS_DIR",
    help="CA directory, where certificates and keys are stored.",
)
_days_option = click.option(
    "--days",
    type=click.IntRange(1, AUTHORITY_DAYS),
    help="Certificate lifetime in days.  "
    f"[default: {CERTIFICATE_DAYS}, or the previous lifetime when renewing]",
)
_role_option = click.option(
    "--role",
    type=click.Choice(CLIENT_ROLES),
    help="Built-in role that the certificate carries, in addition to its user's roles: a reader "
    "reads every key, a writer also writes them, backup takes backups, and an admin does "
    "everything. client means none.  [default: the previous certificate's role, or client]",
)
_lock_option = click.option(
    "--lock", is_flag=True, help="Prompt for a passphrase and encrypt the new private key with it."
)
_lock_ca_option = click.option(
    "--lock", is_flag=True, help="Prompt for a passphrase and encrypt the new CA key with it."
)
_etcd_option = click.option(
    "--etcd", is_flag=True, help="Also create X.509 certificates for the etcd API."
)
_host_option = click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Additional host name or IP address (SAN) for the nodes' X.509 certificates. Can be "
    "repeated.",
)


@click.group(cls=CommandGroup)
def certs() -> None:
    """Create, renew, verify and revoke certificates and keys.

    A certificate authority (CA) signs the certificates of all nodes and clients in a cluster. Its
    private key, authority.key, stays on the machine where you run these commands.

    The commands are safe to rerun: they keep valid certificates, create missing ones, and renew
    those with less than 30 days and less than a third of their lifetime left. They never overwrite
    a private key, except the TLS keys for the etcd API.
    """


@certs.command()
@click.argument("nodes", nargs=-1, required=True)
@dir_option
@_days_option
@_lock_ca_option
@_etcd_option
@_host_option
def cluster(
    nodes: tuple[str, ...],
    directory: Path,
    days: int | None,
    lock: bool,
    etcd: bool,
    hosts: tuple[str, ...],
) -> None:
    """Create all certificates for a new cluster.

    Creates a CA, a certificate for each name in NODES, the server certificate that all nodes
    present to clients, and an admin certificate. Revoked names are skipped.
    """
    if hosts and not etcd:
        raise click.UsageError("--host requires --etcd")
    with open_ca(directory, create=True, names=nodes) as ca:
        ca.refuse_foreign_cluster_files(nodes)
        _print_authority(
            ca, ca.ensure_authority(new_passphrase=lambda: _prompt_new_passphrase(lock))
        )
        for result in ensure_cluster_certificates(ca, nodes, days):
            _print_issued(ca, result)
        for line in describe_revoked(ca, nodes):
            click.echo(line)
        if etcd:
            click.echo(create_x509_issuer(ca).ensure_cluster(nodes, hosts, days))
            _print_user_reminder(ADMIN)


@certs.command()
@click.argument("name", default="dkv")
@click.option(
    "-n",
    "--namespace",
    metavar="NAME",
    help="Namespace for the Secrets.  [default: kubectl's current namespace]",
)
@click.option(
    "--client",
    metavar="CLIENT",
    help="Print only the Kubernetes Secret for this client application. The Secret is named "
    "NAME-client-CLIENT and contains the client's certificate, private key and trust file.",
)
@_role_option
@dir_option
@_days_option
@_lock_ca_option
@_etcd_option
@_host_option
def kubernetes(
    name: str,
    namespace: str | None,
    client: str | None,
    role: str | None,
    directory: Path,
    days: int | None,
    lock: bool,
    etcd: bool,
    hosts: tuple[str, ...],
) -> None:
    """Create certificates and print them as Kubernetes Secrets.

    \b
    dkvctl certs kubernetes | kubectl apply -f -

    NAME is the Helm release (default: dkv). The Secrets NAME-certs and NAME-keys cover up to nine
    pods. NAME-admin is used to manage the members, and NAME-backup-agent to take backups.

    No Secret contains the CA key, so keep the CA directory. To update the Secrets after `dkvctl
    certs renew`, rerun this command with the same directory. A different directory gets a new CA,
    and Kubernetes rejects its Secrets with "type: ... field is immutable".

    --etcd adds the Secrets NAME-etcd and NAME-etcd-admin for the etcd API. With both --etcd and
    --client, only NAME-etcd-client-CLIENT is printed. Each contains ca.crt, tls.crt and tls.key.
    """
    for option, label in (("NAME", name), ("--namespace", namespace), ("--client", client)):
        if label is not None:
            check_dns_label(label, option)
    if client and lock:
        raise click.UsageError(
            "--lock applies only to a new CA and cannot be combined with --client"
        )
    if hosts and (client or not etcd):
        raise click.UsageError("--host requires --etcd and cannot be combined with --client")
    if etcd and not client and not namespace:
        raise click.UsageError(
            "--etcd requires --namespace, because the namespace is part of the host names in the "
            "TLS certificate"
        )
    names = [client] if client else [name, *pod_names(name), BACKUP_AGENT]
    with redirect_stdout(sys.stderr), open_ca(directory, create=not client, names=names) as ca:
        if client and etcd:
            click.echo(create_x509_issuer(ca).ensure_all([client], (), (), days))
            secrets = render_etcd_secret(
                directory, name, namespace, f"etcd-client-{client}", client
            )
        elif client:
            _print_issued(ca, ca.certify(client, role or ca.client_role(client), days))
            secrets = render_client_secret(directory, name, namespace, client)
        else:
            ca.refuse_foreign_cluster_files([*pod_names(name), BACKUP_AGENT])
            _print_authority(
                ca, ca.ensure_authority(new_passphrase=lambda: _prompt_new_passphrase(lock))
            )
            _ensure_release_certificates(ca, name, days)
            secrets = render_cluster_secrets(directory, name, namespace)
            if etcd and namespace:
                hosts = (*service_hosts(name, namespace), *hosts)
                click.echo(create_x509_issuer(ca).ensure_cluster([name], hosts, days))
                secrets += render_etcd_secret(directory, name, namespace, "etcd", name)
                secrets += render_etcd_secret(directory, name, namespace, "etcd-admin", ADMIN)
    exclude_redirected_output(1)
    click.echo(secrets, nl=False)


def _ensure_release_certificates(ca: CertificateDirectory, release: str, days: int | None) -> None:
    results = list(ensure_cluster_certificates(ca, pod_names(release), days))
    skipped = list(describe_revoked(ca, pod_names(release)))
    if ca.is_name_revoked(BACKUP_AGENT):
        subcommand = f"client {BACKUP_AGENT} --role backup"
        skipped.append(describe_skipped(ca.cert_path(BACKUP_AGENT), subcommand))
    else:
        results.append(ca.certify(BACKUP_AGENT, "backup", days))
    for result in results:
        if result.action:  # Empty if the certificate is unchanged.
            _print_issued(ca, result)
    for line in skipped:
        click.echo(line)


@certs.command()
@dir_option
@click.option(
    "--days",
    type=click.IntRange(1, 36_500),
    default=AUTHORITY_DAYS,
    show_default=True,
    help="CA lifetime in days.",
)
@_lock_ca_option
def init(directory: Path, days: int, lock: bool) -> None:
    """Create a certificate authority (CA).

    Writes the CA's private key (authority.key) and the public trust file (trust).
    """
    with open_ca(directory, create=True) as ca:
        _print_authority(ca, ca.ensure_authority(days, lambda: _prompt_new_passphrase(lock)))


@certs.command()
@dir_option
@_days_option
def server(directory: Path, days: int | None) -> None:
    """Create the server certificate that nodes present to clients.

    All nodes share this certificate and its key. Clients learn the key from the trust file.
    To replace the key later, use `dkvctl certs rotate`.
    """
    with open_ca(directory) as ca:
        _print_issued(ca, ca.certify(SERVER, SERVER, days))  # Both its name and its role.


@certs.command()
@click.argument("names", nargs=-1, required=True)
@dir_option
@_days_option
def node(names: tuple[str, ...], directory: Path, days: int | None) -> None:
    """Create a certificate and key for each given node.

    The names must match those in --initial-cluster.
    """
    with open_ca(directory, names=names) as ca:
        ca.refuse_foreign_files(names)
        for name in names:
            _print_issued(ca, ca.certify(name, "node", days))


@certs.command()
@click.argument("name", type=IDENTIFIER)
@dir_option
@_days_option
@_role_option
@_lock_option
@click.option(
    "--bundle",
    type=FILE,
    help="Also write the certificate, private key, trust file and endpoints to a single file, such "
    "as NAME.dkvkey. Use - for standard output.",
)
@click.option(
    "--endpoint",
    "endpoints",
    multiple=True,
    metavar="HOST:PORT",
    help="Node address to store in the bundle. Can be repeated. By default, an existing bundle "
    "keeps its addresses, and a new bundle gets the addresses that dkvctl uses for this cluster.",
)
def client(
    name: str,
    directory: Path,
    days: int | None,
    role: str | None,
    lock: bool,
    bundle: Path | None,
    endpoints: tuple[str, ...],
) -> None:
    """Create a certificate and key for a user or an application.

    With --bundle, everything the client needs is written to a single file. Rerun the command to
    update the bundle after a renewal.
    """
    if endpoints and not bundle:
        raise click.UsageError("--endpoint requires --bundle FILE")
    is_piped = bundle is not None and is_stdout(bundle)
    with open_ca(directory, names=[name]) as ca:
        if bundle:
            check_output(bundle)
        result = ca.certify(
            name, role or ca.client_role(name), days, lambda: _prompt_new_passphrase(lock)
        )
        with redirect_stdout(sys.stderr if is_piped else sys.stdout):
            _print_issued(ca, result)
        if bundle:
            target = click.get_current_context().ensure_object(GlobalOptions).command_line_target()
            target = target._replace(endpoint=endpoints or target.endpoint)
            action = write_bundle(bundle, directory, name, target)
            click.echo(f"{bundle}  {action}", err=is_piped)


@certs.command(name="etcd")
@click.argument("users", nargs=-1, type=IDENTIFIER)
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME",
    help="Create a TLS server certificate and key for this node. Can be repeated.",
)
@_host_option
@dir_option
@_days_option
def etcd_files(
    users: tuple[str, ...],
    nodes: tuple[str, ...],
    hosts: tuple[str, ...],
    directory: Path,
    days: int | None,
) -> None:
    """Create X.509 (TLS) certificates for the etcd API.

    \b
    dkvctl certs etcd --node n1 --host n1.example.com
    dkvctl certs etcd patroni

    Writes NAME.etcd.crt and NAME.etcd.key, to be used together with etcd-ca.crt. A node certificate
    is valid for the node's name, localhost, and the most recently specified hosts. Renewal also
    replaces the key, so copy both files. A user also needs permissions: see `dkvctl access grant`.
    """
    if not users and not nodes:
        raise click.UsageError("specify a user name or --node NAME")
    if hosts and not nodes:
        raise click.UsageError("--host requires --node NAME")
    with open_ca(directory, names=users + nodes) as ca:
        click.echo(create_x509_issuer(ca).ensure_all(users, nodes, hosts, days))
    for user in users:
        _print_user_reminder(user)


@certs.command()
@click.argument("names", nargs=-1, type=IDENTIFIER)
@dir_option
@_days_option
@click.option(
    "--new-key",
    is_flag=True,
    help="Also generate a new private key. The old certificate and key are kept under new file "
    "names. If the old key was encrypted, you are prompted for a new passphrase.",
)
def renew(names: tuple[str, ...], directory: Path, days: int | None, new_key: bool) -> None:
    """Renew certificates, or rotate their keys.

    Renews the certificates given in NAMES. By default, renews all certificates, including the CA's,
    that have less than 30 days and less than a third of their lifetime left, unless they are
    revoked.

    Private keys are reused unless they were revoked. Copy each new .cert file over the old one
    wherever it is used, and also copy `trust` if the CA was renewed. Running nodes and clients
    reload the files automatically. To update a bundle, rerun the `dkvctl certs client` command that
    created it. Certificates for the etcd API get a new key, so copy both NAME.etcd.crt and
    NAME.etcd.key.

    Renewing `server` or a node changes nothing on any client.
    """
    if new_key and not names:
        raise click.UsageError("--new-key requires at least one certificate name")
    with open_ca(directory) as ca:
        ca.trust()  # Fails if there is no CA, which this command must not create.
        if not names:
            _print_authority(ca, ca.ensure_authority())
        for line in renew_certificates(
            ca,
            names,
            days,
            new_key=new_key,
            get_new_passphrase=prompt_replacement_passphrase,
            report_note=lambda note: click.echo(note, err=True),
        ):
            click.echo(line)


certs.add_command(
    LazyCommand(
        "status",
        "Show the certificates that members and clients use.",
        "dkv_cli.ctl.commands.certs_status",
    )
)
certs.add_command(
    LazyCommand(
        "rotate",
        "Replace the CA and all keys without downtime.",
        "dkv_cli.ctl.commands.certs_rotate",
    )
)
certs.add_command(
    LazyCommand(
        "revoke",
        "Revoke the certificates of a client or a node.",
        "dkv_cli.ctl.commands.certs_revoke",
    )
)


@certs.command()
@click.argument("files", nargs=-1, required=True, type=FILE)
def show(files: tuple[Path, ...]) -> None:
    """Show the details of certificates, bundles and trust files.

    To validate a certificate, use `dkvctl certs verify`.
    """
    for path in files:
        for line in _describe_file(path):
            click.echo(line)


@certs.command()
@click.argument("files", nargs=-1, required=True, type=FILE)
@click.option(
    "--cacert",
    type=FILE,
    help="Trust file to verify against.  [default: the one in the bundle, or in the certificate's "
    "directory]",
)
def verify(files: tuple[Path, ...], cacert: Path | None) -> None:
    """Check that certificates and bundles are valid.

    Verifies the signature and the validity period, and that the private key matches.

    Revocations are detected only if the file or --cacert is in the CA directory. The cluster is not
    contacted; use `dkvctl access list NAME` to see its revocations.
    """
    now_s = int(time.time())
    for path in files:
        certificate, key_status = verify_file(path, cacert, now_s)
        click.echo(
            f"{path}: OK, {describe_certificate(certificate)}; {_KEY_STATUS_TEXT[key_status]}"
        )
        if warning := describe_expiry(certificate.not_after, now_s):
            click.echo(f"warning: {path} {warning}", err=True)
        if certificate.role in CLIENT_ROLES:
            command = f"dkvctl access list {certificate.name}"
            click.echo(f"To check the cluster's revocation list, run `{command}`.", err=True)


def open_ca(path: Path, *, create: bool = False, names: Sequence[str] = ()) -> CertificateDirectory:
    """Return a CA directory that prompts for passphrases."""
    return CertificateDirectory(path, now_ms(), prompt_passphrase, create=create, names=names)


def _prompt_new_passphrase(lock: bool) -> str | None:
    return prompt_secret("New passphrase", repeat=True) if lock else None


def prompt_replacement_passphrase(key_file: Path) -> str | None:
    """Ask for the passphrase of a key that replaces `key_file`. None means no encryption."""
    prompt = f"New passphrase for {key_file} (leave empty for no encryption)"
    return prompt_secret(prompt, repeat=True, allow_empty=True) or None


def _print_authority(directory: CertificateDirectory, action: str) -> None:
    key = directory.path / "authority.key"
    trust = directory.path / "trust"
    # "created" is a new CA, and "completed" is an existing CA key that had no trust file yet.
    if action in ("created", "completed"):
        click.echo(f"{key}  CA private key; keep it secret, and copy it to no node")
        action = "created"
    click.echo(f"{trust}  {action or 'unchanged'}: trust file; every node and client needs a copy")


def _print_user_reminder(name: str) -> None:
    command = f"role assign admin {name}" if name == ADMIN else f"grant {name} --write PREFIX"
    click.echo(
        f"The etcd certificate has only what user {name} is given. If that is nothing yet, "
        f"run `dkvctl access {command}` once the cluster is running.",
        err=True,
    )


def _print_issued(directory: CertificateDirectory, result: IssueResult) -> None:
    click.echo(describe_result(directory, result))
    if permits := _PERMITS.get(result.certificate.role):
        click.echo(f"  This certificate {permits.format(name=result.certificate.name)}.")


def _describe_file(path: Path) -> list[str]:
    text = read_file(path, max_bytes=MAX_BUNDLE_BYTES)
    if is_bundle(text):
        bundle = load_bundle(path)
        return [
            f"{path}: bundle, {describe_certificate(bundle.certificate)}",
            f"  key {'encrypted' if is_encrypted(path) else 'not encrypted'}",
            f"  endpoints {','.join(bundle.endpoints) or 'none'}",
            *_describe_trust(bundle.trust),
        ]
    if b"DKV AUTHORITY" in text:
        return [f"{path}: trust file", *_describe_trust(load_trust(path))]
    trust = load_trust(find_trust_file(path))
    certificate = read_certificate(text, trust.authority_keys, str(path))
    return [f"{path}: {describe_certificate(certificate)}, CA {fingerprint(certificate.issuer)}"]


def _describe_trust(trust: Trust) -> list[str]:
    lines = [
        f"trust domain {fingerprint(trust.domain)}, generation {trust.generation}",
        *(authority.describe() for authority in trust.authorities),
        *map(describe_key, (*trust.server_certificates, *trust.node_certificates)),
    ]
    return [f"  {line}" for line in lines]
