"""The options and the question that `dkvctl access reset` shares with `dkv restore`."""

from collections.abc import Iterable

import click

from dkv._text.escaping import printable
from dkv_cli.output import print_note
from dkv_cli.parameter_types import FILE
from dkv_cli.prompts import confirm
lazy from dkv_services.admin.access_reset import ResetPlan

revocations_option = click.option(
    "--revocations",
    type=FILE,
    help="Revocations that the reset keeps, if the CA directory is not on this machine: a copy of "
    "its file `revoked`, or an empty file if it has none.",
)
yes_option = click.option("--yes", is_flag=True, help="Reset without asking for confirmation.")


def confirm_reset(plan: ResetPlan, place: str, *, yes: bool) -> None:
    """List what a reset changes in `place`. Unless `yes`, ask, and raise if it is declined."""
    _print_names("Users to delete, with their passwords", plan.users)
    _print_names("Roles to delete", plan.roles)
    _print_names(
        "Revocations to delete (these certificates may work again)",
        (f"{entry.name} (by {entry.author})" for entry in plan.unrecorded),
    )
    _print_names("Revocations to add from the CA's records", (row.name for row in plan.missing))
    print_note("Certificates keep the role that they carry, unless the CA records them as revoked.")
    if plan.enables_auth:
        print_note(
            "Authentication will be enabled, which overrides --etcd-open and --etcd-shared-user "
            "until you run `dkvctl access auth off`."
        )
    if not yes:
        confirm("Reset the access rules", place, "the access rules were not reset")


def _print_names(label: str, names: Iterable[str]) -> None:
    print_note(f"{label}: {printable(', '.join(sorted(set(names)))) or 'none'}")
