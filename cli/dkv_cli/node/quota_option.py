"""The --quota option of the commands that create data directories for nodes."""

import click

from dkv._limits import MIB
from dkv_actors.core.limits import DEFAULT_QUOTA_BYTES
from dkv_cli.parameter_types import SIZE

quota_option = click.option(
    "--quota",
    type=SIZE,
    default=f"{DEFAULT_QUOTA_BYTES // MIB}MiB",
    show_default=True,
    envvar="DKV_QUOTA",
    metavar="SIZE",
    help="Storage quota with which the nodes will run, or 0 for none. If restored data exceeds it, "
    "a warning names the value to set.",
)
