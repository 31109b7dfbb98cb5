"""`dkvctl bench`: measure the cluster's throughput, latency and CPU cost."""

from typing import Any

import click

from dkv._limits import KIB, MIB
from dkv_actors.core.limits import MAX_REQUESTS_IN_FLIGHT
from dkv_cli.ctl.bench_report import format_report, report_to_json
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, Duration, Size
from dkv_services.check.bench.generator import max_in_flight
from dkv_services.check.bench.runner import Benchmark, BenchPlan, Measurement
from dkv_services.check.bench.template import MAX_KEYS

_MAX_IN_FLIGHT_BYTES = 64 * MIB
_MAX_PRELOAD_BYTES = 4096 * MIB
_OVERHEAD_BYTES = 1 * KIB  # A generous estimate of an operation's size without its value.


@click.command(cls=CtlCommand, context_settings={"show_default": True})
@click.argument("workload", type=click.Choice(("put", "get", "mixed")))
@click.option(
    "--clients", type=click.IntRange(1, 256), default=1, help="Number of client connections."
)
@click.option(
    "--outstanding",
    type=click.IntRange(1, MAX_REQUESTS_IN_FLIGHT),
    default=64,
    help="Total number of requests in flight across all connections. Each connection is limited "
    "to 16 MiB of values in flight.",
)
@click.option(
    "--keys", type=click.IntRange(1, MAX_KEYS), default=10_000, help="Number of distinct keys."
)
@click.option(
    "--value-size",
    type=Size(16 * MIB),
    default=256,
    help="Size of each value, in bytes or with a unit such as 4KiB.",
)
@click.option(
    "--seconds",
    type=Duration(0.1, 86_400, needs_unit=False),
    default=10.0,
    help="Duration of the measurement, in seconds.",
)
@click.option(
    "--warmup",
    type=Duration(0, 3_600),
    default="1s",
    help="Duration of the warm-up before the measurement, such as 5s.",
)
@click.option(
    "--no-batching",
    is_flag=True,
    help="Disable batching, and send each request in its own message. By default, requests are "
    "batched as they are in the client libraries.",
)
@click.option(
    "--route",
    type=click.Choice(("leader", "spread")),
    default="leader",
    help="Send all requests to the current leader, or spread the connections across all nodes.",
)
@click.option(
    "--gets",
    type=click.IntRange(1, 99),
    help="Percentage of gets in the mixed workload.  [default: 50]",
)
@click.option(
    "--prefix",
    type=BYTES,
    default=b"bench/",
    show_default="bench/",
    help="Prefix for the test keys.",
)
@click.option(
    "--no-session",
    is_flag=True,
    help="Send puts without a client session, which disables deduplication of retried writes.",
)
@click.option("--keep", is_flag=True, help="Do not delete the test keys afterwards.")
@click.option(
    "--stages", is_flag=True, help="Also show batching and fsync statistics for each node."
)
@click.pass_obj
def bench(
    global_options: GlobalOptions,
    /,
    workload: str,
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
    if gets is not None and workload != "mixed":
        raise click.UsageError("--gets can only be used with the mixed workload")
    if no_session and workload == "get":
        raise click.UsageError(
            "--no-session cannot be used with the get workload, because only writes use sessions"
        )
    get_percent = {"put": 0, "get": 100}.get(workload, 50 if gets is None else gets)
    plan = BenchPlan(workload=workload, gets=get_percent, session=not no_session, **plan_options)
    _validate_plan(plan)
    max_outstanding = plan.clients * max_in_flight(plan.value_size)
    plan = plan._replace(outstanding=min(plan.outstanding, max_outstanding))
    options = global_options.client_options()
    benchmark = Benchmark(options, plan, prefix, print_note)
    try:
        measurement = benchmark.run()
    finally:
        benchmark.clean_up(keep)
    report = report_to_json(plan._asdict() | {"consistency": options["consistency"]}, measurement)
    print_result(
        global_options.output_format, report, format_report(report, measurement, stages=stages)
    )
    _raise_if_failed(measurement)


def _validate_plan(plan: BenchPlan) -> None:
    """Raise `UsageError` for a plan that could not be measured, before any request is sent."""
    if plan.outstanding < plan.clients:
        message = f"--outstanding {plan.outstanding} is less than --clients {plan.clients}"
        raise click.UsageError(f"{message}; each connection needs at least one request in flight")
    size = plan.value_size + _OVERHEAD_BYTES
    if plan.outstanding * size > _MAX_IN_FLIGHT_BYTES:
        message = "the benchmark would have more than 64 MiB in flight"
        raise click.UsageError(f"{message}; reduce --outstanding or --value-size")
    if plan.workload != "put" and plan.keys * size > _MAX_PRELOAD_BYTES:
        message = "the benchmark would have to preload more than 4 GiB"
        raise click.UsageError(f"{message}; reduce --keys or --value-size")


def _raise_if_failed(measurement: Measurement) -> None:
    """Raise an error if the run stopped early or no operation succeeded."""
    result = measurement.result
    if result.fatal_error is not None:
        raise result.fatal_error
    if measurement.interrupted:
        message = "benchmark interrupted; the results are partial"
        raise CommandError(message, Exit.INTERRUPTED)
    if not result.puts.count + result.gets.count:
        reason = result.down_reason or "see the error counts in the report"
        raise CommandError(
            f"no operation succeeded during the benchmark: {reason}", Exit.UNAVAILABLE
        )
