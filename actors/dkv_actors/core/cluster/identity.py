"""The identity of a cluster, and how to explain why two nodes belong to different clusters."""

from hashlib import blake2b
from typing import NamedTuple

from dkv._ids import ClusterSeed
from dkv_actors.core.messages.messages import ClusterMismatched

_FINGERPRINT_BYTES = 8


class ClusterIdentity(NamedTuple):
    """The cluster that a node's data directory belongs to.

    Attributes:
        seed: The bootstrap settings: initial members, cluster token and trust domain.
        cluster_id: The id that is derived from `seed`.
        genesis_checksum: The checksum of the first log entry, which contains `seed`.
        directory: The path of the data directory, for error messages.
    """

    seed: ClusterSeed
    cluster_id: bytes
    genesis_checksum: bytes
    directory: str

    def make_mismatch_message(self) -> ClusterMismatched:
        """Summarize the settings for a node of another cluster, so that it can log what differs."""
        # The hash is enough to compare two tokens, but does not reveal the token.
        token_hash = blake2b(
            self.seed.token.encode(), digest_size=_FINGERPRINT_BYTES, person=b"dkv token"
        )
        # The `_check` fields are fingerprints of the token and of the trust domain.
        return ClusterMismatched(
            names=tuple(sorted(self.seed.names)),
            token_check=token_hash.digest(),
            domain_check=self.seed.trust_domain[:_FINGERPRINT_BYTES],
        )

    def describe_mismatch(self, remote: ClusterMismatched) -> str:
        """Return a log message that lists how another node's settings differ from this node's."""
        local = self.make_mismatch_message()
        differences = []
        if remote.names != local.names:
            differences.append(
                f"--initial-cluster differs (peer: {', '.join(remote.names)}; local: "
                f"{', '.join(local.names)})"
            )
        if remote.token_check != local.token_check:
            differences.append("--initial-cluster-token differs")
        if remote.domain_check != local.domain_check:
            differences.append("the peer's certificates come from a different CA directory")
        if not differences:
            return "the two nodes do not come from the same run of `dkv restore`"
        return "; ".join(differences)
