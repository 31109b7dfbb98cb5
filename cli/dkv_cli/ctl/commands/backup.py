"""`dkvctl backup`: the command group for continuous backups, and `keygen`. See `dkv.backup`."""

from pathlib import Path

import click

from dkv.backup.encryption import Identity
from dkv.host.output_files import is_stdout
from dkv_cli.ctl.commands.backup_inspect import export, list_timelines, log, verify
from dkv_cli.ctl.commands.backup_run import run
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_note, print_result, reserve_stdout_for
from dkv_cli.parameter_types import FILE


@click.group(cls=CtlGroup)
def backup() -> None:
    """Back up a cluster continuously, and inspect its backups.

    URL is a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX, and
    defaults to DKV_BACKUP_URL. To create a new cluster from a backup, use `dkv restore URL`.
    """


for _command in (run, list_timelines, verify, log, export):
    backup.add_command(_command)


@backup.command()
@click.argument("file", type=FILE)
@click.pass_obj
def keygen(global_options: GlobalOptions, file: Path) -> None:
    """Create a key pair for encrypting backups.

    Saves the private key to FILE, for --identity, and prints the public key, for --recipient. An
    existing file is never overwritten. The keys also work with the `age` tool.
    """
    identity = Identity.generate()
    identity.save(file)
    with reserve_stdout_for(file):
        record = {"file": str(file), "recipient": identity.recipient}
        print_result(global_options.output_format, record, identity.recipient)
    if not is_stdout(file):
        print_note(
            f"saved the private key to {file}; keep a copy away from the cluster, because "
            "backups cannot be restored without it"
        )
