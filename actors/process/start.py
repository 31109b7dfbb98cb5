"""Starts a node from its files: finds the members, joins their cluster if the node is new, and
builds the four actors. No socket is open yet."""

from collections.abc import Callable
from random import SystemRandom
from typing import Any

from dkv.actors.assembly import Actors, Plan, assemble, is_formed
from dkv.actors.net.credentials import NodeCredentials
from dkv.actors.process.joining import Joining
from dkv.actors.process.logger import Logger
from dkv.actors.process.member_addresses import Members
from dkv.actors.settings import Settings
from dkv.actors.storage.data_dir import DataDirectory
from dkv.actors.storage.log_db import WAL_BYTES
from dkv.errors import ExitCode, Fault
from dkv.ids import ClusterSeed
from dkv.letters.messages import LogLine
from dkv.security.certificate import serial_of


def start(
    settings: Settings,
    credentials: NodeCredentials,
    directory: DataDirectory,
    joining: Joining | None,
    logger: Logger,
    report: Callable[[LogLine], None],
    facts: Callable[[], dict[str, Any]],
) -> tuple[Members, Actors]:
    """Return the members and the actors. A node that has yet to join waits here until the cluster
    has taken it in. `report` takes log lines from other threads. `facts` returns what `status` says
    about the process.

    Raises `Fault` or `Misconfigured` if the files, the settings or the cluster refuse the node."""
    # First, because it frees the reserve on a full disk.
    disk_space = directory.disk_space(
        lambda message: report(LogLine("warning", "unprotected", message))
    )
    log_store = directory.log_store()
    is_member = is_formed(log_store)
    members = Members(settings, logger, is_member=is_member)
    seed = ClusterSeed(credentials.keys.authority, settings.token, tuple(members.addresses))
    if joining is not None and not is_member:
        introduction = joining.introduce()
        if introduction.seed.authority != seed.authority:
            raise Fault(
                ExitCode.NOT_JOINED,
                "the cluster that --join names has certificates of another authority",
            )
        seed, settings = introduction.seed, settings._replace(limits=introduction.limits)
        members.add(introduction)

    plan = Plan(settings, seed, members.roster(credentials.keys), members.keys, facts)
    if credentials.is_secure:
        plan = plan._replace(
            verify=credentials.verify, read_key=credentials.read_member, serial_of=serial_of
        )
    watermark_store = directory.watermark_store()
    actors = assemble(plan, log_store, watermark_store, disk_space, directory, SystemRandom())
    log_store.prepare(disk_space.to_prepare(WAL_BYTES))
    if joining is not None and not is_member:
        joining.join(actors.disk)
        members.remember()
    return members, actors
