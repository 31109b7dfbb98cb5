"""Send the revocations of the CA's folder to the cluster, and find those that the folder lacks.

Whoever has stolen an admin's key can write to the cluster, but not to the folder. So the folder
decides which revocations are genuine.
"""

from collections.abc import Sequence

from dkv.client import Client, Revocation
from dkv.security.issuing.authority import AUTHORITY_DAYS, DAY_S
from dkv.security.issuing.revocation_file import RevocationRecord


def send(kv: Client, revoked: RevocationRecord) -> None:
    """Add one revocation to the cluster.

    Raises:
        RequestError: The cluster has refused it, or has not answered.
    """
    kv.access_revoke(
        revoked.name, serial=revoked.serial, until=_expiry_s(revoked.serial), key=revoked.key
    )


def _expiry_s(serial: int) -> int:
    # A renewal overwrites the certificate before it, which may have been valid for longer, and a
    # folder may be a copy. So only the longest possible validity is certain to cover all.
    return serial // 1_000 + (AUTHORITY_DAYS + 1) * DAY_S


class Comparison:
    """How the cluster's revocations differ from those that the folder records.

    Attributes:
        unrecorded: What `author` has revoked in the cluster, and the folder does not record.
        missing: What the folder records, and the cluster lacks.
        is_author_revoked: Whether the cluster has the folder's latest revocation of `author`.
    """

    def __init__(
        self, in_cluster: Sequence[Revocation], in_folder: Sequence[RevocationRecord], author: str
    ) -> None:
        recorded = set(in_folder)
        present = {
            _as_recorded(each) for each in in_cluster if each.until >= _expiry_s(each.serial)
        }
        self.unrecorded = [
            each
            for each in in_cluster
            if each.author == author and _as_recorded(each) not in recorded
        ]
        self.missing = [each for each in in_folder if each not in present]
        latest = max((each.serial for each in recorded if each.name == author), default=None)
        self.is_author_revoked = any(
            each.name == author and each.serial == latest for each in recorded & present
        )

    def repair(self, kv: Client) -> None:
        """Delete the unrecorded revocations, and add the missing ones. It can be repeated.

        Raises:
            RequestError: The cluster has refused a step, or has not answered.
        """
        # Deleting makes room, so it comes first. But an unrecorded revocation of a name with a
        # missing one may be all that keeps a stolen key out, so it stays until that one is back.
        exposed = {each.name for each in self.missing}
        _delete(kv, [each for each in self.unrecorded if each.name not in exposed])
        for revoked in self.missing:
            send(kv, revoked)
        _delete(kv, [each for each in self.unrecorded if each.name in exposed])


def _as_recorded(revocation: Revocation) -> RevocationRecord:
    return RevocationRecord(revocation.name, revocation.serial, revocation.key or None)


def _delete(kv: Client, revocations: Sequence[Revocation]) -> None:
    for each in revocations:
        kv.execute("access_unrevoke", each.name, each.serial, each.author, each.key or None)
