"""`dkv local`: run a three-node cluster for development."""

import sys
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dkv._ids import check_name
from dkv._limits import DEFAULT_VALUE_BYTES, RequestLimits
from dkv_actors.core.raft.settings import RaftSettings
from dkv_actors.runtime.settings import Settings, check_settings
from dkv_cli.backup_options import (
    URL,
    check_target,
    encryption_options,
    identity_files_option,
    load_identities,
    resolve_recipients,
    target_options,
    timeline_option,
)
from dkv_cli.entry_point import PosixCommand
from dkv_cli.node.quota_option import quota_option
from dkv_cli.node.restore_output import print_result, show_progress
from dkv_cli.parameter_types import DIRECTORY, IDENTIFIER, SIZE
from dkv_cli.prompts import prompt_passphrase
from dkv_services.backup.object_store import is_bucket
from dkv_services.backup.restore_point import RestoreTarget
from dkv_services.local.console import Console
from dkv_services.restore.source import RestoreSource
lazy from dkv_services.local.cluster import LocalCluster

# -P keeps modules in the working directory from shadowing dkv's.
_NODE_COMMAND = (sys.executable, "-P", "-m", "dkv_cli.node.main")
_AGENT_COMMAND = (sys.executable, "-P", "-m", "dkv_cli.ctl.main", "backup", "run")


@click.command(cls=PosixCommand)
@click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=Path(".dkv"),
    show_default=True,
    help="Directory for the cluster's certificates, data and logs.",
)
@click.option(
    "--peer-port",
    type=click.IntRange(1, 65533),
    default=2380,
    show_default=True,
    help="Peer port of the first node. The other nodes use consecutive ports.",
)
@click.option(
    "--client-port",
    type=click.IntRange(1, 65533),
    default=3000,
    show_default=True,
    help="Client port of the first node. The other nodes use consecutive ports.",
)
@click.option(
    "--etcd-port",
    type=click.IntRange(0, 65527),
    default=2379,
    show_default=True,
    help="Port on which the first node serves the etcd API, or 0 to disable the API. The other "
    "nodes use consecutive ports, skipping peer and client ports.",
)
@click.option(
    "--context",
    type=IDENTIFIER,
    default="local",
    show_default=True,
    help="Name of the dkvctl context to save for this cluster. It replaces that of a stopped local "
    "cluster, but never one that you saved.",
)
@click.option(
    "--backup",
    type=URL,
    help="Back the cluster up continuously to this directory or bucket. The variables of `dkvctl "
    "backup run`, such as DKV_BACKUP_INTERVAL, apply.",
)
@encryption_options
@click.option(
    "--restore",
    type=URL,
    help="Create the cluster from this continuous backup or snapshot. Fails if --dir already "
    "contains a cluster's data.",
)
@target_options
@timeline_option
@identity_files_option
@quota_option
@click.option(
    "--value-bytes-max",
    type=SIZE,
    default=DEFAULT_VALUE_BYTES,
    show_default=True,
    envvar="DKV_VALUE_BYTES_MAX",
    help="Maximum size of a value, from 256KiB to 16MiB.",
)
@click.option(
    "--feature-level-max",
    type=int,
    metavar="N",
    envvar="DKV_FEATURE_LEVEL_MAX",
    help="Highest feature level that the cluster may enable. To keep a downgrade possible, set "
    "this to the current level whenever you start a newer version.  [default: no limit]",
)
def local(
    directory: Path,
    peer_port: int,
    client_port: int,
    etcd_port: int,
    context: str,
    backup: str | None,
    restore: str | None,
    to_time: int | None,
    to_revision: int | None,
    timeline: str | None,
    identity_files: tuple[Path, ...],
    quota: int,
    value_bytes_max: int,
    feature_level_max: int | None,
    **encryption: Any,
) -> None:
    """Run a secure three-node cluster on this machine until interrupted.

    Data persists between runs. A node that crashes is restarted after one second. If a node
    cannot start, the cluster stops and the command exits with an error.

    The cluster is saved as a dkvctl context, which becomes the current one if there is none. The
    commands that are printed reach this cluster in any case. To run a second cluster at the same
    time, give it its own --dir and ports.

    Each node logs to logs/NAME.log in --dir. Warnings and errors are also printed.
    """
    check_name(context, "--context")
    check_target(to_time, to_revision)
    _check_depend_on("restore", "to_time", "to_revision", "timeline", "identity_files")
    _check_depend_on("backup", *encryption)
    # The nodes would check these only after a restore, which cannot be repeated.
    limits = RequestLimits(value_bytes_max)
    raft = RaftSettings(max_feature_level=feature_level_max)
    check_settings(Settings("n1", directory, limits=limits, raft=raft))
    console = Console(
        info=click.echo, warn=partial(click.echo, err=True), get_passphrase=prompt_passphrase
    )
    node_command = [*_NODE_COMMAND, f"--quota={quota}", f"--value-bytes-max={value_bytes_max}"]
    if feature_level_max is not None:
        node_command.append(f"--feature-level-max={feature_level_max}")
    cluster = LocalCluster(
        directory,
        peer_port=peer_port,
        client_port=client_port,
        etcd_port=etcd_port,
        context_name=context,
        node_command=node_command,
        console=console,
        agent_command=_agent_command(backup, **encryption) if backup else (),
    )
    if restore:
        identities = load_identities(identity_files)
        source = RestoreSource(restore, identities, RestoreTarget(to_time, to_revision), timeline)
        with show_progress() as reporter:
            result = cluster.restore(source, reporter)
        name = result.seed.names[0]
        print_result(result, source, name, directory / name, quota)
    sys.exit(cluster.run())


def _check_depend_on(required: str, *dependents: str) -> None:
    """Reject options that would be ignored without another. All are given by parameter name."""
    ctx = click.get_current_context()
    for param in ctx.command.params:
        is_given = ctx.get_parameter_source(param.name) is ParameterSource.COMMANDLINE
        if is_given and param.name in dependents and not ctx.params[required]:
            raise click.UsageError(f"{param.opts[0]} requires --{required} URL")


def _agent_command(url: str, **encryption: Any) -> list[str]:
    options = [f"--recipient={key}" for key in resolve_recipients(url, **encryption)]
    location = url if is_bucket(url) else str(Path(url).absolute())
    return [*_AGENT_COMMAND, location, *(options or ["--no-encryption"])]
