"""Builds the four actors from a data directory. The simulator uses this too.

It creates a new directory or checks an existing one, and compares that with the node's settings.
"""

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from dkv.cluster.key_rotation import SerialReader, no_serial
from dkv.cluster.peer_filter import ClusterIdentity
from dkv.counters import Counters
from dkv.errors import Code, ExitCode, FatalError, Misconfigured
from dkv.ids import ClusterSeed, generate_id
from dkv.kv.revision_gaps import genesis_gaps
from dkv.kv.state import State
from dkv.kv.steps import STEP_SIZES, StepSizes
from dkv.kv.store import Stores
from dkv.limits import INT_MAX, ClusterLimits
from dkv.messages.entries import CONFIGURATION_KINDS, genesis, is_intact
from dkv.messages.messages import PeerList
from dkv.protocol.errors import InvalidRequestError
from dkv.raft.configuration import Configuration, apply_entry
from dkv.raft.core import Raft
from dkv_actors.consensus.consensus import Consensus
from dkv_actors.gateway.admission import Admission, Verifier
from dkv_actors.gateway.gateway import Gateway
from dkv_actors.gateway.leader_requests import KeyReader
from dkv_actors.log.log import Log
from dkv_actors.settings import Settings
from dkv_actors.state_machine.state_machine import StateMachine
from dkv_actors.storage import start_checks
from dkv_actors.storage.interfaces import (
    DIRECTORY_FORMAT,
    DiskSpace,
    HardState,
    LogStore,
    WatermarkStore,
)


def no_certificates(_text: bytes, _name: str, _wall_s: int) -> bytes:
    raise InvalidRequestError(Code.BAD_REQUEST, "this cluster runs without certificates")


class Plan(NamedTuple):
    """A node's settings, and what its process has found out.

    `joined` is the cluster's configuration when this node joined. `facts` returns what `status`
    says about the process. `verify`, `read_key` and `serial_of` read certificates."""

    settings: Settings
    seed: ClusterSeed
    peer_list: PeerList
    joined: Configuration | None = None
    facts: Callable[[], dict[str, Any]] = dict
    verify: Verifier | None = None
    read_key: KeyReader = no_certificates
    serial_of: SerialReader = no_serial
    sizes: StepSizes = STEP_SIZES


class Actors(NamedTuple):
    """The four actors. `limits` and `seed` are the cluster's; this node's settings may differ."""

    consensus: Consensus
    log: Log
    machine: StateMachine
    gateway: Gateway
    boot: int
    disk: int
    limits: ClusterLimits
    seed: ClusterSeed


def assemble(
    plan: Plan,
    log_store: LogStore,
    watermark_store: WatermarkStore,
    disk_space: DiskSpace,
    stores: Stores,
    rng: Random,
) -> Actors:
    """Check or create the data directory, and build the actors. Raises `Fault` if its files do not
    fit together or belong to another node or cluster, `Misconfigured` if a setting contradicts
    them."""
    try:
        return _assemble(plan, log_store, watermark_store, disk_space, stores, rng)
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error


def _assemble(
    plan: Plan,
    log_store: LogStore,
    watermark_store: WatermarkStore,
    disk_space: DiskSpace,
    stores: Stores,
    rng: Random,
) -> Actors:
    settings = plan.settings
    peer_list = plan.peer_list
    hard = open_log(plan, log_store, watermark_store, rng)
    store = stores.state_store(hard.disk_id)
    found = start_checks.verify(log_store, watermark_store, store.meta())
    _compare(plan, found)
    boot = generate_id(rng)
    limits = found.limits
    cluster = found.seed.cluster_id()
    directory = str(settings.data_dir)
    identity = ClusterIdentity(found.seed, limits, cluster, hard.genesis_checksum, directory)
    raft = Raft(found.start, boot, settings.raft, rng)
    consensus = Consensus(raft, identity, peer_list, plan.serial_of, plan.joined)
    log = Log(
        log_store,
        watermark_store,
        disk_space,
        found.hard_state,
        found.watermark,
        found.last,
        found.recent,
        found.config_indexes,
        Counters(),
    )
    state = State(store, limits, cluster, gaps=genesis_gaps(found.seed))
    machine = StateMachine(
        state, stores, settings.name, boot, Counters(), settings.policy, plan.sizes
    )
    counters = Counters()
    gateway = Gateway(
        settings.name,
        limits,
        Admission(limits, plan.verify, counters),
        lambda: {
            "node": {"name": settings.name, "disk": hard.disk_id, "boot": boot, **plan.facts()},
            "consensus": consensus.facts(),
            "log": log.facts(),
            "machine": machine.facts(),
        },
        machine.applied_entries,
        machine.unsent,
        counters,
        found.seed,
        plan.read_key,
        settings.slow_us,
    )
    return Actors(consensus, log, machine, gateway, boot, hard.disk_id, limits, found.seed)


def is_formed(log_store: LogStore) -> bool:
    """Whether a directory's log has a configuration: then this node is a member, or was one."""
    try:
        hard = log_store.hard_state()
        if hard is None:
            return False
        return hard.configuration().is_formed or any(
            entry.kind in CONFIGURATION_KINDS for entry in log_store.entries(1, INT_MAX)
        )
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error


def lacks_own_entry(log_store: LogStore) -> bool:
    """Return whether the log ends before the entry that made its disk a member.

    A damaged log gives False, so that the start goes on to the checks that report the damage.

    Raises:
        Fault: The log cannot be read.
    """
    try:
        hard = log_store.hard_state()
        if hard is None:
            return True
        config = hard.configuration()
        checksum = hard.base.checksum
        for entry in log_store.entries(hard.base.index + 1, INT_MAX):
            if config.get_disk_id(hard.name) == hard.disk_id or not is_intact(entry, checksum):
                return False
            config = apply_entry(entry, config)
            checksum = entry.checksum
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error
    return config.get_disk_id(hard.name) != hard.disk_id and not config.has_removed(hard.disk_id)


def open_log(
    plan: Plan, log_store: LogStore, watermark_store: WatermarkStore, rng: Random
) -> HardState:
    """The hard state of this node's log, which is created if the directory is new. Raises `Fault`
    if it is another node's, or if the disk fails."""
    settings = plan.settings
    try:
        hard = log_store.hard_state() or _create(plan, log_store, watermark_store, rng)
    except log_store.errors as error:
        raise log_store.to_fatal_error(error) from error
    if hard.name != settings.name:
        raise FatalError(
            ExitCode.WRONG_DIRECTORY,
            f"{settings.data_dir} is the data directory of {hard.name}, not of {settings.name}: "
            "check --name and --data-dir",
        )
    return hard


def _create(
    plan: Plan, log_store: LogStore, watermark_store: WatermarkStore, rng: Random
) -> HardState:
    settings = plan.settings
    first = genesis(plan.seed, settings.limits)
    hard = HardState(
        DIRECTORY_FORMAT,
        settings.name,
        generate_id(rng),
        settings.joining,
        first.payload,
        first.checksum,
    )
    start_checks.create(log_store, watermark_store, hard, first)
    return hard


def _compare(plan: Plan, found: start_checks.Recovered) -> None:
    """Compare the directory with this node's settings. The directory decides; settings that
    contradict it raise `Fault` or `Misconfigured`."""
    settings = plan.settings
    directory = plan.settings.data_dir
    ours = plan.seed
    theirs = found.seed
    if ours.authority != theirs.authority:
        raise FatalError(
            ExitCode.WRONG_DIRECTORY,
            f"{directory} belongs to a cluster with another authority, or only one of the two uses "
            "--insecure: check --certs and --data-dir",
        )
    if found.hard_state.joining:
        return  # a node that joins gets everything else from its cluster
    if ours.token != theirs.token:
        raise FatalError(
            ExitCode.WRONG_DIRECTORY,
            f"{directory} belongs to a cluster with another --initial-cluster-token "
            f"({theirs.token!r}, not {ours.token!r})",
        )
    members = set(found.start.config_history[-1].names)
    if not found.start.config_history[-1].is_formed and set(ours.names) not in (
        members,
        set(theirs.names),
    ):
        raise Misconfigured(
            f"--initial-cluster names {', '.join(sorted(ours.names))}, but the cluster in {directory} "
            f"has the members {', '.join(sorted(members))}: name these"
        )
    for name, given, stored in zip(
        ClusterLimits._fields, settings.limits, found.limits, strict=True
    ):
        if given < stored:
            raise Misconfigured(
                f"--{name.replace('_', '-')} is {given}, but the cluster was created with "
                f"{stored}: a member with a smaller limit could not store what the others accept"
            )
