"""`dkvctl cron`: run a command on a schedule, on one of several hosts."""

import asyncio
import logging
from typing import Any

import click

from dkv_cli.ctl.argument_parsing import WrapperCommand
from dkv_cli.ctl.commands.lock import grace_option, resolve_ttl_and_grace, ttl_option
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.parameter_types import COUNT, DURATION, KEY
from dkv_services.supervisor.on_schedule import ScheduleRunner


class _CronCommand(WrapperCommand):
    requires_command = True
    usage_hint = "Put EXPRESSION in quotes, and -- before the command."


@click.command(cls=_CronCommand)
@click.argument("name", type=KEY)
@click.argument("expression")
@click.option(
    "--timezone",
    default="UTC",
    show_default=True,
    metavar="ZONE",
    help="Time zone of EXPRESSION, such as Europe/Berlin.",
)
@click.option(
    "--seconds-first",
    is_flag=True,
    help="EXPRESSION has six fields, of which the first is the seconds.",
)
@ttl_option
@grace_option
@click.option(
    "--max-attempts",
    type=COUNT,
    default=1,
    show_default=True,
    metavar="N",
    help="How often a run may start if COMMAND fails or its host dies. Retries end when another "
    "run is due.",
)
@click.option(
    "--retry-delay",
    type=DURATION,
    default="5s",
    show_default=True,
    metavar="DURATION",
    help="Time to wait before retrying a failed attempt.",
)
@click.option(
    "--max-delay",
    type=DURATION,
    metavar="DURATION",
    help="Skip a run that would start more than this long after it was due.  [default: no limit]",
)
@click.option(
    "--shutdown-timeout",
    type=DURATION,
    metavar="DURATION",
    help="How long COMMAND may continue after dkvctl is told to stop, before it receives SIGTERM."
    "  [default: no limit]",
)
@click.pass_obj
def cron(
    global_options: GlobalOptions,
    /,
    name: bytes,
    expression: str,
    command: list[str],
    ttl: float | None,
    grace: float | None,
    **task_options: Any,
) -> None:
    """Run COMMAND on a schedule, on one of the hosts that run this with the same NAME.

    EXPRESSION has the five fields of cron, or is a name such as @daily.
    The key NAME records its last run and its next due time; see `dkvctl schedule`.
    A run that is due while all hosts or the cluster are down is made up. Of several missed runs,
    only the latest is. dkvctl outlasts outages, also at its start. It logs its runs on standard
    error, and whatever it waits for, such as a permission.

    COMMAND receives the due time in DKV_RUN_DUE (RFC 3339, in --timezone), the attempt's number in
    DKV_RUN_ATTEMPT, and the fencing token in DKV_LOCK_TOKEN. It runs under a lock, and is
    terminated if that is lost, as under `dkvctl lock`. An attempt has failed if COMMAND is
    terminated, or exits with a code other than 0.

    COMMAND inherits the directory and the environment with which dkvctl started. To let each run
    follow a symlink that deployments switch, use `sh -c 'cd /srv/app/current && exec ./task'`.

    On SIGTERM or SIGINT, dkvctl lets COMMAND finish, records the outcome, and exits with code 0.
    A second signal terminates COMMAND. Ctrl-C in a terminal reaches COMMAND directly, and so does
    the SIGTERM of systemd, unless the unit has KillMode=mixed.

    \b
    Example:
      dkvctl cron schedules/invoices '0 2 * * *' -- ./send-invoices.sh
    """
    ttl, grace = resolve_ttl_and_grace(ttl, grace)
    with logging_to_stderr("dkv.client"), logging_to_stderr("dkv.recipes", logging.INFO) as logger:
        runner = ScheduleRunner(name, command, ttl_s=ttl, grace_s=grace, log=logger.info)
        task_options["cron"] = expression
        asyncio.run(runner.run(global_options.client_options(), task_options))
