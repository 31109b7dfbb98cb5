"""Decide whether a cluster is ready for a step of `dkv_services.certs.rotation`.

Clients do not report what they trust. A client verifies its own certificate, so one from the new CA
proves that the client has the new trust file, and therefore knows the next server key.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from dkv._errors import Misconfigured
from dkv._security.certificate import Certificate, fingerprint
from dkv._security.trust_file import Trust
from dkv_services.admin.certificate_status import CertificateStatus, MemberCertificates

_MAX_STATUS_AGE_MS = 10 * 60_000
_TRUST_FILES = {"ca": "trust file", "peer-ca": "peer trust file", "etcd-ca": "etcd-ca.crt"}


def parse_status(text: bytes) -> CertificateStatus:
    """Parse the output of `dkvctl certs status -o json`.

    Raises:
        Misconfigured: The text is something else.
    """
    try:
        return msgspec.json.decode(text, type=CertificateStatus)
    except (msgspec.DecodeError, UnicodeError) as error:
        message = f"--status is not the output of `dkvctl certs status -o json`: {error}"
        raise Misconfigured(message) from error


def check_status(status: CertificateStatus, trust: Trust, now_ms: int) -> None:
    """Raise `Misconfigured` unless the status is recent and from the trust file's domain."""
    if status.trust_domain != trust.domain.hex():
        raise Misconfigured(
            "the cluster's certificates do not come from this CA directory; check --dir and "
            "which cluster dkvctl connects to"
        )
    if abs(now_ms - status.timestamp_ms) > _MAX_STATUS_AGE_MS:
        raise Misconfigured(
            "--status is not from the last ten minutes; run `dkvctl certs status -o json` again, "
            "or check the clocks"
        )


def revoked_serials(status: CertificateStatus, issued: Iterable[Certificate]) -> dict[str, int]:
    """Return the highest revoked serial by name, counting `issued` certificates of revoked keys."""
    serials = dict(status.revoked)
    for cert in issued:
        if cert.curve_key.hex() in status.revoked_keys:
            serials[cert.name] = max(cert.serial, serials.get(cert.name, 0))
    return serials


def find_blockers(
    step: str, trust: Trust, status: CertificateStatus, skip: Collection[str]
) -> list[str]:
    """Return the reasons why a step's files could lock out a member or a client.

    Args:
        step: "clients", "nodes" or "finish". Each also has the conditions of those before it.
        trust: The CA directory's trust file, with both CAs.
        status: What the members report.
        skip: The names of the members and clients that may be locked out.
    """
    new, old = map(fingerprint, trust.authority_keys)
    blockers = []
    voters = {member.name for member in status.members if member.is_voter}
    if 2 * len(voters.difference(skip)) <= len(voters):
        blockers.append("the members that are not skipped are no majority")
    for member in status.members:
        # A skipped member's clients still count, because they can move to another member.
        if step != "clients":
            blockers.extend(_find_old_clients(member, old, skip, status.revoked))
        if member.name in skip:
            continue
        if member.error:
            blockers.append(f"member {member.name} cannot be checked: {member.error}")
            continue
        blockers.extend(_find_old_trust(member, old, new))
        if step == "finish":
            blockers.extend(_find_old_node_keys(member, old, skip))
    return list(dict.fromkeys(blockers))


def _issuers(member: MemberCertificates, kind: str) -> set[str]:
    return {cert.issuer for cert in member.certificates if cert.kind == kind}


def _find_old_trust(member: MemberCertificates, old: str, new: str) -> Iterator[str]:
    for kind, file in _TRUST_FILES.items():
        issuers = _issuers(member, kind)
        # The etcd port may be off, or use only an external CA.
        if new not in issuers and (kind == "ca" or old in issuers):
            yield f"member {member.name} has not loaded the new {file}"


def _find_old_clients(
    member: MemberCertificates, old: str, skip: Collection[str], revoked: Mapping[str, int]
) -> Iterator[str]:
    for cert in member.certificates:
        is_revoked = cert.name in revoked and cert.serial <= revoked[cert.name]
        if cert.is_client and cert.issuer == old and cert.name not in skip and not is_revoked:
            yield f"{cert.description} from the old CA is still in use"
    # The old CA's clients are listed first, so any other client shows that none was omitted.
    is_all_old = {old} in (_issuers(member, "client"), _issuers(member, "etcd-client"))
    if member.clients_omitted and is_all_old:
        yield f"member {member.name} may have more clients of the old CA than it can list"


def _find_old_node_keys(
    member: MemberCertificates, old: str, skip: Collection[str]
) -> Iterator[str]:
    for cert in member.certificates:
        if cert.issuer != old:
            continue
        if cert.kind in ("server", "node", "etcd-server"):
            yield f"member {member.name} still uses its old {cert.kind} certificate"
        elif cert.kind == "member" and cert.name not in skip:
            yield f"the cluster has not yet recorded the new key of member {cert.name}"
