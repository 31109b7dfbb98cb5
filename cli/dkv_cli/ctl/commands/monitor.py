"""`dkvctl monitor`: serve the checks of queues and schedules as Prometheus metrics."""

import logging
import time
from contextlib import ExitStack, suppress
from functools import partial

import click
from click.core import ParameterSource

from dkv import lowlevel
from dkv._ids import parse_address
from dkv.client import Client
from dkv.recipes._scheduled_task import DEFAULT_MAX_OVERDUE_S
from dkv.recipes._work_queue import DEFAULT_MAX_DURATION_S
from dkv_cli.ctl.commands.queue import max_age_option
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.log_output import logging_to_stderr
from dkv_cli.parameter_types import BYTES, DURATION, DURATION_OR_OFF
from dkv_services.metrics_server import serving_collector
from dkv_services.monitor.metrics import SurveyCollector
from dkv_services.monitor.survey import Limits, Surveyor


@click.command(cls=CtlCommand)
@click.argument("prefixes", metavar="PREFIX...", type=BYTES, nargs=-1, required=True)
@click.option(
    "--listen",
    default="127.0.0.1:9382",
    show_default=True,
    metavar="HOST:PORT",
    help="Address to listen on. Omit the host to listen on all interfaces.",
)
@max_age_option
@click.option(
    "--max-duration",
    type=DURATION_OR_OFF,
    default=f"{DEFAULT_MAX_DURATION_S / 3_600:g}h",
    metavar="DURATION",
    help="How long a job, or a schedule's run, may be in progress, or `off` for no limit.  "
    f"[default: {DEFAULT_MAX_DURATION_S / 3_600:g}h for a job, and no limit for a run]",
)
@click.option(
    "--max-overdue",
    type=DURATION,
    default=f"{DEFAULT_MAX_OVERDUE_S / 60:g}m",
    show_default=True,
    metavar="DURATION",
    help="How long a schedule's run may be due without starting.",
)
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Accept a queue that has neither jobs nor workers, a schedule that was deleted, and a "
    "PREFIX that has none of either.",
)
@click.pass_obj
def monitor(
    global_options: GlobalOptions,
    prefixes: tuple[bytes, ...],
    listen: str,
    max_age: float,
    max_duration: float | None,
    max_overdue: float,
    allow_missing: bool,
) -> None:
    """Serve Prometheus metrics for the queues and schedules at or under each PREFIX.

    Each scrape runs the checks of `dkvctl queue check` and `dkvctl schedule check`, and finds new
    names. Requires only read access. What cannot be read has no series, and dkv_monitor_up is then
    0. The port has no authentication, and shows the names. Runs until SIGTERM or Ctrl-C.

    \b
    Example:
      dkvctl monitor shop/ --listen 127.0.0.1:9382 --max-age 5m
    """
    address = parse_address(listen, "--listen", needs_host=False)
    source = click.get_current_context().get_parameter_source("max_duration")
    max_run_duration = None if source is ParameterSource.DEFAULT else max_duration
    limits = Limits(max_age, max_duration, max_overdue, max_run_duration, allow_missing)
    client_options = global_options.client_options()
    # A node that is cut off would answer serializable reads with an old state.
    client_options["consistency"] = "linearizable"
    with ExitStack() as stack, suppress(KeyboardInterrupt):
        logger = stack.enter_context(logging_to_stderr("dkv_services.monitor", logging.INFO))
        runner = lowlevel.background_runner(stack.enter_context(Client(**client_options)))
        collector = SurveyCollector(
            partial(runner.run, Surveyor(runner.kv, prefixes, limits).survey)
        )
        stack.enter_context(serving_collector(collector, address, "--listen"))
        logger.info("serving metrics at http://%s/metrics", address)
        collector.collect()  # Log a problem before the first scrape.
        while True:
            time.sleep(3_600)  # Unlike waiting for an event, this can be interrupted on Windows.
