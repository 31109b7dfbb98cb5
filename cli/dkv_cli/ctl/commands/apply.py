"""`dkvctl apply`: make a prefix equal to a directory or a JSON file, in one revision."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from dkv._errors import before_write
from dkv._text.escaping import quote_key
from dkv.client import AppliedPlan, ChangePlan
from dkv.client._plans.commit import check_size
from dkv_cli.ctl.advice import name_cluster
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.ctl.plan_output import plan_to_json, print_plan, show_plan, values_option
from dkv_cli.ctl.source_options import source_parameters
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import BYTES, FILE_OR_DIRECTORY, REVISION
from dkv_cli.prompts import confirm
from dkv_services.admin.import_export.apply_source import ApplySource
from dkv_services.admin.import_export.source_options import SourceOptions
from dkv_services.admin.revert import build_undo_command
from dkv_services.formatting.text import format_count

_STDIN_MESSAGE = (
    "cannot ask for confirmation, because standard input is the source; add --yes to write these "
    "changes, or save the source in a file"
)
_NOTHING_CHANGED = "nothing was changed"
_OUTCOME_UNKNOWN = (
    "either all the changes were written, or none; run the command with --check to see which"
)


@click.command(cls=CtlCommand)
@click.argument("path", metavar="SOURCE", type=FILE_OR_DIRECTORY)
@click.option(
    "--prefix",
    type=BYTES,
    required=True,
    metavar="PREFIX",
    help="The prefix to deploy to, such as config/production/. It must end in a slash.",
)
@click.option("--dry-run", is_flag=True, help="List the changes without writing them.")
@click.option(
    "--check", is_flag=True, help="Like --dry-run, but exit with code 4 if anything differs."
)
@click.option(
    "--if-revision",
    type=REVISION,
    metavar="N",
    help="Exit with code 4 if the prefix has changed since revision N, which --dry-run prints.",
)
@click.option("--yes", is_flag=True, help="Do not ask before overwriting or deleting keys.")
@values_option
@source_parameters
@click.pass_obj
def apply(
    global_options: GlobalOptions,
    path: Path,
    prefix: bytes,
    dry_run: bool,
    check: bool,
    if_revision: int | None,
    yes: bool,
    values: bool,
    replace_prefix: bytes | None,
    options: SourceOptions,
) -> None:
    """Make the keys under PREFIX equal to SOURCE, in one revision or not at all.

    A directory's paths are relative to PREFIX. The keys in JSON are taken as they are.

    Only the differences are written: + creates a key, ~ overwrites one, and - deletes one that
    SOURCE lacks. The command asks before it overwrites or deletes. If the prefix changes in the
    meantime, it writes nothing and exits with code 4.

    Leased keys, schedules' records, and names that start with a dot are left alone on both sides.
    A source that is empty, truncated, or has an unusable item is refused with exit code 2. The
    limit is 2,000 keys, and one request of changes.

    \b
    Examples:
      dkvctl apply production/ --prefix config/production/ --dry-run
      dkvctl apply production/ --prefix config/production/ --if-revision 812 --yes
      dkvctl apply production/ --prefix config/production/ --check
    """
    _require_final_slash("--prefix", prefix)
    if replace_prefix:
        _require_final_slash("--replace-prefix", replace_prefix)
    source = ApplySource(path, prefix, options, replaced=replace_prefix)
    will_write = not (dry_run or check)
    applied = None
    undo_command = None
    state = _NOTHING_CHANGED
    try:
        with global_options.client() as client:
            with before_write(will_write):
                plan = source.plan(client, if_revision)
            question = _ask_about(plan) if will_write and not yes else ""
            with _tolerate_closed_output():
                for note in source.notes:
                    print_note(note)
                _print_plan(global_options.output_format, plan, values, bool(question))
            if not check:
                check_size(plan)
            if question and str(path) == "-":
                raise CommandError(_STDIN_MESSAGE, Exit.USAGE)
            if question:
                confirm(
                    question, global_options.describe_cluster(), f"cancelled; {_NOTHING_CHANGED}"
                )
            if plan and will_write:
                state = _OUTCOME_UNKNOWN
                applied = client.apply_plan(plan)
                state = _summarize(plan, applied)
                undo_command = name_cluster(
                    global_options, build_undo_command(client, plan, applied)
                )
        with _tolerate_closed_output():
            _print_outcome(global_options.output_format, plan, applied, undo_command, values)
    except KeyboardInterrupt, click.Abort:
        raise CommandError(f"interrupted; {state}", Exit.INTERRUPTED) from None
    except OSError as error:
        if not applied:
            raise
        # The usual exit code, 2, would say that nothing was written.
        raise CommandError(f"{state}, but then: {error.strerror or error}", Exit.FAILED) from None
    if check and plan:
        keys = format_count(len(plan.changes), "key")
        raise CommandError(f"{quote_key(prefix)} differs from the source in {keys}", Exit.FAILED)


def _require_final_slash(option: str, prefix: bytes) -> None:
    if not prefix.endswith(b"/"):
        example = prefix + b"/" if prefix else b"config/"
        raise click.UsageError(f"{option} must end in a slash, as in {quote_key(example)}")


@contextmanager
def _tolerate_closed_output() -> Iterator[None]:
    """Go on if the reader has left, as `head` does. Exiting with 0 would claim a success."""
    with suppress(BrokenPipeError):
        yield
        sys.stdout.flush()


def _ask_about(plan: ChangePlan) -> str:
    """Return the step that a plan needs consent for, or "" if it only creates keys."""
    lost = [change for change in plan.changes if change.old]
    deleted_count = sum(change.new is None for change in lost)
    counts = {"overwrite": len(lost) - deleted_count, "delete": deleted_count}
    actions = [f"{verb} {format_count(count, 'key')}" for verb, count in counts.items() if count]
    return " and ".join(actions).capitalize()


def _print_plan(output_format: str, plan: ChangePlan, with_values: bool, will_ask: bool) -> None:
    show_plan(output_format, plan, with_values=with_values)
    # Whoever is asked must see the plan, even if standard output is JSON or goes to a file.
    is_visible = output_format == "table" and (sys.stdout.isatty() or not sys.stdin.isatty())
    if will_ask and not is_visible:
        print_plan(plan, with_values=with_values, err=True)


def _print_outcome(
    output_format: str,
    plan: ChangePlan,
    applied: AppliedPlan | None,
    undo_command: str | None,
    with_values: bool,
) -> None:
    summary = _summarize(plan, applied)
    if undo_command:
        summary += f"; to undo this, run `{undo_command}`"
    if output_format == "raw":
        print_note(summary)
        return
    record = {
        "prefix": plan.prefix,
        "changes": plan_to_json(plan, with_values=with_values),
        "changed": applied.count if applied else 0,
        "compared_revision": plan.store_revision,
        "store_revision": applied.store_revision if applied else plan.store_revision,
        "undo_revision": applied.undo_revision if applied else None,
        "undo_command": undo_command,
    }
    print_result(output_format, record, summary)


def _summarize(plan: ChangePlan, applied: AppliedPlan | None) -> str:
    keys = format_count(len(plan.changes), "key")
    if applied:
        return f"changed {keys} in revision {applied.store_revision}"
    outlook = f"would change {keys}" if plan else "nothing to change"
    return f"{outlook}; compared with revision {plan.store_revision}"
