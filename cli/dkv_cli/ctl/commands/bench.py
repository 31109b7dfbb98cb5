"""`dkvctl bench`: measure the cluster's throughput, latency and CPU cost."""

from typing import Any

import click

from dkv.bench.generator import max_in_flight
from dkv.bench.runner import Benchmark, BenchPlan, Measurement
from dkv.bench.template import MAX_KEYS
from dkv.limits import KIB, MAX_REQUESTS_IN_FLIGHT, MIB
from dkv_cli.ctl.bench_report import format_report, report_to_json
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, Duration, Size

_MAX_IN_FLIGHT_BYTES = 64 * MIB
_MAX_PRELOAD_BYTES = 4096 * MIB
_OVERHEAD_BYTES = 1 * KIB  # A generous estimate of an operation's size without its value.


@click.command(cls=CtlCommand, context_settings={"show_default": True})
@click.argument("what", type=click.Choice(("put", "get", "mixed")))
@click.option("--clients", type=click.IntRange(1, 256), default=1, help="How many connections.")
@click.option(
    "--outstanding",
    type=click.IntRange(1, MAX_REQUESTS_IN_FLIGHT),
    default=64,
    help="How many operations wait for an answer at any time, on all connections together. "
    "A connection has at most 16 MiB of values under way.",
)
@click.option(
    "--keys", type=click.IntRange(1, MAX_KEYS), default=10_000, help="How many different keys."
)
@click.option(
    "--value-size", type=Size(16 * MIB), default=256, help="Bytes per value, for example 4KiB."
)
@click.option("--seconds", type=Duration(0.1, 86_400), default=10.0, help="How long to measure.")
@click.option(
    "--warmup",
    type=Duration(0, 3_600),
    default=1.0,
    help="How many seconds of load come before the measurement.",
)
@click.option(
    "--single",
    is_flag=True,
    help="Send each operation in a message of its own. Otherwise those that are ready at the same "
    "time share one, as in the client libraries.",
)
@click.option(
    "--route",
    type=click.Choice(("leader", "spread")),
    default="leader",
    help="Connect to the leader only (and follow it), or spread the connections over all nodes.",
)
@click.option(
    "--gets",
    type=click.IntRange(1, 99),
    help="For mixed: how many of 100 operations are gets.  [default: 50]",
)
@click.option(
    "--prefix",
    type=BYTES,
    default=b"bench/",
    show_default="bench/",
    help="What the names of the test keys begin with.",
)
@click.option(
    "--no-session",
    is_flag=True,
    help="Put without a session, so without the protection that applies a repeated put once.",
)
@click.option("--keep", is_flag=True, help="Do not delete the test keys afterwards.")
@click.option(
    "--stages", is_flag=True, help="Also show log entries, syncs and turns for each node."
)
@click.pass_obj
def bench(
    global_options: GlobalOptions,
    /,
    what: str,
    prefix: bytes,
    no_session: bool,
    keep: bool,
    stages: bool,
    gets: int | None,
    **plan_options: Any,
) -> None:
    """Benchmark the cluster with a put, get or mixed workload.

    The workload uses random test keys, which are deleted afterwards. For get and mixed, all keys
    are written before the measurement. Each connection starts a new operation whenever one
    completes. Failed operations are counted but not retried. Ctrl-C stops the run and prints the
    results so far.
    """
    if gets is not None and what != "mixed":
        raise click.UsageError("--gets can only be used with mixed")
    if no_session and what == "get":
        raise click.UsageError("--no-session cannot be used with get: gets have no session")
    get_percent = {"put": 0, "get": 100}.get(what, 50 if gets is None else gets)
    # Collect the benchmark's parameters. `what` is the workload: "put", "get" or "mixed".
    plan = BenchPlan(what=what, gets=get_percent, session=not no_session, **plan_options)
    _validate_plan(plan)
    max_outstanding = plan.clients * max_in_flight(plan.value_size)
    plan = plan._replace(outstanding=min(plan.outstanding, max_outstanding))
    options = global_options.client_options()
    benchmark = Benchmark(options, plan, prefix, print_note)
    try:
        measurement = benchmark.run()
    finally:
        benchmark.clean_up(keep)
    # "read_level" is the JSON report's name for the read consistency.
    report = report_to_json(plan._asdict() | {"read_level": options["consistency"]}, measurement)
    print_result(
        global_options.output_format, report, format_report(report, measurement, stages=stages)
    )
    _raise_if_failed(measurement)


def _validate_plan(plan: BenchPlan) -> None:
    """Raise `UsageError` for a plan that could not be measured, before any request is sent."""
    if plan.outstanding < plan.clients:
        message = f"--outstanding {plan.outstanding} is less than --clients {plan.clients}"
        raise click.UsageError(f"{message}: each connection needs at least one operation")
    size = plan.value_size + _OVERHEAD_BYTES
    if plan.outstanding * size > _MAX_IN_FLIGHT_BYTES:
        message = "--outstanding times --value-size is more than 64 MiB"
        raise click.UsageError(f"{message}: the run would measure memory, not the cluster")
    if plan.what != "put" and plan.keys * size > _MAX_PRELOAD_BYTES:
        message = "--keys times --value-size is more than 4 GiB"
        raise click.UsageError(f"{message}, which would have to be put before the measurement")


def _raise_if_failed(measurement: Measurement) -> None:
    """Raise an error if the run stopped early or no operation succeeded."""
    result = measurement.result
    if result.fatal_error is not None:
        raise result.fatal_error
    if measurement.interrupted:
        message = "interrupted: the figures are for the time until then"
        raise CommandError(message, Exit.INTERRUPTED)
    if not result.puts.count + result.gets.count:
        reason = result.down_reason or "the errors are counted in the report"
        raise CommandError(
            f"no operation succeeded in the measured time: {reason}", Exit.UNAVAILABLE
        )
