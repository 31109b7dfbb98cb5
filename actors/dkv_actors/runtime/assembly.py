"""Builds a node's four actors from its data directory, for real nodes and for the simulator.

A new directory gets a Raft log with one entry, the genesis entry, which each node derives from the
cluster's identity (`ClusterSeed`). An existing directory is verified first. Its log must agree with
the state machine's store, and with the watermark.
"""

from random import Random
from typing import NamedTuple

from dkv._errors import Code, ExitCode, FatalError, Misconfigured
from dkv._ids import ClusterSeed, generate_id
from dkv._limits import INT_MAX
from dkv._protocol.errors import InvalidRequestError
from dkv_actors.consensus.consensus import Consensus
from dkv_actors.core.cluster.identity import ClusterIdentity
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import STEP_SIZES, StepSizes
from dkv_actors.core.kv.store import Stores
from dkv_actors.core.limits import READ_CACHE_BYTES, StateLimits
from dkv_actors.core.log_store import (
    DIRECTORY_FORMAT,
    DiskSpace,
    HardState,
    LogStore,
    WatermarkStore,
)
from dkv_actors.core.messages.entries import CONFIGURATION_KINDS, genesis, is_intact
from dkv_actors.core.messages.messages import CertificatesLoaded, PeerList
from dkv_actors.core.raft.configuration import Configuration, apply_entry
from dkv_actors.core.raft.core import Raft
from dkv_actors.gateway.admission import Admission, Verifier
from dkv_actors.gateway.gateway import Gateway
from dkv_actors.gateway.leader_requests import MemberVerifier
from dkv_actors.log.log import Log
from dkv_actors.runtime.settings import Settings
from dkv_actors.runtime.storage import start_checks
from dkv_actors.state_machine.state_machine import StateMachine


def no_certificates(_text: bytes, _name: str, _wall_s: int) -> bytes:
    """Reject any member certificate, as a node in insecure mode must."""
    raise InvalidRequestError(
        Code.BAD_REQUEST,
        "cannot register a member certificate because the cluster runs with --insecure",
    )


class NodeSpec(NamedTuple):
    """Everything besides storage that is needed to build a node's actors.

    Attributes:
        settings: The node's settings.
        seed: The identity of the cluster that a new data directory will belong to.
        peer_list: The members' addresses, as known at startup.
        join_config: The cluster's configuration, if this node has just joined it.
        verify: Verifies a client's certificate. None in insecure mode.
        verify_member: Verifies a member's certificate and returns its key.
        certificates: The contents of the certificate files at startup.
        certificate_checks: Reads the members' certificates.
        sizes: How much work the state machine does in one step of a long job.
        cache_bytes: The capacity of the state machine's read cache.
        state_limits: The state machine's constants, which must be equal on all members.
    """

    settings: Settings
    seed: ClusterSeed
    peer_list: PeerList
    join_config: Configuration | None = None
    verify: Verifier | None = None
    verify_member: MemberVerifier = no_certificates
    certificates: CertificatesLoaded = CertificatesLoaded()
    certificate_checks: CertificateChecks = CertificateChecks()
    sizes: StepSizes = STEP_SIZES
    cache_bytes: int = READ_CACHE_BYTES
    state_limits: StateLimits = StateLimits()


class Actors(NamedTuple):
    """The four actors, and the identity of their node.

    No actor refers to another. A running node uses them only through `ActorFacade`.

    Attributes:
        consensus: Runs Raft.
        log: Persists log entries.
        state_machine: Applies committed entries and executes reads.
        gateway: Serves clients.
        boot_id: The random id of this run of the node.
        disk_id: The random id of the data directory.
        seed: The cluster's identity, as stored in the data directory.
    """

    consensus: Consensus
    log: Log
    state_machine: StateMachine
    gateway: Gateway
    boot_id: int
    disk_id: int
    seed: ClusterSeed


def assemble(
    spec: NodeSpec,
    log_store: LogStore,
    watermark_store: WatermarkStore,
    disk_space: DiskSpace,
    stores: Stores,
    rng: Random,
) -> Actors:
    """Create or verify the data directory, and build the actors.

    Args:
        spec: The node's settings and startup information.
        log_store: Stores log entries, term and vote.
        watermark_store: Stores a separate record of what the log must at least contain.
        disk_space: Measures free disk space.
        stores: Opens the state machine's storage.
        rng: The source of ids and election timeouts.

    Returns:
        The actors, ready to handle messages.

    Raises:
        FatalError: The files are unreadable, inconsistent, or belong to another node or cluster.
        Misconfigured: A setting contradicts the data directory.
    """
    try:
        return _assemble(spec, log_store, watermark_store, disk_space, stores, rng)
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error


def _assemble(
    spec: NodeSpec,
    log_store: LogStore,
    watermark_store: WatermarkStore,
    disk_space: DiskSpace,
    stores: Stores,
    rng: Random,
) -> Actors:
    settings = spec.settings
    peer_list = spec.peer_list
    hard_state = open_log(spec, log_store, watermark_store, rng)
    store = stores.state_store(hard_state.disk_id)
    recovered = start_checks.verify(log_store, watermark_store, store.meta())
    _check_settings_match(spec, recovered)
    boot_id = generate_id(rng)
    cluster_id = recovered.seed.cluster_id()
    directory = str(settings.data_dir)
    identity = ClusterIdentity(recovered.seed, cluster_id, hard_state.genesis_checksum, directory)
    raft = Raft(recovered.start, boot_id, settings.raft, rng)
    consensus = Consensus(
        raft,
        identity,
        peer_list,
        spec.certificates.nodes,
        spec.certificate_checks,
        spec.join_config,
        quota_bytes=settings.policy.quota,
    )
    log = Log(
        log_store,
        watermark_store,
        disk_space,
        recovered.hard_state,
        recovered.watermark,
        recovered.last,
        recovered.recent,
        recovered.config_indexes,
        Counters(),
    )
    state = State(store, spec.state_limits, cluster_id, cache_bytes=spec.cache_bytes)
    machine = StateMachine(
        state,
        stores,
        settings.name,
        boot_id,
        Counters(),
        settings.policy,
        spec.sizes,
        settings.limits.txn_ops_max,
    )
    counters = Counters()
    gateway = Gateway(
        settings.name,
        settings.limits,
        Admission(settings.limits, spec.verify, counters),
        spec.certificates,
        counters,
        consensus.node_info().to_message(),
        spec.verify_member,
        settings.raft.timing,
        settings.slow_request_us,
    )
    return Actors(consensus, log, machine, gateway, boot_id, hard_state.disk_id, recovered.seed)


def has_configuration(log_store: LogStore) -> bool:
    """Return whether the log has a Raft configuration, meaning that this node is or was a member.

    Raises:
        FatalError: The log cannot be read.
    """
    try:
        hard_state = log_store.hard_state()
        if hard_state is None:
            return False
        return hard_state.configuration().has_initial_config or any(
            entry.kind in CONFIGURATION_KINDS for entry in log_store.entries(1, INT_MAX)
        )
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error


def lacks_own_entry(log_store: LogStore) -> bool:
    """Return whether the log ends before the entry that made this node a member.

    A corrupt log gives False, so that startup continues to the checks that report the corruption.

    Raises:
        FatalError: The log cannot be read.
    """
    try:
        hard_state = log_store.hard_state()
        if hard_state is None:
            return True
        config = hard_state.configuration()
        checksum = hard_state.base.checksum
        for entry in log_store.entries(hard_state.base.index + 1, INT_MAX):
            is_member = config.get_disk_id(hard_state.name) == hard_state.disk_id
            if is_member or not is_intact(entry, checksum):
                return False
            config = apply_entry(entry, config)
            checksum = entry.checksum
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error
    is_member = config.get_disk_id(hard_state.name) == hard_state.disk_id
    return not is_member and not config.has_removed(hard_state.disk_id)


def open_log(
    spec: NodeSpec, log_store: LogStore, watermark_store: WatermarkStore, rng: Random
) -> HardState:
    """Return the log's hard state, first creating the log if the data directory is new.

    The arguments are as for `assemble`.

    Raises:
        FatalError: The log belongs to another node, or the disk has failed.
    """
    settings = spec.settings
    try:
        hard_state = log_store.hard_state() or _create_log(spec, log_store, watermark_store, rng)
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error
    if hard_state.name != settings.name:
        raise FatalError(
            ExitCode.WRONG_DIRECTORY,
            f"data directory {settings.data_dir} belongs to node {hard_state.name}, not "
            f"{settings.name}; check --name and --data-dir",
        )
    return hard_state


def _create_log(
    spec: NodeSpec, log_store: LogStore, watermark_store: WatermarkStore, rng: Random
) -> HardState:
    settings = spec.settings
    genesis_entry = genesis(spec.seed)
    hard_state = HardState(
        DIRECTORY_FORMAT,
        settings.name,
        generate_id(rng),
        settings.joining,
        genesis_entry.payload,
        genesis_entry.checksum,
    )
    start_checks.create(log_store, watermark_store, hard_state, genesis_entry)
    return hard_state


def _check_settings_match(spec: NodeSpec, recovered: start_checks.Recovered) -> None:
    """Raise `FatalError` or `Misconfigured` if the settings contradict the data directory."""
    directory = spec.settings.data_dir
    configured_seed = spec.seed
    stored_seed = recovered.seed
    if configured_seed.trust_domain != stored_seed.trust_domain:
        raise FatalError(
            ExitCode.WRONG_DIRECTORY,
            f"data directory {directory} was created with a different CA directory or "
            "--insecure setting; check that --certs points to this cluster's certificates and "
            "that --data-dir is correct",
        )
    if recovered.hard_state.joining:
        return  # A joining node takes all other settings from its cluster.
    if configured_seed.token != stored_seed.token:
        raise FatalError(
            ExitCode.WRONG_DIRECTORY,
            f"--initial-cluster-token is {configured_seed.token!r}, but data directory "
            f"{directory} was created with {stored_seed.token!r}; use the original token, or "
            "check --data-dir",
        )
    config = recovered.start.config_history[-1]
    members = set(config.names)
    if not config.has_initial_config and set(configured_seed.names) not in (
        members,
        set(stored_seed.names),
    ):
        raise Misconfigured(
            f"--initial-cluster lists {', '.join(sorted(configured_seed.names))}, but the members "
            f"recorded in {directory} are {', '.join(sorted(members))}; update --initial-cluster "
            "to match"
        )
