"""`dkvctl leader`: show the leader, or transfer leadership to another voter."""

import time

import click

from dkv.client import Client, RequestError
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_result

_POLL_S = 0.05


@click.group(cls=CtlGroup)
def leader() -> None:
    """Show the leader, or transfer leadership."""


@leader.command()
@click.pass_obj
def show(global_options: GlobalOptions) -> None:
    """Print the leader's name. Exits with 5 if there is no leader."""
    with global_options.client() as kv:
        survey = kv.execute("member_list")
    print_result(
        global_options.output_format,
        {"leader": survey["leader"], "term": survey["term"]},
        survey["leader"],
    )


@leader.command()
@click.argument("name", default="")
@click.pass_obj
def transfer(global_options: GlobalOptions, name: str) -> None:
    """Transfer leadership to the voter NAME, or to the most up-to-date voter.

    Writes wait for a few milliseconds. None is lost.
    """
    with global_options.client() as kv:
        before = kv.execute("member_list")
        transferee = kv.execute("leader_transfer", name=name)["leader"]
        if transferee != before["leader"]:
            _await(kv, before["term"], global_options.timeout or 5.0)
        now = kv.execute("member_list")
    if now["leader"] != transferee:
        message = f"leadership was transferred to {transferee}, but now {now['leader']} leads"
        raise CommandError(message, Exit.UNMET)
    record = {"leader": transferee, "term": now["term"]}
    print_result(global_options.output_format, record, f"{transferee} leads, term {now['term']}")


def _await(kv: Client, term: int, timeout_s: float) -> None:
    """Wait until there is a leader of a later term."""
    until = time.monotonic() + timeout_s
    while time.monotonic() < until:
        try:
            if kv.execute("member_list")["term"] > term:
                return
        except RequestError:
            pass
        time.sleep(_POLL_S)
