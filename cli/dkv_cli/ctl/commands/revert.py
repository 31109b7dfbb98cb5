"""`dkvctl revert`: restore a key or a prefix to an earlier revision."""

import sys
from datetime import datetime

import click

from dkv._errors import before_write
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import escape
from dkv.client import AppliedPlan, ChangePlan, Client, Code, Rejected
from dkv.client._plans.reverts import describe_caveats
from dkv_cli.ctl.advice import name_cluster
from dkv_cli.ctl.commands.history import refuse_future, to_revision
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.plan_output import (
    plan_to_json,
    print_plan,
    show_plan,
    skipped_to_json,
    values_option,
)
from dkv_cli.ctl.raw_prefix import as_name, check_key_or_prefix, raw_prefix_option, refuse_bare_name
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, IDENTIFIER, KEY
from dkv_cli.prompts import confirm
from dkv_cli.time_types import REVISION_OR_TIME
from dkv_services.admin.revert import build_undo_command, find_authors
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_count


@click.command(cls=CtlCommand)
@click.argument("key", type=BYTES)
@click.argument("point", type=REVISION_OR_TIME, metavar="REVISION")
@click.option(
    "--prefix", is_flag=True, help="Revert the settings under the prefix KEY, such as config/."
)
@raw_prefix_option
@click.option(
    "--author",
    type=IDENTIFIER,
    metavar="NAME",
    help="Undo only the changes by this client. Keys that another has changed afterwards are "
    "skipped and listed.",
)
@click.option(
    "--exclude",
    type=KEY,
    multiple=True,
    metavar="GLOB",
    help="With --prefix, leave the matching keys and folders alone, such as locks/ or '*.tmp'. Can "
    "be repeated.",
)
@click.option("--dry-run", is_flag=True, help="List the changes without writing them.")
@values_option
@click.option(
    "--yes",
    is_flag=True,
    help="Do not ask before reverting a prefix. Without a terminal, this is needed only if keys "
    "would be deleted.",
)
@click.pass_obj
def revert(
    global_options: GlobalOptions,
    key: bytes,
    point: int | datetime,
    prefix: bool,
    raw_prefix: bool,
    author: str | None,
    exclude: tuple[bytes, ...],
    dry_run: bool,
    values: bool,
    yes: bool,
) -> None:
    """Restore KEY to its state at REVISION, using a new put or delete.

    REVISION can also be a time, such as 2h or 2026-11-24T09:30:00Z. Times without a zone are local.
    History is preserved, so a revert can itself be reverted.

    With --prefix, running work is skipped: hidden names, such as a queue's, keys that have or had a
    lease, and schedules' records. The rest are reverted in one revision. If they are more than
    4,096 or do not fit into one request, it says so first, and takes several.

    Exits with code 4 if the history of some keys begins after REVISION, if a key is modified
    concurrently, if KEY would be detached from its lease or its earlier lease has ended, or if
    --author skips a key that someone else has changed since.
    """
    check_key_or_prefix(key, prefix, raw_prefix, "revert")
    if prefix:
        refuse_bare_name(key, raw_prefix, "For one key, omit --prefix.")
    elif exclude:
        raise click.UsageError("--exclude requires --prefix")
    output_format = global_options.output_format
    applied = undo_command = None
    with global_options.client() as client:
        with before_write(will_write=not dry_run):
            revision = to_revision(client, key, point, single_key=not prefix)
            plan = _plan(client, as_name(key, raw_prefix), revision, author, exclude, prefix)
        if not plan and not plan.skipped:
            refuse_future(point)
            _explain_nothing(client, plan, revision, author, prefix)
        _print_caveats(plan, revision, author)
        if dry_run or values:
            show_plan(output_format, plan, with_values=values)
        if plan and not dry_run:
            if prefix and not yes:
                _confirm(global_options, plan, revision)
            applied = client.apply_plan(plan)
            command = build_undo_command(client, plan, applied, single_key=not prefix)
            undo_command = name_cluster(global_options, command)
    summary = _summarize(plan, applied, revision, author)
    if undo_command:
        summary += f"; to undo this, run `{undo_command}`"
    if output_format == "raw" and (dry_run or values):
        print_note(summary)
    else:
        print_result(output_format, _to_json(plan, applied, undo_command, values), summary)
    if not dry_run:
        _raise_if_overtaken(plan, prefix)


def _plan(
    client: Client,
    name: bytes,
    revision: int,
    author: str | None,
    exclude: tuple[bytes, ...],
    is_prefix: bool,
) -> ChangePlan:
    try:
        return client.plan_revert(
            name, revision, author=author, exclude=exclude, single_key=not is_prefix
        )
    except Rejected as error:
        if error.code is not Code.LEASE_NOT_FOUND:
            raise
        # The usual exit code, 3, would say that the key does not exist.
        raise CommandError(str(error), Exit.FAILED) from None


def _explain_nothing(
    client: Client, plan: ChangePlan, revision: int, author: str | None, is_prefix: bool
) -> None:
    """Point out a key or an author that may be misspelled."""
    key = plan.prefix
    if not is_prefix and not (client.get(key) or client.get(key, revision=revision)):
        raise CommandError(
            f'key "{escape(key)}" does not exist now and did not exist at revision {revision}; '
            "to revert all keys with this prefix, add --prefix",
            Exit.NOT_FOUND,
        )
    if is_prefix and author:
        authors = find_authors(client, plan, revision)
        if authors and author not in authors:
            print_note(f"the changes are by {', '.join(map(escape, authors))}")


def _print_caveats(plan: ChangePlan, revision: int, author: str | None) -> None:
    for note in describe_caveats(plan, revision, author):
        print_note(note)
    for skipped in plan.skipped:
        if skipped.reason == "changed":
            print_note(f"skipped {escape(skipped.key)}: changed since by {escape(skipped.author)}")


def _confirm(global_options: GlobalOptions, plan: ChangePlan, revision: int) -> None:
    """Show a person the plan, and ask. A script needs --yes only if keys would be deleted."""
    deletions = sum(change.new is None for change in plan.changes)
    if sys.stdin.isatty():
        print_plan(plan, with_values=False, err=True)
    elif not deletions:
        return
    action = (
        f"Delete {format_count(deletions, 'key')} that did not exist at revision {revision}"
        if deletions
        else f"Revert {format_count(len(plan.changes), 'key')}"
    )
    confirm(action, global_options.describe_cluster(), "cancelled; nothing was reverted")


def _summarize(
    plan: ChangePlan, applied: AppliedPlan | None, revision: int, author: str | None
) -> str:
    keys = format_count(len(plan.changes), "key")
    if not plan:
        whose = f" of the changes by {escape(author)}" if author else ""
        return f"nothing to revert{whose} since revision {revision}"
    if applied is None:
        return f"would change {keys}"
    done = (
        f"undid the changes by {escape(author)} to {keys}"
        if author
        else f"reverted {keys} to revision {revision}"
    )
    if applied.is_atomic:
        return f"{done}, in revision {applied.store_revision}"
    return f"{done}, in several revisions (not atomic)"


def _to_json(
    plan: ChangePlan, applied: AppliedPlan | None, undo_command: str | None, with_values: bool
) -> JsonObject:
    return {
        "key": plan.prefix,
        "changes": plan_to_json(plan, with_values=with_values),
        "skipped": skipped_to_json(plan.skipped),
        "reverted": applied.count if applied else 0,
        "atomic": plan.is_atomic,
        "mod_revision": applied.store_revision if applied else None,
        "store_revision": applied.store_revision if applied else plan.store_revision,
        "undo_revision": applied.undo_revision if applied else plan.store_revision,
        "undo_command": undo_command,
    }


def _raise_if_overtaken(plan: ChangePlan, is_prefix: bool) -> None:
    if count := sum(skipped.reason == "changed" for skipped in plan.skipped):
        name = quote_argument(plan.prefix, "PREFIX" if is_prefix else "KEY")
        command = (
            f"dkvctl history --prefix {name}" if is_prefix else format_command("history", name)
        )
        problem = f"did not revert {format_count(count, 'key')} that others have changed since"
        raise CommandError(f"{problem}; see `{command}`", Exit.FAILED)
