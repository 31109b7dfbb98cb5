"""`dkv local`: run a three-node cluster for development. See `dkv_actors.local`."""

import sys
from functools import partial
from pathlib import Path

import click

from dkv.ids import check_name
from dkv_actors.local.console import Console
from dkv_cli.entry_point import PosixCommand
from dkv_cli.parameter_types import DIRECTORY, IDENTIFIER
from dkv_cli.prompts import prompt_passphrase

# -P keeps modules in the working directory from shadowing dkv's, and --env-file disables .env.
_NODE_COMMAND = (sys.executable, "-P", "-m", "dkv_cli.node.main", "--env-file=/dev/null")


@click.command(cls=PosixCommand)
@click.option(
    "--dir",
    "directory",
    envvar="DKV_LOCAL_FOLDER",  # A compatibility alias for DKV_LOCAL_DIRECTORY.
    type=DIRECTORY,
    default=Path(".local"),
    show_default=True,
    help="Directory for the cluster's certificates and data.",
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
    help="Name of the dkvctl context to save for this cluster. A context that belongs to another "
    "cluster is not overwritten.",
)
def local(directory: Path, peer_port: int, client_port: int, etcd_port: int, context: str) -> None:
    """Run a secure three-node cluster on this machine until interrupted.

    Data persists between runs. A node that crashes is restarted after one second. If a node
    cannot start, the cluster stops and the command exits with an error.
    """
    # Windows cannot import this module, but must be able to show the help.
    from dkv_actors.local.cluster import LocalCluster

    check_name(context, "--context")
    console = Console(
        info=click.echo, warn=partial(click.echo, err=True), get_passphrase=prompt_passphrase
    )
    cluster = LocalCluster(
        directory.resolve(),
        peer_port=peer_port,
        client_port=client_port,
        etcd_port=etcd_port,
        context_name=context,
        node_command=_NODE_COMMAND,
        console=console,
    )
    sys.exit(cluster.run())
