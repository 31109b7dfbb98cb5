"""`dkvctl certs status`: report the certificates that a cluster uses."""

from collections import defaultdict

import click
import msgspec

from dkv._protocol.status import CERTIFICATE_KINDS, CertificateInfo
from dkv._security.expiry import format_date
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.output import print_note, print_result, print_rows, print_warning
from dkv_services.admin.certificate_status import (
    CertificateStatus,
    fetch_certificate_status,
    find_old_authorities,
)
from dkv_services.formatting.json_values import JsonObject

_COLUMNS = ("kind", "name", "ca", "expires", "nodes")


@click.command(cls=CtlCommand)
@click.pass_obj
def status(global_options: GlobalOptions) -> None:
    """Show the certificates that members and clients use.

    Lists the CA and expiry date of each certificate, and the nodes that report it. During a CA
    rotation, whatever still depends on the old CA is marked "old". Requires the admin role.

    The kinds ca, peer-ca and etcd-ca are the CAs that a node trusts on its three ports. The kind
    member is a node's certificate as recorded in the cluster's member list.

    A client stays listed for 24 hours after it disconnects, unless its name connects with a newer
    certificate or the node restarts. etcd clients that only use a password are not listed.

    The output of -o json is the input of `dkvctl certs rotate --status`.
    """
    result = fetch_certificate_status(global_options.client_options())
    output_format = global_options.output_format
    if output_format in ("json", "jsonl"):
        print_result(output_format, msgspec.to_builtins(result), "")
    else:
        print_rows(output_format, _format_rows(result), _COLUMNS)
    for member in result.members:
        if member.error:
            print_warning(f"cannot list all certificates of {member.name}: {member.error}")
        if member.clients_omitted:
            print_note(f"Further clients of {member.name}, not listed: {member.clients_omitted:,}")


def _format_rows(result: CertificateStatus) -> list[JsonObject]:
    nodes: dict[CertificateInfo, list[str]] = defaultdict(list)
    for member in result.members:
        for certificate in member.certificates:
            nodes[msgspec.structs.replace(certificate, is_connected=False)].append(member.name)
    labels = {issuer: f"{issuer} (old)" for issuer in find_old_authorities(result)}
    ranks = {kind: rank for rank, kind in enumerate(CERTIFICATE_KINDS)}
    return [
        {
            "kind": cert.kind,
            "name": cert.name or "-",
            "ca": labels.get(cert.issuer, cert.issuer or "external"),
            "expires": "-" if cert.kind == "member" else format_date(cert.expires_at_ms // 1_000),
            "nodes": ",".join(nodes[cert]),
        }
        for cert in sorted(nodes, key=lambda cert: (ranks.get(cert.kind, len(ranks)), cert.name))
    ]
