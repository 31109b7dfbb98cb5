"""The --reset-access option of `dkv restore` and `dkv recover`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import click

from dkv._errors import Misconfigured
from dkv._host.files import exists
from dkv._host.users import as_caller
from dkv._security.identity import AUTHORITY_KEY_FILE
from dkv_actors.core.kv.access import unpack_access
from dkv_cli.reset_prompt import confirm_reset, revocations_option, yes_option
from dkv_services.certs.revocation_file import (
    REVOCATION_FILE,
    RevocationRecord,
    read_revocation_file,
)
from dkv_services.restore.source import VerifiedBackup
lazy from dkv_services.admin.access_reset import build_reset_rules, plan_reset


def reset_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that `pop_reset_options` reads."""
    return click.option(
        "--reset-access",
        is_flag=True,
        help="Discard the backup's users, roles and the revocations that the CA directory does not "
        "record, and enable authentication. Use this after a key was stolen.",
    )(revocations_option(yes_option(command)))


class AccessReset(NamedTuple):
    """A requested reset.

    Attributes:
        records: The revocations to keep.
        yes: Whether to proceed without asking.
    """

    records: list[RevocationRecord]
    yes: bool

    def confirm_and_apply(self, backup: VerifiedBackup) -> VerifiedBackup:
        """Return the backup with its rules reset. Raise `CommandError` if the user declines."""
        plan = plan_reset(unpack_access(backup.summary.header.access), self.records)
        confirm_reset(plan, "the restored cluster", yes=self.yes)
        return backup.with_access(build_reset_rules(self.records))


class ResetOptions(NamedTuple):
    """The values of `reset_options`."""

    reset_access: bool
    revocations: Path | None
    yes: bool

    def load(self, certs: Path | None) -> AccessReset | None:
        """Return the requested reset, if any. `certs` is the value of --certs.

        Raises:
            Misconfigured: The options are inconsistent, or the CA's records are unavailable.
        """
        if not self.reset_access:
            if self.revocations:
                raise Misconfigured("--revocations needs --reset-access")
            return None
        file = self.revocations or _find_revocation_file(certs)
        if file is None:
            return AccessReset([], self.yes)
        with as_caller(file):
            return AccessReset(read_revocation_file(file), self.yes)


def _find_revocation_file(certs: Path | None) -> Path | None:
    """Return the file in the CA directory `certs`, or None if the CA has revoked nothing."""
    if certs:
        with as_caller(certs):
            if exists(certs / AUTHORITY_KEY_FILE):
                file = certs / REVOCATION_FILE
                return file if exists(file, follow_symlinks=False) else None
    raise Misconfigured(
        "--reset-access needs the CA's records, or revoked keys would work again; pass "
        "--revocations with a copy of the file `revoked` in the CA directory, or with "
        "/dev/null if there is none"
    )


def pop_reset_options(params: dict[str, Any]) -> ResetOptions:
    """Remove the values of `reset_options` from a command's parameters, and return them."""
    return ResetOptions(*map(params.pop, ResetOptions._fields))
