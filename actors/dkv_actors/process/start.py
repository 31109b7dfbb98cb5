"""Starts a node from its files: decides whether it founds or joins, and builds the four actors.

its log has a configuration   It is a member.
else, a founder               It begins to found at once. That needs the vote of every founder,
                              so it cannot succeed beside a cluster that exists. Meanwhile the
                              node looks for such a cluster (`detect_existing_cluster`).
else, or once disowned        It waits until a cluster takes it in.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from random import SystemRandom
from typing import Any

from dkv.errors import DkvError, EvictedError, ExitCode, FatalError, Misconfigured
from dkv.ids import ClusterSeed
from dkv.messages.entries import genesis
from dkv.messages.messages import LogLine, PeerList
from dkv.raft.configuration import Configuration
from dkv.security.certificate import serial_of
from dkv_actors.assembly import Actors, Plan, assemble, is_formed, lacks_own_entry, open_log
from dkv_actors.net.credentials import NodeCredentials
from dkv_actors.process.joining import ClusterInfo, JoinClient, JoinPendingError
from dkv_actors.process.logger import Logger
from dkv_actors.process.member_addresses import MemberAddresses
from dkv_actors.settings import Settings
from dkv_actors.storage import archive
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.interfaces import LogStore, WatermarkStore
from dkv_actors.storage.log_db import WAL_BYTES

_PAUSE_S = 1.0  # between two attempts to join
_LOOK_EVERY_S = 2.0  # most clusters have formed by then, and nobody is asked


def start(
    settings: Settings,
    credentials: NodeCredentials,
    directory: DataDirectory,
    joining: JoinClient | None,
    logger: Logger,
    report: Callable[[LogLine], None],
    facts: Callable[[], dict[str, Any]],
    waits: Callable[[str], None],
) -> tuple[MemberAddresses, Actors]:
    """Return the members and the actors. A node that has yet to join waits here until the cluster
    has taken it in, and tells `waits` why after each attempt. `report` takes log lines from other
    threads. `facts` returns what `status` says about the process.

    Raises `Fault` or `Misconfigured` if the files, the settings or the cluster refuse the node."""
    # First, because it frees the reserve on a full disk.
    disk_space = directory.disk_space(
        lambda message: report(LogLine("warning", "unprotected", message))
    )
    if kept := archive.archive_evicted(directory.path):
        message = f"the cluster does not count this node's old data any more; it is in {kept} now"
        logger.say("warning", "set_aside", message)
    log_store = directory.log_store()
    is_member = is_formed(log_store)
    if (hard := log_store.hard_state()) is not None:
        settings = settings._replace(joining=hard.joining)
    elif settings.joining or archive.was_evicted(directory.path):
        settings = settings._replace(joining=True)
    members = MemberAddresses(settings, logger, is_member=is_member)
    seed = ClusterSeed(credentials.keys.authority, settings.token, tuple(members.addresses))
    if hard is None or (
        members.join_config and not members.join_config.is_member(hard.name, hard.disk_id)
    ):
        members.join_config = None  # it was saved for another disk
    # A node that was stopped while it caught up continues with the saved configuration. Asking
    # again needs a leader, and the election may need this node's vote.
    must_join = settings.joining and members.join_config is None and lacks_own_entry(log_store)
    if must_join and joining is None:
        raise Misconfigured(
            f"the node in {directory.path} must join a cluster, but knows no member to ask: name "
            "the members in --initial-cluster. If it has lost its data, also run `dkvctl member "
            f"replace {settings.name}`. Only to bootstrap a new cluster, use an empty directory "
            "and no --initial-cluster-state"
        )
    watermark_store = directory.watermark_store()
    if joining is not None and (must_join or (settings.joining and not is_member)):
        while True:
            try:
                introduction, joined = _join(
                    settings, seed.authority, joining, log_store, watermark_store
                )
                break
            except JoinPendingError as why:
                waits(str(why))
                time.sleep(_PAUSE_S)
        seed = introduction.seed
        settings = settings._replace(limits=introduction.limits)
        members.adopt(joined)
        members.save()
        message = f"{settings.name} is a member now, as a learner until it has caught up"
        logger.say("info", "joining", message)

    plan = Plan(settings, seed, members.peer_list(credentials.keys), members.join_config, facts)
    if credentials.is_secure:
        plan = plan._replace(
            verify=credentials.verify, read_key=credentials.read_member, serial_of=serial_of
        )
    actors = assemble(plan, log_store, watermark_store, disk_space, directory, SystemRandom())
    log_store.preallocate_wal(disk_space.limit_preallocation(WAL_BYTES))
    return members, actors


def _join(
    settings: Settings,
    authority: bytes,
    joining: JoinClient,
    log_store: LogStore,
    watermark_store: WatermarkStore,
) -> tuple[ClusterInfo, Configuration]:
    """Try both steps once: the cluster may have changed since the last attempt."""
    introduction = joining.discover()
    seed = introduction.seed
    if seed.authority != authority:
        raise FatalError(ExitCode.NOT_JOINED, "the cluster has certificates of another authority")
    plan = Plan(settings._replace(limits=introduction.limits), seed, PeerList(()))
    hard = open_log(plan, log_store, watermark_store, SystemRandom())
    if hard.genesis_checksum != genesis(seed, introduction.limits).checksum:
        raise EvictedError(ExitCode.WRONG_DIRECTORY, "this node had begun to join another cluster")
    return introduction, joining.join(hard.disk_id, introduction)


def detect_existing_cluster(
    actors: Actors, joining: JoinClient, found: Callable[[EvictedError], None]
) -> None:
    """While a founder's log has no configuration, ask whether its cluster is open already, and tell
    `found` if so. Run this on a thread of its own.

    A cluster opens only when every founder has stored its first configuration, so this disk is then
    not the founder's. A restored directory heeds only its own cluster: the one that it replaces may
    still run."""
    ours = actors.seed
    while True:
        time.sleep(_LOOK_EVERY_S)
        if not actors.consensus.is_bootstrapping():
            return
        with suppress(JoinPendingError, DkvError):
            answer = joining.discover()
            theirs = answer.seed
            is_ours = (theirs.authority, theirs.token) == (ours.authority, ours.token)
            is_ours = is_ours and ours.salt in (b"", theirs.salt)
            if is_ours and actors.consensus.is_bootstrapping():
                found(
                    EvictedError(ExitCode.DISK_REPLACED, "the cluster has formed without this disk")
                )
                return
