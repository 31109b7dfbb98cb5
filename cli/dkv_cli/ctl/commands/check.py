"""`dkvctl check`: verify linearizability, and compare the state of the replicas.

In the JSON output, "unknown" counts operations with an unknown outcome, and "witnessed" counts
reads whose leader the client has confirmed itself. "window" is the counterexample: the part of a
history that is not linearizable.
"""

import asyncio
from collections import Counter
from pathlib import Path
from secrets import token_hex

import click

from dkv._errors import Misconfigured
from dkv._host.files import input_name, open_input
from dkv._input.text_files import read_lines
from dkv._limits import MAX_VALUE_BYTES
from dkv._text.escaping import escape
from dkv_cli.ctl.options import CtlCommand, CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result, print_rows, reserve_stdout_for
from dkv_cli.parameter_types import FILE, Duration
from dkv_services.admin.monitoring.state_hashes import (
    collect_hashes,
    compare_with_majority,
    require_agreement,
)
from dkv_services.check.linearizability import KeyVerdict, RecordedOp, Report, read_history
from dkv_services.check.linearizability import check as check_history
from dkv_services.check.linearizability.operation import InvalidLineError
from dkv_services.check.linearizability.workload import Workload, WorkloadResult
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count

_HASH_COLUMNS = ("node", "address", "index", "state_hash", "verdict")
_SUCCESS_EXPLANATION = (
    "Verified: every operation took effect atomically between its request and its response.",
    "No read was stale, and no acknowledged write was lost or applied twice.",
    "Revisions increased in real-time order across all keys.",
    "This result covers only the test keys and any faults that occurred during this run.",
    "For a stronger test, run the check while you kill or partition nodes.",
)


@click.group(cls=CtlGroup)
def check() -> None:
    """Check a running cluster, or recorded histories, for correctness."""


@check.command(cls=CtlCommand)
@click.option(
    "--seconds",
    type=Duration(0.1, 3600, needs_unit=False),
    default=10.0,
    show_default=True,
    help="Duration of the test, in seconds.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 64),
    default=6,
    show_default=True,
    help="Number of clients that read and write, spread across the nodes.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, 1000),
    default=5,
    show_default=True,
    help="Number of keys that the clients share. Fewer keys cause more contention.",
)
@click.option(
    "--history",
    type=FILE,
    help="File to save the recorded operations to.  [default: dkvctl-check-ID.jsonl]",
)
@click.option("--force", is_flag=True, help="Overwrite the history file if it exists.")
@click.pass_obj
def linearizable(
    global_options: GlobalOptions,
    seconds: float,
    clients: int,
    keys: int,
    history: Path | None,
    force: bool,
) -> None:
    """Read and write test keys on all nodes, and check that the results are linearizable.

    The keys start with dkvctl-check/ and are deleted afterwards. Without --pin, two further clients
    only read, and confirm the leader with witnesses. Prints what was verified. Exits with code 8 if
    linearizability is violated or the check is inconclusive.
    """
    run_id = token_hex(4)
    path = history or Path(f"dkvctl-check-{run_id}.jsonl")
    prefix = f"dkvctl-check/{run_id}/".encode()
    workload = Workload(global_options.client_options(), prefix, clients, keys, print_note)
    result = workload.record(path, seconds, replace=force)
    report = check_history(result.history)
    _print_workload_report(global_options, path, result, report)
    if report.verdict is not KeyVerdict.LINEARIZABLE:
        raise CommandError(
            f"linearizability check did not pass (result: {report.verdict.value})", Exit.UNHEALTHY
        )
    if result.doubt:
        raise CommandError(f"linearizability check is inconclusive: {result.doubt}", Exit.UNHEALTHY)


def _print_workload_report(
    global_options: GlobalOptions, path: Path, result: WorkloadResult, report: Report
) -> None:
    counterexample = list(report.lines())
    lines = [
        f"{escape(str(path))}: {report.verdict.value}",
        *counterexample,
        _format_counts(result, report),
    ]
    if result.unresponsive_nodes:
        lines.append(
            "These nodes did not respond and were not checked: "
            f"{', '.join(result.unresponsive_nodes)}."
        )
    if report.verdict is KeyVerdict.LINEARIZABLE and not result.doubt:
        lines += _SUCCESS_EXPLANATION
    record = {
        "history": str(path),
        "verdict": report.verdict.name.lower(),
        "operations": report.operations,
        "unknown": report.unknown,
        "rejected": result.rejected,
        "witnessed": result.witnessed_reads,
        "nodes": dict(_count_by_node(result)),
        "silent": result.unresponsive_nodes,
        "window": counterexample,
    }
    # If the history went to standard output, print the report on standard error.
    with reserve_stdout_for(path):
        print_result(global_options.output_format, record, "\n".join(lines))


def _format_counts(result: WorkloadResult, report: Report) -> str:
    reads = sum(operation.op == "get" for operation in result.history)
    nodes = ", ".join(f"{name} {count:,}" for name, count in sorted(_count_by_node(result).items()))
    return (
        f"{report.operations:,} operations on {format_count(report.keys, 'key')}: {reads:,} "
        f"reads ({result.witnessed_reads:,} with witnesses), {report.operations - reads:,} writes. "
        f"Responses by node: {nodes}. Operations with an unknown outcome: {report.unknown}. "
        f"Rejected: {result.rejected}."
    )


def _count_by_node(result: WorkloadResult) -> Counter[str]:
    return Counter(operation.node for operation in result.history if operation.node)


@check.command(name="hash", cls=CtlCommand)
@click.pass_obj
def compare_hashes(global_options: GlobalOptions) -> None:
    """Check that all nodes have the same data, by comparing state hashes.

    The cluster remains available during the check. Exits with code 8 if the hashes differ. If a
    node is unreachable, compares the others and exits with code 5.
    """
    nodes = asyncio.run(collect_hashes(global_options.client_options()))
    rows = [
        {
            "node": node.name,
            "address": node.address,
            "index": node.log_index,
            "state_hash": node.state_hash,
            "error": node.error,
            "verdict": compare_with_majority(node, nodes),
        }
        for node in nodes
    ]
    print_rows(global_options.output_format, rows, _HASH_COLUMNS)
    for node in nodes:
        if node.state_hash is None:
            print_note(f"{node.label}: {node.error}")
    require_agreement(nodes)


@check.command(cls=CtlCommand)
@click.argument("files", nargs=-1, required=True, metavar="FILE.jsonl...", type=FILE)
@click.pass_obj
def history(global_options: GlobalOptions, files: tuple[Path, ...]) -> None:
    """Check recorded histories for linearizability, without contacting a cluster.

    Each line of a file is one operation, in the format described in docs/correctness.md. Use - for
    standard input. If a history is not linearizable, prints the shortest part that shows the
    violation. Exits with code 8 unless all histories are linearizable.
    """
    failures = 0
    for file in files:
        report = check_history(_read_history_file(file))
        _print_file_report(global_options, input_name(file), report)
        if report.verdict is not KeyVerdict.LINEARIZABLE:
            failures += 1
    if failures:
        histories = "histories" if len(files) > 1 else "history"
        message = f"{failures} of {len(files)} {histories} did not pass the linearizability check"
        raise CommandError(message, Exit.UNHEALTHY)


def _read_history_file(file: Path) -> list[RecordedOp]:
    name = input_name(file)
    with open_input(file) as stream:
        try:
            operations = read_history(read_lines(stream, name, MAX_VALUE_BYTES))
        except InvalidLineError as error:
            raise Misconfigured(f"{name}: {error}") from None
    if not operations:
        raise Misconfigured(f"{name} contains no operations")
    return operations


def _print_file_report(global_options: GlobalOptions, name: str, report: Report) -> None:
    details = list(report.lines())
    if report.verdict is KeyVerdict.GAVE_UP:
        details.append(
            f"the checker reached its search limit after exploring {report.states:,} states"
        )
    print_result(
        global_options.output_format,
        _report_to_json(name, report),
        "\n".join((f"{escape(name)}: {report.verdict.value}", *details)),
    )


def _report_to_json(name: str, report: Report) -> JsonObject:
    return {
        "file": name,
        "verdict": report.verdict.name.lower(),
        "operations": report.operations,
        "keys": report.keys,
        "unknown": report.unknown,
        "window": list(report.lines()),
    }
