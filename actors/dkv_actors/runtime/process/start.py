"""Decides whether a starting node resumes, bootstraps or joins, and builds its actors.

* If its log contains a cluster configuration, the node resumes as a member.
* Otherwise, a node listed in --initial-cluster starts to bootstrap. Bootstrapping needs the vote of
  every initial member, so it cannot create a second cluster next to an existing one. Meanwhile
  `watch_bootstrap` checks whether the cluster already exists, or has been restored.
* Any other node, including one that was evicted earlier, waits until it can join a cluster, or
  until a restored member offers one to bootstrap (`dkv_actors.core.cluster.discovery`).

A node is evicted when the cluster no longer accepts its data directory, which the cluster knows by
a random disk id. The node then archives the old data, and joins with a new disk id.

Looking for an existing cluster before bootstrapping would delay every first start by a timeout,
which would prove nothing. If all initial members are wiped at once, they do form a second cluster.
"""

import time
from collections.abc import Callable
from random import SystemRandom

from dkv._errors import DkvError, EvictedError, ExitCode, FatalError, Misconfigured
from dkv._host.clock import monotonic_us
from dkv._ids import ClusterSeed
from dkv._security.certificate import read_serial
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.core.cluster.discovery import (
    UNFINISHED_RESTORE,
    Adopt,
    JoinCluster,
    NodeInfo,
    Stage,
    Wait,
    decide,
)
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.log_store import LogStore, WatermarkStore
from dkv_actors.core.messages.entries import genesis
from dkv_actors.core.messages.messages import BootstrapBlocked, LogLine, PeerList
from dkv_actors.core.raft.configuration import Configuration
from dkv_actors.runtime.assembly import (
    NodeSpec,
    assemble,
    has_configuration,
    lacks_own_entry,
    open_log,
)
from dkv_actors.runtime.facade import ActorFacade
from dkv_actors.runtime.logger import log_event
from dkv_actors.runtime.net.credentials import NodeCredentials
from dkv_actors.runtime.process.joining import JoinClient, JoinPendingError
from dkv_actors.runtime.process.member_addresses import MemberAddresses
from dkv_actors.runtime.settings import Settings
from dkv_actors.runtime.storage import archive, restore_marker
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.log_db import WAL_BYTES

_JOIN_RETRY_S = 1.0
_DISCOVERY_INTERVAL_S = 2.0  # Most clusters finish bootstrapping before the first attempt.
_START_AFRESH = (
    "To give up the data and start an empty cluster, stop all members, empty their data "
    "directories, and omit --initial-cluster-state. Compose and the Helm chart set that option "
    "until you delete the volume or ConfigMap whose name ends in restore-guard"
)
_NO_CLUSTER = (
    "found neither a running cluster nor a restored member. Start the other members, or, if all "
    f"have lost their data, run `dkv restore` for one of them. {_START_AFRESH}"
)
_OTHER_RESTORE = "another member has been restored from a backup, and this node has no data"
_UNKNOWN_DIRECTORY = (
    "the cluster does not recognise this node's data directory, which may have been wiped or "
    "replaced"
)


def start(
    settings: Settings,
    credentials: NodeCredentials,
    directory: DataDirectory,
    join_client: JoinClient | None,
    report: Callable[[LogLine], None],
    on_join_pending: Callable[[str], None],
) -> tuple[MemberAddresses, ActorFacade]:
    """Open the data directory's files and build the actors. Blocks while waiting to join.

    Args:
        settings: The node's settings.
        credentials: The node's certificates and keys.
        directory: The locked data directory.
        join_client: Contacts an existing cluster. None if no other member is known.
        report: Receives log lines from other threads.
        on_join_pending: Called with the reason after each unsuccessful attempt to join.

    Returns:
        The members' addresses and the actors.

    Raises:
        FatalError: The files are unusable, or the cluster rejects this node.
        Misconfigured: The settings do not match the data directory.
    """
    is_unfinished = restore_marker.clean_up(directory.path)
    # The node keeps a preallocated file that it can delete when the disk is full. This call may
    # delete it, so it must precede any write.
    disk_space = directory.disk_space(report)
    if archive_path := archive.archive_evicted(directory.path):
        message = (
            f"moved this node's old data to {archive_path}, because the cluster does not "
            "recognise it as the data of a current member"
        )
        log_event("warning", "archived", message)
    log_store = directory.log_store()
    is_member = has_configuration(log_store)
    if (hard_state := log_store.hard_state()) is not None:
        settings = settings._replace(joining=hard_state.joining)
    elif is_unfinished or archive.was_evicted(directory.path):
        settings = settings._replace(joining=True)
    members = MemberAddresses(settings, is_member=is_member)
    seed = ClusterSeed(credentials.keys.trust_domain, settings.token, tuple(members.addresses))
    # A node that has just joined has not yet received its own entry, the log entry that made it a
    # member. Until then it relies on `join_config`, a saved copy of the configuration that the
    # leader returned when the node joined.
    if hard_state is None or (
        members.join_config
        and not members.join_config.is_member(hard_state.name, hard_state.disk_id)
    ):
        members.join_config = None  # The saved configuration belongs to another disk id.
    # A node that was stopped while catching up continues with the saved configuration. Joining
    # again would need a leader, and electing a leader may need this node's vote.
    must_join = settings.joining and members.join_config is None and lacks_own_entry(log_store)
    if must_join and join_client is None:
        raise Misconfigured(
            UNFINISHED_RESTORE if is_unfinished else _describe_no_contacts(settings)
        )
    watermark_store = directory.watermark_store()
    if join_client is not None and (must_join or (settings.joining and not is_member)):
        stage = Stage.MEMBER if is_member else Stage.UNFINISHED if is_unfinished else Stage.EMPTY
        me = NodeInfo(settings.name, stage, seed)
        while True:
            try:
                seed, config = _join(settings, me, join_client, log_store, watermark_store)
                break
            except JoinPendingError as error:
                on_join_pending(str(error))
                time.sleep(_JOIN_RETRY_S)
        if config is None:
            message = f"{settings.name} found a restored member and will receive its state"
        else:
            members.adopt(config)
            members.save()
            message = f"{settings.name} joined the cluster as a learner and is catching up"
        log_event("info", "joining", message)

    spec = NodeSpec(settings, seed, members.peer_list(), members.join_config)
    if credentials.is_secure:
        spec = spec._replace(
            verify=credentials.verify,
            verify_member=credentials.verify_member,
            certificates=credentials.keys.public,
            certificate_checks=CertificateChecks(read_serial, credentials.is_trusted_peer),
        )
    actors = assemble(spec, log_store, watermark_store, disk_space, directory, SystemRandom())
    log_store.preallocate_wal(disk_space.limit_preallocation(WAL_BYTES))
    return members, ActorFacade(actors, settings)


def _describe_no_contacts(settings: Settings) -> str:
    return (
        f"the node in {settings.data_dir} must join an existing cluster, but no other members "
        "are configured; list them in --initial-cluster. If the node has lost its data, also "
        f"run `dkvctl member replace {settings.name}`. If it is the only member, run `dkv "
        f"restore`. {_START_AFRESH}"
    )


def _join(
    settings: Settings,
    me: NodeInfo,
    join_client: JoinClient,
    log_store: LogStore,
    watermark_store: WatermarkStore,
) -> tuple[ClusterSeed, Configuration | None]:
    """Attempt once to find a cluster. A restored cluster has no configuration yet."""
    peers, errors = join_client.discover()
    decision = decide(me, peers, is_joining=True)
    if isinstance(decision, Wait):
        raise JoinPendingError(decision.reason or "; ".join((_NO_CLUSTER, *errors)))
    seed = decision.seed
    if seed.trust_domain != me.seed.trust_domain:
        raise FatalError(
            ExitCode.JOIN_REJECTED,
            "cannot join the cluster: it uses a different CA directory; check --certs",
        )
    joining = isinstance(decision, JoinCluster)
    spec = NodeSpec(settings._replace(joining=joining), seed, PeerList(()))
    hard_state = open_log(spec, log_store, watermark_store, SystemRandom())
    restore_marker.remove(settings.data_dir)  # The log now keeps the node from bootstrapping.
    if (hard_state.genesis_checksum, hard_state.joining) != (genesis(seed).checksum, joining):
        raise EvictedError(
            ExitCode.WRONG_DIRECTORY,
            "the data directory is left over from an attempt to join a different cluster",
        )
    return seed, join_client.join(hard_state.disk_id) if joining else None


def watch_bootstrap(
    actors: ActorFacade,
    credentials: NodeCredentials,
    join_client: JoinClient,
    report: Callable[[BootstrapBlocked], None],
    on_evicted: Callable[[EvictedError], None],
) -> None:
    """Until this node is a member, check whether it is bootstrapping the wrong cluster.

    If so, `on_evicted` is called. Otherwise `report` receives what the gateway should tell clients.
    This function blocks, so it needs its own thread.
    """
    log_backoff = BackoffTimer(monotonic_us())
    time.sleep(_DISCOVERY_INTERVAL_S)
    while not actors.node_info().is_member:
        try:
            # Ask the peers first: their cluster may complete its bootstrap with this node.
            peers = join_client.discover().peers
            me = actors.node_info()
            decision = decide(me, peers, is_joining=False)
            if not isinstance(decision, Wait):
                message = _OTHER_RESTORE if isinstance(decision, Adopt) else _UNKNOWN_DIRECTORY
                on_evicted(EvictedError(ExitCode.DISK_REPLACED, message))
                return
            reason = decision.reason or _describe_missing_certificates(me.seed, credentials)
            report(BootstrapBlocked(reason))
        except (JoinPendingError, DkvError) as error:
            # Otherwise the log would only say that this node waits for the peer that refuses it.
            if log_backoff.is_due(monotonic_us()):
                message = f"cannot check whether the cluster already exists, retrying: {error}"
                log_event("warning", "bootstrapping", message)
        time.sleep(_DISCOVERY_INTERVAL_S)
    report(BootstrapBlocked(""))


def _describe_missing_certificates(seed: ClusterSeed, credentials: NodeCredentials) -> str:
    known = {certificate.name for certificate in credentials.keys.public.nodes}
    missing = [name for name in seed.names if name not in known]
    if not missing or not credentials.is_secure:
        return ""
    files = ", ".join(f"{name}.cert" for name in missing)
    return (
        f"it has no certificate for {', '.join(missing)}; copy {files} to its certificate directory"
    )
