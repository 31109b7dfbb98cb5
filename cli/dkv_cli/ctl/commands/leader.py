"""`dkvctl leader`: show the leader, or transfer leadership to another voter."""

import click

from dkv._ids import check_name
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.output import print_result
from dkv_services.admin.membership.changes import transfer_leadership
from dkv_services.admin.monitoring.member_list import fetch_member_list


@click.group(cls=CtlGroup)
def leader() -> None:
    """Show the leader, or transfer leadership."""


@leader.command()
@click.pass_obj
def show(global_options: GlobalOptions) -> None:
    """Print the name of the current leader.

    Exits with code 5 if there is no leader.
    """
    with global_options.client() as client:
        member_list = fetch_member_list(client)
    print_result(
        global_options.output_format,
        {"leader": member_list.leader, "term": member_list.term},
        member_list.leader,
    )


@leader.command()
@click.argument("name", default="")
@click.pass_obj
def transfer(global_options: GlobalOptions, name: str) -> None:
    """Transfer leadership to another member.

    NAME must be a voter, and defaults to the most up-to-date one. Writes are delayed by a few
    milliseconds, but are not lost.
    """
    if name:
        check_name(name, "node name")
    with global_options.client() as client:
        member_list = transfer_leadership(client, name, client.timeout)
    new_leader = member_list.leader
    term = member_list.term
    record = {"leader": new_leader, "term": term}
    print_result(
        global_options.output_format, record, f"{new_leader} is now the leader (term {term})"
    )
