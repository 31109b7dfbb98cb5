"""`dkvctl queue work`: run a Python function for each job, in child processes."""

import logging
from typing import Any

import click

from dkv.recipes._work_queue.processes.options import DEFAULT_TTL_S, ProcessOptions
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.parameter_types import COUNT, DURATION, KEY, TTL, Duration, Size
lazy from dkv.recipes._work_queue.processes.run import check_platform, run_worker

# No Python process is smaller, so a lower limit is a number without its unit.
_MIN_MEMORY_BYTES = 2**20


class _CountOrUnlimited(click.ParamType[int | None]):
    name = "integer"

    def convert(self, value: Any, param: Any, ctx: Any) -> int | None:
        return None if value == "unlimited" else COUNT.convert(value, param, ctx)


@click.command(cls=CtlCommand)
@click.argument("names", metavar="NAME...", type=KEY, nargs=-1, required=True)
@click.option(
    "--handler",
    required=True,
    metavar="MODULE:FUNCTION",
    help="The function that is called with each job. It may be async.",
)
@click.option(
    "--processes",
    type=COUNT,
    default=1,
    show_default=True,
    metavar="N",
    help="Run up to N jobs at once, each in a child process.",
)
@click.option(
    "--time-limit",
    type=Duration(0.001),
    metavar="DURATION",
    help="Kill a job that runs for longer, which counts as a failure.  [default: no limit]",
)
@click.option(
    "--max-memory",
    type=Size(minimum=_MIN_MEMORY_BYTES),
    metavar="SIZE",
    help="Replace a child that uses more memory than this after a job, such as 500MiB.  [default: "
    "no limit]",
)
@click.option(
    "--ttl",
    type=TTL,
    default=f"{DEFAULT_TTL_S:g}s",
    show_default=True,
    metavar="DURATION",
    help="Time after which the jobs of a dead worker run again. An outage of the cluster can "
    "restart running jobs if it lasts for over half of this.",
)
@click.option(
    "--max-attempts",
    type=_CountOrUnlimited(),
    default=10,
    show_default=True,
    metavar="N|unlimited",
    help="Move a job to the dead letters after this many failures.",
)
@click.option(
    "--retry-delay",
    type=DURATION,
    default="5s",
    show_default=True,
    metavar="DURATION",
    help="Time that a job waits after its first failure. Each further one doubles it.",
)
@click.option(
    "--max-retry-delay",
    type=DURATION,
    default="60s",
    show_default=True,
    metavar="DURATION",
    help="The delay at which the doubling stops.",
)
@click.option(
    "--dead-letter-queue",
    type=KEY,
    metavar="NAME",
    help="The queue for jobs that have failed for good.  [default: each queue's name, with "
    "/dead-letters]",
)
@click.option(
    "--shutdown-timeout",
    type=DURATION,
    metavar="DURATION",
    help="How long jobs may continue after dkvctl is told to stop.  [default: no limit]",
)
@click.pass_obj
def work(global_options: GlobalOptions, /, names: tuple[bytes, ...], **values: Any) -> None:
    """Run a Python function for each job of up to eight queues.

    A free child gets a job from the first queue that has one. If the function returns, the job is
    done. If it raises, crashes or exceeds --time-limit, the job is retried. MODULE may be in the
    current directory, and Client() in it reaches this command's cluster.

    On SIGTERM or SIGINT, dkvctl claims no more jobs, lets those in progress finish, and exits with
    code 0. A second signal kills them, and they run again. Each job gets a line on standard error.

    \b
    Example:
      dkvctl queue work urgent emails --handler shop.jobs:handle --processes 4
    """
    check_platform()  # On Windows, a missing cluster is the lesser problem.
    own = {name: values.pop(name) for name in ProcessOptions._fields if name in values}
    with logging_to_stderr("dkv.client"), logging_to_stderr("dkv.recipes", logging.INFO):
        run_worker(global_options.client_options(), names, ProcessOptions(**own), **values)
