"""`dkvctl certs revoke` and `dkvctl access reset`, which use the cluster and the CA directory.

Revocations are stored in the cluster, and also in the directory of the certificate authority (CA)
if it is available. A reset compares the two to find revocations that an attacker has made.
"""

from pathlib import Path

import click
from click.core import ParameterSource

from dkv._host.files import exists
from dkv._ids import check_user_name
from dkv._security.identity import AUTHORITY_KEY_FILE
from dkv._unix_time import format_timestamp
from dkv.client import Client, RequestError, User
from dkv.client._config.caller_identity import CallerIdentity, load_caller_identity
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import DIRECTORY, FILE
from dkv_cli.reset_prompt import confirm_reset, revocations_option, yes_option
from dkv_services.admin.access_reset import fetch_reset_plan, reset_cluster
from dkv_services.admin.revocations import (
    NotRevocableError,
    RevocationFailedError,
    RevocationResult,
    contains_authority,
    fetch_principal_status,
    revoke_certificates,
)
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.directory import ADMIN
from dkv_services.certs.revocation_file import read_revocation_file, read_revocations

_dir_option = click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=Path("certs"),
    show_default=True,
    envvar="DKVCTL_CERTS_DIR",
    help="CA directory. If omitted, dkvctl looks for the CA next to your bundle or trust file, "
    "and then in the default directory.",
)


@click.command(cls=CtlCommand)
@click.argument("name")
@_dir_option
@click.option(
    "--file",
    type=FILE,
    help="Certificate or bundle file whose key should also be revoked. Use this option when you do "
    "not have access to the CA directory.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Proceed even if this revokes your own certificate, or if the CA directory has no "
    "certificate for NAME.",
)
@click.pass_obj
def revoke(
    global_options: GlobalOptions, name: str, directory: Path, file: Path | None, force: bool
) -> None:
    """Revoke all certificates issued so far to the client or node NAME.

    Requires the admin role, and cannot be undone. The cluster rejects the certificates and closes
    their connections. NAME keeps its roles, and its leases expire. If NAME is a cluster member,
    remove it first with `dkvctl member remove`.

    Run this command with access to the CA directory, so that `dkvctl certs renew` and `dkvctl certs
    client` generate a new key for NAME instead of reusing the compromised key.
    """
    check_user_name(name, "NAME")
    options = global_options.client_options()
    caller = _require_certificate(load_caller_identity(options))
    with Client(**options) as kv:
        try:
            principal = fetch_principal_status(kv, name)
        except RequestError as error:
            raise CommandError(f"nothing was revoked: {error}", exit_code_for(error)) from error
        directory = _find_ca_directory(directory, options.get("bundle") or options.get("cacert"))
        has_authority = _check_ca_directory(directory, caller.trust.domain)
        try:
            result = revoke_certificates(
                kv,
                caller,
                principal,
                directory,
                has_authority=has_authority,
                file=file,
                force=force,
            )
        except NotRevocableError as error:
            raise click.UsageError(str(error)) from error
        except RevocationFailedError as error:
            raise CommandError(str(error), exit_code_for(error.request_error)) from error
    print_result(
        global_options.output_format,
        {"name": name, "serial": result.serial, "keys": [key.hex() for key in result.keys]},
        f"revoked all certificates issued to {name} up to {format_timestamp(result.serial)}",
    )
    _print_next_steps(name, result, directory, has_authority=has_authority, user=principal.user)


def _print_next_steps(
    name: str, result: RevocationResult, directory: Path, *, has_authority: bool, user: User | None
) -> None:
    if result.is_node:
        print_note(_node_instructions(name, directory))
        if not has_authority:
            print_note(_missing_authority_warning(name, result.keys))
        return
    roles = [certificate.role for certificate in result.certificates]
    if ADMIN in roles or (user and ADMIN in user.roles):
        print_note(
            "If this admin's credentials were stolen, the attacker may have added users. Remove "
            "them with `dkvctl access reset`; see docs/stolen-keys.md."
        )
    if user:
        print_note(
            f"To use the etcd API, {name} now needs a new certificate (`dkvctl certs etcd {name}`)"
            f" or a new password (`dkvctl access user password {name}`)."
        )
    if not has_authority:
        print_note(_missing_authority_warning(name, result.keys))
    elif result.certificates:
        print_note(
            f"To issue a new key and bundle, run `dkvctl certs client {name} "
            f"{dir_flag(directory)} --bundle {name}.dkvkey`."
        )
    elif not user:
        print_note(f"To issue a new key and certificate, run `dkvctl certs client {name}`.")


@click.command(cls=CtlCommand)
@_dir_option
@revocations_option
@yes_option
@click.pass_obj
def reset(
    global_options: GlobalOptions, directory: Path, revocations: Path | None, yes: bool
) -> None:
    """Delete all users, roles and unrecorded revocations, to remove an intruder.

    Revoke the stolen certificates first. Revocations that the CA directory records are kept, and
    are added if the cluster lacks them. Authentication is enabled. The command lists the changes
    and asks before it makes them. Keys and members are not affected.

    Your certificate must carry the admin role, and must be newer than the revocations to delete.
    """
    options = global_options.client_options()
    caller = _require_certificate(load_caller_identity(options))
    if caller.certificate.role != ADMIN:
        raise CommandError(
            "a reset requires a certificate that carries the admin role; issue one with `dkvctl "
            "certs client NEW_NAME --role admin`",
            Exit.DENIED,
        )
    directory = _find_ca_directory(directory, options.get("bundle") or options.get("cacert"))
    if revocations:
        records = read_revocation_file(revocations)
    elif contains_authority(directory, caller.trust.domain):
        records = read_revocations(directory)
    else:
        raise click.UsageError(
            f"this cluster's CA is not in {directory}; set --dir to the CA directory, or "
            "--revocations to a copy of its file `revoked`"
        )
    with Client(**options) as kv:
        plan = fetch_reset_plan(kv, records)
        confirm_reset(plan, global_options.describe_cluster(), yes=yes)
        reset_cluster(kv, caller.certificate, plan, records)
    print_result(
        global_options.output_format,
        {
            "deleted_users": len(plan.users),
            "deleted_roles": len(plan.roles),
            "deleted_revocations": len(plan.unrecorded),
            "added_revocations": len(plan.missing),
        },
        "access rules reset; now check `dkvctl member list`, and recreate your users and roles",
    )


def _require_certificate(caller: CallerIdentity | None) -> CallerIdentity:
    if caller is None:
        raise click.UsageError("this command needs certificates, so it cannot run with --insecure")
    return caller


def _is_dir_option_default() -> bool:
    return click.get_current_context().get_parameter_source("directory") is ParameterSource.DEFAULT


def _find_ca_directory(directory: Path, credentials_file: object) -> Path:
    """Return the directory in which to look for the CA.

    `dkv local` keeps the CA and the client's credentials in the same directory. So unless --dir is
    given, the directory of `credentials_file` is preferred if it contains a CA key.
    """
    if _is_dir_option_default() and isinstance(credentials_file, str):
        candidate = Path(credentials_file).parent
        if exists(candidate / AUTHORITY_KEY_FILE):
            return candidate
    return directory


def _check_ca_directory(directory: Path, trust_domain: bytes) -> bool:
    """Return whether the cluster's CA is in `directory`. A wrong explicit --dir is an error."""
    if contains_authority(directory, trust_domain):
        return True
    if not _is_dir_option_default():
        raise click.UsageError(
            f"this cluster's CA is not in {directory}; set --dir to the CA directory, or omit it"
        )
    return False


def _node_instructions(name: str, directory: Path) -> str:
    return (
        f"To add {name} to the cluster again:\n"
        f"  1. Run `dkvctl certs renew --new-key {name} {dir_flag(directory)}`.\n"
        f"  2. Copy {name}.cert to every node.\n"
        f"  3. Run `dkvctl member add {name}`.\n"
        f"  4. Start {name} with its new key and an empty data directory.\n"
        "If the node's files were stolen, the attacker also has the server key and can impersonate "
        'the cluster to clients. Follow "Replace a stolen node key" in docs/stolen-keys.md.'
    )


def _missing_authority_warning(name: str, keys: list[bytes]) -> str:
    consequence = "reuse the revoked key" if keys else "make the revoked key valid again"
    return (
        "warning: the CA directory was not found, so the revocation is not recorded there. As a "
        f"result, renewing the certificate would {consequence}. To prevent this, rerun this "
        "command on the machine that has the CA key. If that machine cannot reach the cluster, run "
        f"`dkvctl certs renew --new-key {name}` there instead."
    )
