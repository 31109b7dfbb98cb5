"""The options that `dkvctl backup`, `dkvctl snapshot`, `dkv restore` and `dkv local` share."""

import os
import shlex
import sys
from collections.abc import Callable, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import Any, cast

import click

from dkv._errors import Misconfigured
from dkv._host.users import as_caller
from dkv_cli.output import print_warning
from dkv_cli.parameter_types import FILE, FILE_OR_DIRECTORY, IDENTIFIER, Integer
from dkv_cli.time_types import TIME
from dkv_services.backup import stores
from dkv_services.backup.encryption import (
    AgeIdentity,
    parse_recipient,
    read_identities,
    read_recipients,
)
from dkv_services.backup.object_store import ObjectStore, parse_url
from dkv_services.backup.restore_point import AfterLastWriteError
from dkv_services.backup.snapshot_files import has_encrypted_snapshots


class BackupUrl(click.ParamType[str]):
    """The URL of a bucket, a file:// URL or a path."""

    name = "url"

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Return the URL of a bucket, or else a path."""
        try:
            location = parse_url(str(value))
        except Misconfigured as error:
            self.fail(str(error), param, ctx)
        if "://" not in str(value):
            FILE_OR_DIRECTORY.convert(value, param, ctx)
            return str(value)
        return IDENTIFIER.convert(location if isinstance(location, Path) else value, param, ctx)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> Any:
        """Complete local paths."""
        return FILE_OR_DIRECTORY.shell_complete(ctx, param, incomplete)


URL = BackupUrl()


def open_store(url: str) -> ObjectStore:
    """Open a store for a command that reads it. It waits out an outage, and says so."""
    return stores.open_store(url, on_wait=print_warning)


def load_identities(paths: Sequence[Path]) -> tuple[AgeIdentity, ...]:
    """Read the files of --identity, or raise a usage error."""
    identities: list[AgeIdentity] = []
    try:
        for path in paths:
            with as_caller(path):
                identities += read_identities(path)
    except Misconfigured as error:
        raise click.BadParameter(str(error), param_hint="'--identity'") from None
    return tuple(identities)


url_argument = click.argument("url", type=URL, envvar="DKV_BACKUP_URL")
_identity_option = partial(
    click.option,
    "--identity",
    type=FILE,
    multiple=True,
    envvar="DKV_BACKUP_IDENTITY",
    show_envvar=True,
    help="Decrypt with the private keys in this file. Can be repeated.",
)
identity_option = _identity_option(
    "identities", callback=lambda _ctx, _param, paths: load_identities(paths)
)
# For commands that may not need the files, which then do not have to exist.
identity_files_option = _identity_option("identity_files")
timeline_option = click.option(
    "--timeline",
    type=IDENTIFIER,
    metavar="ID",
    help="The timeline to use, as shown by `dkvctl backup list`. A unique abbreviation is enough.",
)


def target_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the parameters `to_time` (Unix milliseconds) and `to_revision`. See `check_target`."""
    to_time = click.option(
        "--to-time",
        type=TIME,
        help="Use the state at this time, such as 2026-11-24T09:30:00Z, or 10m for ten minutes "
        "ago. The default is the newest state.",
    )
    to_revision = click.option(
        "--to-revision", type=Integer(0), metavar="N", help="Use the state at this revision."
    )

    @wraps(command)
    def suggest_newest_state(*args: Any, **kwargs: Any) -> Any:
        try:
            return command(*args, **kwargs)
        except AfterLastWriteError as error:
            advice = f"For the newest state, run:\n  {_command_line_without_target()}"
            raise AfterLastWriteError(f"{error}. {advice}") from error

    return to_time(to_revision(cast(Command, suggest_newest_state)))


def _command_line_without_target() -> str:
    words = [Path(sys.argv[0]).name]
    arguments = iter(sys.argv[1:])
    for word in arguments:
        option, has_value, _value = word.partition("=")
        if option not in ("--to-time", "--to-revision"):
            words.append(word)
        elif not has_value:
            next(arguments, None)
    return shlex.join(words)


def check_target(to_time: int | None, to_revision: int | None) -> None:
    """Raise a usage error if both of the `target_options` are set."""
    if to_time is not None and to_revision is not None:
        raise click.UsageError("--to-time cannot be used with --to-revision")


def encryption_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the parameters that `resolve_recipients` takes."""
    recipient = click.option(
        "--recipient",
        multiple=True,
        metavar="KEY",
        envvar="DKV_BACKUP_RECIPIENT",
        show_envvar=True,
        help="Encrypt to this public key (age1...) from `dkvctl backup keygen`. Can be repeated.",
    )
    recipients_file = click.option(
        "--recipients-file",
        type=FILE,
        multiple=True,
        help="Encrypt to the public keys in this file, one per line. Can be repeated.",
    )
    no_encryption = click.option(
        "--no-encryption",
        is_flag=True,
        envvar="DKV_BACKUP_NO_ENCRYPTION",
        show_envvar=True,
        help="Allow unencrypted backups in a bucket, or beside encrypted ones.",
    )
    return recipient(recipients_file(no_encryption(command)))


def resolve_recipients(
    url: str, recipient: Sequence[str], recipients_file: Sequence[Path], no_encryption: bool
) -> tuple[str, ...]:
    """Return the distinct public keys to encrypt to, sorted. There are none for no encryption.

    Args:
        url: Where the backup goes.
        recipient: The values of --recipient. Commas or spaces separate several keys in a value.
        recipients_file: The values of --recipients-file.
        no_encryption: The value of --no-encryption.

    Raises:
        click.UsageError: The options conflict, or none is set although `url` is a bucket or
            already has encrypted backups.
        Misconfigured: A key is invalid.
    """
    # `--recipient "$KEY"` with an unset variable must not turn encryption off.
    texts = " ".join(recipient).replace(",", " ").split() or recipient
    keys = set(map(parse_recipient, texts))
    for path in recipients_file:
        keys.update(read_recipients(path))
    if keys and no_encryption:
        raise click.UsageError(
            "--no-encryption cannot be used with a recipient; remove one of them from the "
            "command line or the environment"
        )
    if not keys and not no_encryption:
        _check_encryption_is_optional(url)
    return tuple(sorted(keys))


def _check_encryption_is_optional(url: str) -> None:
    location = parse_url(url)
    if not isinstance(location, Path):
        raise click.UsageError(
            "a backup in a bucket needs a recipient; create a key with `dkvctl backup keygen "
            "FILE` and pass --recipient (DKV_BACKUP_RECIPIENT), or pass --no-encryption"
        )
    if os.environ.get("DKV_BACKUP_RECIPIENT") == "":  # As after `$(cat missing.pub)`.
        raise click.UsageError(
            "the environment variable DKV_BACKUP_RECIPIENT is empty; set it to a public key, or "
            "pass --no-encryption"
        )
    if has_encrypted_snapshots(location):
        raise click.UsageError(
            f"{url} contains encrypted backups, but no recipient is set; pass --recipient "
            "(DKV_BACKUP_RECIPIENT), or turn encryption off with --no-encryption"
        )
