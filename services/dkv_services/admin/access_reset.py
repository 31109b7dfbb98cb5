"""Discard the access rules that an intruder may have changed, online or in a restore.

An intruder with a stolen admin key can write to the cluster, but not to the CA's directory. So a
reset keeps only what that directory records: the genuine revocations.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dkv._errors import after_change
from dkv._host.clock import now_ms
from dkv._protocol import ops
from dkv._protocol.access import Revocation
from dkv._security.certificate import Certificate
from dkv.client import Client
from dkv_actors.core.kv.access import Access, access_from_result, reset_access, revocation_id
from dkv_services.admin.revocations import revocation_expiry_s, send_revocation
from dkv_services.certs.revocation_file import RevocationRecord
from dkv_services.tool_errors import AccessDeniedError, PreconditionError

_RESTORE_AUTHOR = "restore"


class ResetPlan(NamedTuple):
    """What a reset changes.

    Attributes:
        users: The names of the users to delete.
        roles: The names of the roles to delete.
        unrecorded: The revocations to delete.
        missing: The CA's records to add.
        enables_auth: Whether authentication is still to be enabled.
    """

    users: list[str]
    roles: list[str]
    unrecorded: list[Revocation]
    missing: list[RevocationRecord]
    enables_auth: bool

    @property
    def is_empty(self) -> bool:
        """Whether the rules already are those that a reset leaves."""
        return not any(self)


def plan_reset(access: Access, records: Sequence[RevocationRecord]) -> ResetPlan:
    """Compare access rules with the revocations that the CA has recorded."""
    # An entry that expires before the certificates that it covers does not count. Neither do
    # further copies of an entry, with which an intruder could fill the list.
    entries = {
        RevocationRecord(entry.name, entry.serial, entry.public_key or None): entry
        for entry in access.revoked
        if entry.until >= revocation_expiry_s(entry.serial)
    }
    genuine = {entries[record] for record in records if record in entries}
    return ResetPlan(
        users=sorted(access.users),
        roles=sorted(access.roles),
        unrecorded=[entry for entry in access.revoked if entry not in genuine],
        missing=[record for record in _unexpired(records) if record not in entries],
        enables_auth=not access.auth_enabled,
    )


def _unexpired(records: Sequence[RevocationRecord]) -> list[RevocationRecord]:
    now_s = now_ms() // 1_000
    unique = dict.fromkeys(records)
    return [record for record in unique if revocation_expiry_s(record.serial) >= now_s]


def build_reset_rules(records: Sequence[RevocationRecord]) -> Access:
    """Return the rules with which a restored cluster starts after a reset."""
    return reset_access(
        tuple(
            Revocation(
                name=record.name,
                serial=record.serial,
                until=revocation_expiry_s(record.serial),
                public_key=record.key or b"",
                author=_RESTORE_AUTHOR,
                timestamp_ms=record.serial,
            )
            for record in _unexpired(records)
        )
    )


def fetch_reset_plan(kv: Client, records: Sequence[RevocationRecord]) -> ResetPlan:
    """Like `plan_reset`, for the current rules of the cluster of the admin client `kv`.

    Raises:
        RequestError: The rules could not be fetched.
    """
    return plan_reset(access_from_result(kv.access.rules(consistency="linearizable")), records)


def reset_cluster(
    kv: Client, caller: Certificate, plan: ResetPlan, records: Sequence[RevocationRecord]
) -> None:
    """Reset the access rules of a running cluster. After an interruption, call this again.

    Args:
        kv: A client whose certificate carries the admin role.
        caller: That certificate.
        plan: The result of `fetch_reset_plan`. No other revocation is deleted.
        records: The revocations that the CA has recorded.

    Raises:
        AccessDeniedError: The caller is revoked in `records`, and nothing has changed. Or its
            certificate is too old to delete some revocations, and everything else has been reset.
        PreconditionError: Someone else changed the rules in the meantime.
        RequestError: A request failed.
    """
    renewal = f"run `dkvctl certs renew --new-key {caller.name}`, and rerun this command"
    if any(record.covers(caller) for record in records):
        raise AccessDeniedError(f"the CA records your certificate as revoked; {renewal}")
    # Revocations that are too new must not stop the rest. An intruder who is still logged in as a
    # user could otherwise prevent every reset, by adding one each second.
    deletable = [entry for entry in plan.unrecorded if entry.timestamp_ms < caller.serial]
    kv.access.reset()
    with after_change("deleting the users and roles"):
        _reconcile_revocations(kv, caller, deletable, plan.missing)
        kv.access.reset()  # A key whose revocation was missing may have added users until now.
        remaining = fetch_reset_plan(kv, records)
    if any(entry.timestamp_ms >= caller.serial for entry in remaining.unrecorded):
        raise AccessDeniedError(
            "users and roles were deleted, but some revocations remain, because deleting one needs "
            f"a certificate that was issued after it; {renewal}"
        )
    if not remaining.is_empty:
        raise PreconditionError(
            "someone changed the access rules during the reset; find the author with `dkvctl "
            "access list`, revoke that certificate if it is stolen, and rerun this command"
        )


def _reconcile_revocations(
    kv: Client, caller: Certificate, unrecorded: list[Revocation], missing: list[RevocationRecord]
) -> None:
    # Delete first, to free space in the list. But while a name's genuine revocation is missing, its
    # widest unrecorded one may be all that blocks a stolen key, so that one is deleted last.
    widest = {entry.name: entry for entry in sorted(unrecorded)}
    deferred = {widest[record.name] for record in missing if record.name in widest}
    _delete(kv, (entry for entry in unrecorded if entry not in deferred))
    for record in missing:
        send_revocation(kv, record)
    # An entry with the same identity as a new one has been replaced by it.
    added = {(record.name, record.serial, caller.name, record.key or b"") for record in missing}
    _delete(kv, (entry for entry in deferred if revocation_id(entry) not in added))


def _delete(kv: Client, entries: Iterable[Revocation]) -> None:
    for entry in entries:
        kv.execute(ops.AccessUnrevoke(entry.name, entry.serial, entry.author, entry.public_key))
