"""Convert the options of `dkv` to the settings of a node."""

from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import click

from dkv._errors import Misconfigured
from dkv._ids import (
    WILDCARD_HOSTS,
    Address,
    check_name,
    parse_address,
    parse_members,
)
from dkv._limits import MS, RequestLimits
from dkv._security.errors import CertificateError
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.raft.settings import RETENTION, LogRetention, RaftSettings
from dkv_actors.core.timing import Timing
from dkv_actors.runtime.settings import CertificateFiles, Settings
from dkv_cli.node.addresses import NodeAddresses, parse_initial_cluster
lazy from dkv_actors.runtime.etcd_port.supervisor import ChildSpec
lazy from dkv_cli.node.etcd_options import build_child_spec

# The option for each field of `CertificateFiles`, in order, and its default file name in --certs.
CERTIFICATE_OPTIONS = {
    "peer_cert_file": "{name}.cert",
    "peer_key_file": "{name}.key",
    "peer_trusted_ca_file": "trust",
    "cert_file": "server.cert",
    "key_file": "server.key",
    "trusted_ca_file": "trust",
}


def explicit_options(ctx: click.Context) -> set[str]:
    """Return the names of the options that were set on the command line."""
    source = click.core.ParameterSource.COMMANDLINE
    return {name for name in ctx.params if ctx.get_parameter_source(name) is source}


def build_settings(params: dict[str, Any], defaulted: Collection[str] = ()) -> Settings:
    """Convert click's parameters to node settings.

    Args:
        params: The values by name.
        defaulted: The names of those that the user has not set.

    Raises:
        Misconfigured: An option is invalid.
    """
    name = check_name(params["name"], "--name")
    listen_peer = parse_address(
        params["listen_peer_address"], "--listen-peer-address", needs_host=False
    )
    listen_client = parse_address(
        params["listen_client_address"], "--listen-client-address", needs_host=False
    )
    timing = Timing(
        heartbeat_us=params["heartbeat_interval_ms"] * MS,
        election_us_min=params["election_timeout_ms"] * MS,
        election_us_max=2 * params["election_timeout_ms"] * MS,
        step_down_us=2 * params["election_timeout_ms"] * MS,
    )
    retention = _build_log_retention(params["log_keep_entries"], params["log_keep_bytes"])
    topology = _resolve_topology(params, listen_peer, listen_client)
    prefers_loopback = params["insecure"] and not params["listen_all_interfaces"]
    return Settings(
        name=name,
        data_dir=params["data_dir"] or Path(f"{name}.dkv"),
        listen_peer=listen_peer,
        listen_client=listen_client,
        members=topology.members,
        advertised=topology.advertised,
        contacts=topology.contacts,
        joining=topology.joining,
        token=params["initial_cluster_token"],
        files=_find_certificate_files(params),
        limits=RequestLimits(params["value_bytes_max"], params["txn_ops_max"]),
        raft=RaftSettings(
            timing,
            None if params["log_keep_all"] else retention,
            # A cap on the feature level keeps a downgrade possible.
            max_feature_level=params["feature_level_max"],
            # True if, given an empty data directory, the node would create a single-node cluster.
            bootstraps_alone=not topology.joining and set(topology.members) <= {name},
        ),
        policy=StorageLimits(
            quota=params["quota"],
            history_versions=params["history_versions_max"],
            history_bytes=params["history_bytes_max"],
            long_history_bytes=params["long_history_bytes_max"],
        ),
        slow_request_us=params["slow_request_ms"] * MS,
        metrics=_parse_metrics_address(params["metrics_address"]),
        peer_prefers_loopback=bool(prefers_loopback) and "listen_peer_address" in defaulted,
        client_prefers_loopback=bool(prefers_loopback) and "listen_client_address" in defaulted,
    )


def build_etcd_spec(
    params: dict[str, Any], explicit: set[str], settings: Settings
) -> ChildSpec | None:
    """Describe the etcd port, or return None if that is disabled."""
    if params["listen_etcd"].strip():
        return build_child_spec(params, settings)
    for name in sorted(explicit):
        if "etcd" in name and "listen_etcd" not in explicit:
            raise Misconfigured(f"--{name.replace('_', '-')} requires --listen-etcd HOST:PORT")
    return None


def _parse_metrics_address(text: str) -> Address | None:
    text = text.strip()
    return parse_address(text, "--metrics-address", needs_host=False) if text else None


def _build_log_retention(entries: int, size_bytes: int) -> LogRetention:
    """Build the log retention, scaling down its other thresholds if `entries` is small."""
    catch_up_entries = min(RETENTION.catch_up_entries, entries // 2)
    step = min(RETENTION.step, max(entries // 8, 1))
    return LogRetention(catch_up_entries, entries, step, size_bytes)


class _Topology(NamedTuple):
    """The fields of `Settings` that describe the other nodes and how to join them."""

    members: dict[str, Address]  # Peer addresses by node name.
    advertised: dict[str, Address]  # Client addresses by node name.
    contacts: tuple[Address, ...]  # Client addresses through which this node can join.
    joining: bool  # Whether a node without data joins a cluster instead of bootstrapping one.


def _resolve_topology(params: dict[str, Any], peer: Address, client: Address) -> _Topology:
    """Resolve all node addresses. `peer` and `client` are this node's listen addresses."""
    name = params["name"]
    pattern = params["host"].strip()  # A host name in which {name} stands for a node's name.
    members, clients = parse_initial_cluster(
        params["initial_cluster"], pattern, peer.port, client.port
    )
    is_unlisted = bool(members) and name not in members
    if name not in members and (pattern or is_unlisted):
        host = pattern or ("" if peer.host in WILDCARD_HOSTS else peer.host)
        own_addresses = parse_initial_cluster(name, host, peer.port, client.port)
        members = members | own_addresses.peers
        clients = clients | own_addresses.clients
    if params["advertise_nodes"].strip():
        clients |= parse_members(params["advertise_nodes"], "--advertise-nodes")
    joins_existing = params["initial_cluster_state"] == "existing"
    return _Topology(
        members=members,
        advertised=clients,
        contacts=NodeAddresses(members, clients).contacts(name, client.port),
        joining=is_unlisted or joins_existing,
    )


def _find_certificate_files(params: dict[str, Any]) -> CertificateFiles | None:
    if params["insecure"]:
        return None
    directory = params["certs"]
    missing = [
        f"--{name.replace('_', '-')}" for name in CERTIFICATE_OPTIONS if params[name] is None
    ]
    if missing and directory is None:
        options = "--certs" if len(missing) == len(CERTIFICATE_OPTIONS) else ", ".join(missing)
        raise CertificateError(
            "a node requires certificates; create them with `dkvctl certs cluster NODE...` and "
            f"pass {options}, or use --insecure to run without authentication or encryption"
        )
    name = params["name"]
    return CertificateFiles(
        *(
            params[option] or directory / file.format(name=name)
            for option, file in CERTIFICATE_OPTIONS.items()
        )
    )
