"""Builds the four actors from a data directory. The simulator uses this too.

It creates a new directory or checks an existing one, and compares that with the node's settings.
"""

from collections.abc import Callable, Mapping
from random import Random
from types import MappingProxyType
from typing import Any, NamedTuple

from dkv.actors.consensus.consensus import Consensus
from dkv.actors.gateway.admission import Admission, Verifier
from dkv.actors.gateway.gateway import Gateway
from dkv.actors.gateway.leader_requests import KeyReader
from dkv.actors.log.log import Log
from dkv.actors.machine.machine import Machine
from dkv.actors.recovery import start_checks
from dkv.actors.storage.interfaces import (
    DIRECTORY_FORMAT,
    DiskSpace,
    HardState,
    LogStore,
    WatermarkStore,
)
from dkv.cluster.key_age import SerialReader, no_serial
from dkv.cluster.peer_filter import ClusterIdentity
from dkv.counters import Counters
from dkv.errors import Code, ExitCode, Fault, Misconfigured
from dkv.ids import ClusterSeed, draw_id
from dkv.kv.retention import Policy
from dkv.kv.state import State
from dkv.kv.steps import STEP_SIZES, StepSizes
from dkv.kv.store import Stores
from dkv.letters.entries import CONFIGURING, genesis
from dkv.letters.messages import Roster
from dkv.limits import INT_MAX, RETENTION, ClusterLimits, LogRetention, Timing
from dkv.raft.core import Raft
from dkv.raft.settings import RaftSettings
from dkv.release import THIS, Release
from dkv.wire.operations import Malformed


class Plan(NamedTuple):
    """A node's settings. `folder` is the data directory's name in messages. `facts` returns what
    `status` says about the process. Requests that take longer than `slow_us` are logged."""

    name: str
    founding: ClusterSeed
    limits: ClusterLimits
    timing: Timing
    roster: Roster
    folder: str
    joining: bool = False
    verify: Verifier | None = None
    facts: Callable[[], dict[str, Any]] = dict
    retention: LogRetention | None = RETENTION
    serial_of: SerialReader = no_serial
    read_key: KeyReader | None = None
    policy: Policy = Policy()
    slow_us: int = 0
    release: Release = THIS
    keys: Mapping[str, bytes] = MappingProxyType({})
    sizes: StepSizes = STEP_SIZES

    def told(self, is_formed: bool) -> Roster:
        """The roster, with the members' keys as they were when this node joined. These keys count
        only until its log has the configuration (`is_formed`)."""
        if is_formed:
            return self.roster
        members = self.roster.members
        return self.roster._replace(
            members=tuple((n, peer, key or self.keys.get(n, b""), c) for n, peer, key, c in members)
        )


class Actors(NamedTuple):
    """The four actors. `limits` are the cluster's, which may differ from this node's settings."""

    consensus: Consensus
    log: Log
    machine: Machine
    gateway: Gateway
    boot: int
    disk: int
    limits: ClusterLimits


def assemble(
    plan: Plan,
    log_store: LogStore,
    watermark_store: WatermarkStore,
    margin: DiskSpace,
    stores: Stores,
    rng: Random,
) -> Actors:
    """Check or create the data directory, and build the actors. Raises `Fault` if its files do not
    fit together or belong to another node or cluster, `Misconfigured` if a setting contradicts
    them."""
    try:
        return _assemble(plan, log_store, watermark_store, margin, stores, rng)
    except log_store.errors as error:
        raise log_store.fault(error) from error


def _assemble(
    plan: Plan,
    log_store: LogStore,
    watermark_store: WatermarkStore,
    margin: DiskSpace,
    stores: Stores,
    rng: Random,
) -> Actors:
    hard = log_store.hard() or _create(plan, log_store, watermark_store, rng)
    store = stores.state_store(hard.disk)
    found = start_checks.examine(log_store, watermark_store, store.meta())
    _compare(plan, found)
    boot, limits = draw_id(rng), found.limits
    cluster = found.founding.cluster_id()
    identity = ClusterIdentity(found.founding, limits, cluster, hard.genesis_check, plan.folder)
    counters = [Counters() for _ in range(3)]
    settings = RaftSettings(plan.timing, plan.retention, plan.release, plan.sizes.append_bytes)
    raft = Raft(found.start, boot, settings, rng)
    consensus = Consensus(raft, identity, plan.told(raft.config.is_formed), plan.serial_of)
    log = Log(
        *(log_store, watermark_store, margin, found.hard, found.watermark),
        *(found.last, found.recent, found.configuring, counters[0]),
    )
    state = State(store, limits, cluster)
    machine = Machine(state, stores, plan.name, boot, counters[1], plan.policy, plan.sizes)
    admission = Admission(limits, plan.verify, counters[2])
    gateway = Gateway(
        plan.name,
        limits,
        admission,
        lambda: {
            "node": {"name": plan.name, "disk": hard.disk, "boot": boot, **plan.facts()},
            "consensus": consensus.facts(),
            "log": log.facts(),
            "machine": machine.facts(),
        },
        machine.applied_entries,
        machine.unsent,
        counters[2],
        found.founding,
        plan.read_key or no_certificates,
        plan.slow_us,
    )
    return Actors(consensus, log, machine, gateway, boot, hard.disk, limits)


def is_formed(log_store: LogStore) -> bool:
    """Whether a directory's log has a configuration: then this node is a member, or was one."""
    try:
        hard = log_store.hard()
        if hard is None:
            return False
        return hard.configuration().is_formed or any(
            entry.kind in CONFIGURING for entry in log_store.rows(1, INT_MAX)
        )
    except log_store.errors as error:
        raise log_store.fault(error) from error


def _create(
    plan: Plan, log_store: LogStore, watermark_store: WatermarkStore, rng: Random
) -> HardState:
    first = genesis(plan.founding, plan.limits)
    hard = HardState(
        DIRECTORY_FORMAT, plan.name, draw_id(rng), plan.joining, first.payload, first.check
    )
    start_checks.create(log_store, watermark_store, hard, first)
    return hard


def no_certificates(_text: bytes, _name: str, _wall_s: int) -> bytes:
    raise Malformed(Code.BAD_REQUEST, "this cluster runs without certificates")


def _compare(plan: Plan, found: start_checks.Recovered) -> None:
    """Compare the directory with this node's settings. The directory decides; settings that
    contradict it raise `Fault` or `Misconfigured`."""
    folder = plan.folder
    if found.hard.name != plan.name:
        raise Fault(
            ExitCode.WRONG_DIRECTORY,
            f"{folder} is the data directory of {found.hard.name}, not of {plan.name}: "
            "check --name and --data-dir",
        )
    ours, theirs = plan.founding, found.founding
    if ours.authority != theirs.authority:
        raise Fault(
            ExitCode.WRONG_DIRECTORY,
            f"{folder} belongs to a cluster with another authority, or only one of the two uses "
            "--insecure: check --peer-trusted-ca-file and --data-dir",
        )
    if found.hard.joining:
        return  # a node that joins gets everything else from its cluster
    if ours.token != theirs.token:
        raise Fault(
            ExitCode.WRONG_DIRECTORY,
            f"{folder} belongs to a cluster with another --initial-cluster-token "
            f"({theirs.token!r}, not {ours.token!r})",
        )
    members = set(found.start.config_history[-1].names)
    if not found.start.config_history[-1].is_formed and set(ours.names) not in (
        members,
        set(theirs.names),
    ):
        raise Misconfigured(
            f"--initial-cluster names {', '.join(sorted(ours.names))}, but the cluster in {folder} "
            f"has the members {', '.join(sorted(members))}: name these"
        )
    for name, told, stored in zip(ClusterLimits._fields, plan.limits, found.limits, strict=True):
        if told < stored:
            raise Misconfigured(
                f"--{name.replace('_', '-')} is {told}, but the cluster was created with {stored}: "
                "a member with a smaller limit could not store what the others accept"
            )
