"""`dkvctl health`: run a health check, and set the exit code."""

from typing import Any

import click

from dkv._protocol.status import MemberList
from dkv.client import Client, RequestError
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_services.admin.monitoring import health_checks
from dkv_services.admin.monitoring.member_probe import probe_members


@click.command(cls=CtlCommand)
@click.option(
    "--live",
    is_flag=True,
    help="Liveness check: test only that the node at --endpoint responds and is not stalled.",
)
@click.option(
    "--ready",
    is_flag=True,
    help="Readiness check: test only that the node at --endpoint can serve linearizable reads.",
)
@click.option(
    "--may-stop",
    multiple=True,
    metavar="NAME",
    help="Check whether this member can be stopped without losing quorum or exceeding a remaining "
    "voter's quota, for example before maintenance. Can be repeated.",
)
@click.pass_obj
def health(
    global_options: GlobalOptions, live: bool, ready: bool, may_stop: tuple[str, ...]
) -> None:
    """Check cluster health and failure tolerance.

    Exits with code 0 if the cluster is healthy. Otherwise, lists the problems and exits with code
    8.
    """
    checks_one_node = live or ready
    if live and ready:
        raise click.UsageError("--live cannot be used with --ready")
    if may_stop and checks_one_node:
        raise click.UsageError("--may-stop cannot be used with --live or --ready")
    if checks_one_node:
        global_options.pin = True  # Pin the client to --endpoint, so that it never fails over.
    output_format = global_options.output_format
    client_options = global_options.client_options()
    problems: list[str] = []
    with Client(**client_options) as client:
        try:
            if live:
                name = health_checks.check_liveness(client)
                print_result(output_format, {"node": name, "live": True}, f"{name} is alive")
            elif ready:
                health_checks.check_readiness(client)
                print_result(output_format, {"ready": True}, "Node is ready")
            elif may_stop:
                member_list = probe_members(client, client_options)
                problems = _report_may_stop(
                    output_format, member_list, set(may_stop), client_options
                )
            else:
                member_list = probe_members(client, client_options)
                problems = _report_cluster(output_format, member_list, client_options)
        except RequestError as error:
            if not checks_one_node:
                # The nodes themselves may be able to explain why there is no leader.
                problems = health_checks.diagnose_outage(client_options)
            raise CommandError("; ".join(problems) or str(error), Exit.UNHEALTHY) from error
    if problems:
        raise CommandError("; ".join(problems), Exit.UNHEALTHY)


def _report_may_stop(
    output_format: str, member_list: MemberList, names: set[str], client_options: dict[str, Any]
) -> list[str]:
    """Print the quorum without the named members, and return the problems."""
    statuses = health_checks.fetch_statuses(member_list, client_options)
    quorum, problems, warnings = health_checks.check_may_stop(member_list, names, statuses)
    record = {
        "may_stop": not problems,
        "voters": quorum.voter_count,
        "healthy": quorum.healthy_count,
        "quorum": quorum.majority,
    }
    message = (
        f"Without {', '.join(sorted(names))}, {quorum.healthy_count} of {quorum.voter_count} "
        f"voters would be healthy; quorum requires {quorum.majority}"
    )
    print_result(output_format, record, message)
    for warning in warnings:
        print_note(f"warning: {warning}")
    return problems


def _report_cluster(
    output_format: str, member_list: MemberList, client_options: dict[str, Any]
) -> list[str]:
    """Print a summary of the cluster's health, and return the problems."""
    quorum, problems, node_warnings = health_checks.check_cluster(member_list, client_options)
    tolerated_failures = max(quorum.margin, 0)
    warnings = [*member_list.warnings, *node_warnings]
    record = {
        "leader": member_list.leader,
        "voters": quorum.voter_count,
        "healthy": quorum.healthy_count,
        "quorum": quorum.majority,
        "fault_tolerance": tolerated_failures,
        "feature_level": member_list.feature_level,
        "versions": {member.name: member.version for member in member_list.members},
        "problems": problems,
        "warnings": warnings,
    }
    message = (
        f"{quorum.healthy_count} of {quorum.voter_count} voters healthy; "
        f"leader: {member_list.leader}; failure tolerance: {tolerated_failures}"
    )
    print_result(output_format, record, message)
    for warning in warnings:
        print_note(f"warning: {warning}")
    return problems
