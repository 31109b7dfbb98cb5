"""`dkvctl certs revoke` and `dkvctl certs prune`. See `dkv.admin.revocations`.

A revocation applies to a principal: a named client, node or user of the etcd API. It covers all of
the principal's certificates up to a serial number. Serial numbers are times of issue, so
certificates that are issued later are not covered.

Revocations are stored in the cluster, and also in the directory of the certificate authority (CA)
if it is available. `prune` compares the two to find revocations that an attacker has made.
"""

from pathlib import Path

import click
from click.core import ParameterSource

from dkv.admin.revocations import (
    NotRevocableError,
    RevocationFailedError,
    RevocationResult,
    contains_authority,
    fetch_principal_status,
    plan_prune,
    revoke_certificates,
)
from dkv.client import Client, RequestError
from dkv.client.config.caller_identity import CallerIdentity, load_caller_identity
from dkv.formatting.text import format_count, format_timestamp
from dkv.ids import check_name
from dkv.security.identity import AUTHORITY_KEY_FILE
from dkv.security.issuing.directory import ADMIN
from dkv_cli.ctl.options import CtlCommand, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit, exit_code_for
from dkv_cli.output import print_note, print_result
from dkv_cli.parameter_types import DIRECTORY, FILE
from dkv_cli.prompts import confirm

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
_MAX_LISTED_NAMES = 20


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
    their connections. NAME keeps its grants, and its leases expire. If NAME is a cluster member,
    remove it first with `dkvctl member remove`.

    Run this command with access to the CA directory, so that `dkvctl certs renew` and `dkvctl certs
    client` generate a new key for NAME instead of reusing the compromised key.
    """
    check_name(name, "NAME")
    options = global_options.client_options()
    caller = _require_admin(load_caller_identity(options))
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
    is_user = principal.user is not None
    _print_next_steps(name, result, directory, has_authority=has_authority, is_user=is_user)


def _print_next_steps(
    name: str, result: RevocationResult, directory: Path, *, has_authority: bool, is_user: bool
) -> None:
    if result.is_node:
        print_note(_node_instructions(name, directory))
        if not has_authority:
            print_note(_missing_authority_warning(name, result.keys))
        return
    roles = [certificate.role for certificate in result.certificates]
    if ADMIN in roles:
        print_note(
            "If this admin key was stolen, check `dkvctl access list` and `dkvctl member list` for "
            f"unauthorised changes, and run `dkvctl certs prune {name}` to delete any revocations "
            "made by the attacker."
        )
    if is_user:
        print_note(
            f"The etcd user {name} now needs a new certificate (`dkvctl certs etcd {name}`)"
            f" or a new password (`dkvctl access user {name} --password`)."
        )
        if not result.certificates:
            return
    if not has_authority:
        print_note(_missing_authority_warning(name, result.keys))
    elif result.certificates:
        print_note(
            f"To issue a new key and bundle, run `dkvctl certs client {name} --role {roles[0]} "
            f"--dir {directory} --bundle {name}.dkvkey`."
        )
    else:
        print_note(f"To issue a new key and certificate, run `dkvctl certs client {name}`.")


@click.command(cls=CtlCommand)
@click.argument("name")
@_dir_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.pass_obj
def prune(global_options: GlobalOptions, name: str, directory: Path, yes: bool) -> None:
    """Delete the revocations made with the compromised key of the admin NAME.

    Revoke NAME first. Revocations recorded in the CA directory are kept, and are restored if the
    cluster lacks them. All other revocations made by NAME are deleted, so the affected certificates
    work again. Your own certificate must have the admin role, and must be newer than these
    revocations.
    """
    check_name(name, "NAME")
    options = global_options.client_options()
    caller = _require_admin(load_caller_identity(options))
    directory = _find_ca_directory(directory, options.get("bundle") or options.get("cacert"))
    if not _check_ca_directory(directory, caller.trust.domain):
        raise click.UsageError(
            f"this cluster's CA is not in {directory}; set --dir to the CA directory"
        )
    with Client(**options) as kv:
        # `unrecorded` revocations exist only in the cluster, and `missing` ones only at the CA.
        plan = plan_prune(kv, caller.certificate, name, directory)
        count_text = format_count(len(plan.unrecorded), "revocation")
        if plan.unrecorded and not yes:
            names = sorted({revocation.name for revocation in plan.unrecorded})
            ellipsis = ", …" if len(names) > _MAX_LISTED_NAMES else ""
            name_list = ", ".join(names[:_MAX_LISTED_NAMES]) + ellipsis
            confirm(f"Delete {count_text} ({name_list})?", "nothing was deleted")
        plan.apply(kv)
    record = {"name": name, "deleted": len(plan.unrecorded), "restored": len(plan.missing)}
    print_result(
        global_options.output_format, record, f"{count_text} deleted, {len(plan.missing)} restored"
    )


def _require_admin(caller: CallerIdentity | None) -> CallerIdentity:
    if caller is None:
        raise click.UsageError("a cluster that runs with --insecure has no certificates to revoke")
    if caller.certificate.role != ADMIN:
        actual = f"{caller.certificate.name} has role {caller.certificate.role}"
        raise CommandError(
            f"managing revocations requires the admin role, but {actual}", Exit.DENIED
        )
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
        if (candidate / AUTHORITY_KEY_FILE).exists():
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
        f"  1. Run `dkvctl certs renew --new-key {name} --dir {directory}`.\n"
        f"  2. Copy {name}.cert to every node, and send each node SIGHUP.\n"
        f"  3. Run `dkvctl member add {name}`.\n"
        f"  4. Start {name} with its new key and an empty data directory.\n"
        "If the node's files were stolen, the attacker also has the server key and can impersonate "
        "the cluster to clients. Rotate that key, change all user passwords, and check `dkvctl "
        'access list` and `dkvctl member list`. See "Compromised keys" in docs/security.md.'
    )


def _missing_authority_warning(name: str, keys: list[bytes]) -> str:
    consequence = "reuse the revoked key" if keys else "make the revoked key valid again"
    return (
        "warning: the CA directory was not found, so the revocation is not recorded there. As a "
        f"result, renewing the certificate would {consequence}. To prevent this, rerun this "
        "command on the machine that has the CA key. If that machine cannot reach the cluster, run "
        f"`dkvctl certs renew --new-key {name}` there instead."
    )
