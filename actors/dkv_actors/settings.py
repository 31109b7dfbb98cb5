"""The settings of a node, and the rules that they must fulfil together.

This module reads no files, flags or environment variables; `cli` passes their values in.
"""

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from dkv.errors import Misconfigured
from dkv.ids import Address, check_name
from dkv.kv.retention import RetentionPolicy
from dkv.limits import ClusterLimits, check_limits
from dkv.raft.settings import RaftSettings
from dkv.release import MIN_SUPPORTED_LEVEL


class CertificateFiles(NamedTuple):
    """Paths of a node's certificates and keys; see docs/security.md."""

    peer_cert: Path
    peer_key: Path
    peer_trust: Path
    server_cert: Path
    server_key: Path
    trust: Path


class Settings(NamedTuple):
    """The settings of one node.

    members      name → peer address, as given (empty: as saved in the local settings)
    advertised   name → client address, for clients that ask for the members
    joining      an empty data directory joins a cluster, and does not begin one
    files        None: without security
    contacts     client addresses of other nodes; this node may join their cluster through any
    policy       how much history and how many bytes state.db may keep
    slow_us      requests that take longer get a log line (0: none does)
    metrics      the address where metrics are served
    """

    name: str
    data_dir: Path
    listen_peer: Address = Address("", 2380)
    listen_client: Address = Address("", 3000)
    members: Mapping[str, Address] = MappingProxyType({})
    advertised: Mapping[str, Address] = MappingProxyType({})
    token: str = "dkv"
    joining: bool = False
    files: CertificateFiles | None = None
    limits: ClusterLimits = ClusterLimits()
    raft: RaftSettings = RaftSettings()
    contacts: tuple[Address, ...] = ()
    policy: RetentionPolicy = RetentionPolicy()
    slow_request_us: int = 0
    metrics: Address | None = None


def check_settings(settings: Settings) -> None:
    """Raise `Misconfigured` with an explanation if the settings contradict each other."""
    check_name(settings.name, "--name")
    check_limits(settings.limits, settings.raft.timing)
    if settings.metrics in (settings.listen_peer, settings.listen_client):
        raise Misconfigured(
            f"--metrics-address {settings.metrics} is also a listening address of this node: "
            "choose another port"
        )
    if (
        settings.raft.max_feature_level is not None
        and settings.raft.max_feature_level < MIN_SUPPORTED_LEVEL
    ):
        raise Misconfigured(
            f"--feature-level-max must be at least {MIN_SUPPORTED_LEVEL}, the level of dkv 0.4: "
            "no older version can work with this one"
        )
    if min(settings.policy) < 0:
        raise Misconfigured("--compact-keep-revisions and --quota must not be negative")
    unknown_names = sorted(set(settings.advertised) - set(settings.members or settings.advertised))
    if unknown_names and not settings.joining:  # a node that joins need not name the other members
        raise Misconfigured(
            f"--advertise-nodes names {', '.join(unknown_names)}, which --initial-cluster does not name"
        )
