"""A node's settings and their validation.

This module reads no files, flags or environment variables. The CLI passes their values in.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from dkv._errors import Misconfigured
from dkv._ids import Address, check_name
from dkv._limits import INT_MAX, MS, RequestLimits
from dkv._release import MIN_SUPPORTED_LEVEL
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.limits import check_limits
from dkv_actors.core.raft.settings import RaftSettings

_LOOPBACK = "127.0.0.1"


class CertificateFiles(NamedTuple):
    """Paths of a node's certificates and keys; see docs/certificates.md.

    The `peer_` files secure the peer port, and the others the client port.
    """

    peer_cert: Path
    peer_key: Path
    peer_trust: Path
    server_cert: Path
    server_key: Path
    trust: Path


class Settings(NamedTuple):
    """The settings of one node.

    Attributes:
        name: The node's member name.
        data_dir: The data directory.
        listen_peer: The address of the peer port.
        listen_client: The address of the client port.
        members: Peer addresses by member name. If empty, the node uses those that it has stored.
        advertised: Client addresses by member name, as reported to clients.
        token: The initial cluster token, which distinguishes otherwise identical clusters.
        joining: Whether an empty data directory joins a cluster instead of bootstrapping one.
        files: The certificates and keys, or None in insecure mode.
        limits: The largest requests that this node accepts.
        raft: Raft's timing and log retention.
        contacts: Client addresses of other nodes, through any of which this node may join.
        policy: How much live data and history the key-value database may keep.
        slow_request_us: Requests that take longer are logged. 0 disables this.
        metrics: The address of the HTTP server for metrics, if any.
        peer_prefers_loopback: Whether `narrow_to_loopback` may change `listen_peer`.
        client_prefers_loopback: Whether it may change `listen_client`.
    """

    name: str
    data_dir: Path
    listen_peer: Address = Address("", 2380)
    listen_client: Address = Address("", 3000)
    members: Mapping[str, Address] = frozendict()
    advertised: Mapping[str, Address] = frozendict()
    token: str = "dkv"
    joining: bool = False
    files: CertificateFiles | None = None
    limits: RequestLimits = RequestLimits()
    raft: RaftSettings = RaftSettings()
    contacts: tuple[Address, ...] = ()
    policy: StorageLimits = StorageLimits()
    slow_request_us: int = 0
    metrics: Address | None = None
    peer_prefers_loopback: bool = False
    client_prefers_loopback: bool = False

    def narrow_to_loopback(self, member_addresses: Iterable[str]) -> Settings:
        """Move the ports that prefer it to 127.0.0.1, unless a member has another address.

        Args:
            member_addresses: The members' known addresses, as HOST:PORT. Empty ones are ignored.
        """
        addresses = (*member_addresses, *map(str, self.advertised.values()))
        hosts = {address.rpartition(":")[0] for address in addresses if address}
        if hosts - {_LOOPBACK, "localhost"}:
            return self
        peer = Address(_LOOPBACK, self.listen_peer.port)
        client = Address(_LOOPBACK, self.listen_client.port)
        return self._replace(
            listen_peer=peer if self.peer_prefers_loopback else self.listen_peer,
            listen_client=client if self.client_prefers_loopback else self.listen_client,
        )

    def shared_options(self) -> dict[str, str]:
        """Return the options that should be equal on all members, as an operator would set them.

        If they differ, the cluster's behaviour depends on which node leads or gets a request.
        """
        return {
            "--value-bytes-max": str(self.limits.value_bytes_max),
            "--txn-ops-max": str(self.limits.txn_ops_max),
            "--quota": str(self.policy.quota),
            "--history-versions-max": str(self.policy.history_versions),
            "--history-bytes-max": str(self.policy.history_bytes),
            "--long-history-bytes-max": str(self.policy.long_history_bytes or "off"),
            "--heartbeat-interval-ms": str(self.raft.timing.heartbeat_us // MS),
            "--election-timeout-ms": str(self.raft.timing.election_us_min // MS),
        }


def check_settings(settings: Settings) -> None:
    """Validate the settings.

    Raises:
        Misconfigured: A setting is invalid or contradicts another.
    """
    check_name(settings.name, "--name")
    check_limits(settings.limits, settings.raft.timing)
    if settings.metrics in (settings.listen_peer, settings.listen_client):
        raise Misconfigured(
            f"--metrics-address {settings.metrics} conflicts with this node's client or peer "
            "address; choose another port"
        )
    # The feature level rises once all members have been upgraded, and older releases can then no
    # longer take part. An operator may cap the level to keep a downgrade possible, but not below
    # the lowest level that this release supports.
    max_level = settings.raft.max_feature_level
    if max_level is not None and not MIN_SUPPORTED_LEVEL <= max_level <= INT_MAX:
        raise Misconfigured(
            f"--feature-level-max must be at least {MIN_SUPPORTED_LEVEL} and below 2^63, "
            f"got {max_level}"
        )
    if min(settings.policy) < 0:
        raise Misconfigured("--quota and the limits on history must not be negative")
    unknown_names = sorted(set(settings.advertised) - set(settings.members or settings.advertised))
    # A joining node does not have to list the other members.
    if unknown_names and not settings.joining:
        raise Misconfigured(
            "--advertise-nodes lists nodes that are not in --initial-cluster: "
            f"{', '.join(unknown_names)}"
        )
