"""`dkvctl backup run`: the backup agent."""

import logging
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import click
from click.core import ParameterSource

from dkv._ids import parse_address
from dkv_cli.backup_options import encryption_options, resolve_recipients, url_argument
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.output import print_result
from dkv_cli.parameter_types import Duration
from dkv_cli.progress import ProgressBar
from dkv_services.backup.agent.agent import AgentSettings, BackupAgent
from dkv_services.backup.download import ProgressCallback
from dkv_services.backup.stores import open_destination
from dkv_services.formatting.text import format_count
lazy from dkv_services.backup.agent.metrics import serving_metrics


@click.command(cls=CtlCommand)
@url_argument
@encryption_options
@click.option(
    "--interval",
    type=Duration(0.01),
    default="5s",
    show_default=True,
    envvar="DKV_BACKUP_INTERVAL",
    show_envvar=True,
    help="How often to upload new changes. A burst of writes is uploaded sooner.",
)
@click.option(
    "--snapshot-interval",
    type=Duration(1),
    default="6h",
    show_default=True,
    envvar="DKV_BACKUP_SNAPSHOT_INTERVAL",
    show_envvar=True,
    help="How often to take a base snapshot, if anything has changed. A shorter interval makes "
    "restores faster.",
)
@click.option(
    "--retention",
    type=Duration(1),
    default="7d",
    show_default=True,
    envvar="DKV_BACKUP_RETENTION",
    show_envvar=True,
    help="How far back restores can go. The newest backup is never deleted. The default does not "
    "apply to --once.",
)
@click.option(
    "--metrics-address",
    metavar="HOST:PORT",
    envvar="DKV_BACKUP_METRICS_ADDRESS",
    show_envvar=True,
    help="Serve Prometheus metrics at this address, such as :9381.",
)
@click.option(
    "--once",
    is_flag=True,
    help="Bring the backup up to date, then exit. Prunes only if a retention is given.",
)
@click.option(
    "--create",
    is_flag=True,
    help="Let --once start a new backup in a directory that is missing or empty. Omit it in "
    "scheduled runs, so that they fail if the volume is not mounted.",
)
@click.pass_obj
def run(
    global_options: GlobalOptions,
    url: str,
    recipient: tuple[str, ...],
    recipients_file: tuple[Path, ...],
    no_encryption: bool,
    interval: float,
    snapshot_interval: float,
    retention: float,
    metrics_address: str | None,
    once: bool,
    create: bool,
) -> None:
    """Back up the cluster to URL continuously.

    Requires the backup or admin role. Takes a base snapshot, then uploads new changes every few
    seconds. It keeps no local state, resumes where the backup ends, and waits out failures of the
    cluster or the storage. On SIGTERM or Ctrl-C, it uploads the last changes and exits.
    """
    recipients = resolve_recipients(url, recipient, recipients_file, no_encryption)
    # A run by hand must not cut the repository of an agent that has a longer retention.
    source = click.get_current_context().get_parameter_source("retention")
    prunes = not once or source is not ParameterSource.DEFAULT
    settings = AgentSettings(recipients, interval, snapshot_interval, retention if prunes else None)
    with ExitStack() as stack:
        kv = stack.enter_context(global_options.client())
        store = open_destination(url, create=create or not once)
        logger = stack.enter_context(logging_to_stderr("dkv_services.backup.agent", logging.INFO))
        executor = stack.enter_context(ThreadPoolExecutor(1))
        agent = BackupAgent(kv, store, settings, executor, show_progress=_show_progress)
        if metrics_address:
            address = parse_address(metrics_address, "--metrics-address", needs_host=False)
            stack.enter_context(serving_metrics(address, agent.status))
        logger.info("backing up to %s, %s", store.url, "encrypted" if recipients else "unencrypted")
        if not prunes:
            logger.info("this run prunes nothing; to delete old backups, pass --retention")
        if once:
            agent.run_once()
            revision = agent.status.revision
            record = {
                "url": store.url,
                "revision": revision,
                "uploaded_bytes": agent.status.uploaded_bytes,
            }
            message = f"Backed up revision {revision} to {store.url}"
            print_result(global_options.output_format, record, message)
        else:
            agent.run(stop=Event())


@contextmanager
def _show_progress() -> Iterator[ProgressCallback]:
    with ProgressBar() as bar:
        yield lambda versions, done, total: bar.show(
            f"saving base snapshot: {format_count(versions, 'key version')}", done, total
        )
